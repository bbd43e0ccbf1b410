//! `client add`: creates the token or certificate for a new client of the API (Proxmox, Kubernetes or a Pacemaker node), and
//! returns the shell commands that set up that client.

use std::sync::Arc;

use advice::shell_word;
use api::commands::{ClientAdd, TokenAdd};
use api::defaults::{DEFAULT_API_PORT, DEFAULT_CERTIFICATE_DAYS, DEFAULT_HTTP_PORT};
use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::model::{ClientKind, ClientSetup, Https, TokenRole};
use api::names::{first_few, object_name, tenant};
use api::protocol::command::CertificateRole;
use api::protocol::{Call, Handle, Sink};
use tls::certificates::Purpose;

use super::Operations;

api::handles! { Operations (self, operator, sink):
    ClientAdd(add) => self.client_add(&add, operator, sink),
}

impl Operations {
    fn client_add(
        &self,
        add: &ClientAdd,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<ClientSetup, Failure> {
        object_name(&add.name).map_err(Failure::usage)?;
        if (add.kind == ClientKind::Pacemaker) != add.domain.is_some() {
            return Err(Failure::usage(
                "a Pacemaker node needs a fence domain, and no other client takes one",
            ));
        }
        let https = self.servers.https_show();
        if !https.on {
            return Err(Failure::refused(
                "the pool does not serve HTTPS and the agent port with its own CA",
            )
            .advise("run 'ringfence pool https on' first"));
        }
        let ca = self.servers.pool_ca()?;
        let of_pool = self.servers.address_list();
        let of_pool = Vec::from_iter(of_pool.iter().map(|it| it.address.to_string()));
        let mut setup = ClientSetup {
            commands: String::new(),
            afterwards: None,
            addresses: addresses(&https, of_pool.clone(), &add.addresses)?,
            ca: ca.certificate.clone(),
            token: None,
            certificate: None,
            key: None,
        };
        if let Some(domain) = &add.domain {
            // These locks keep the member from being removed and added again while its certificate is issued.
            let (_pool, _turn) = (self.locks.shared()?, self.fence_domains.hold_changes());
            let found = self.domain_with(domain, &add.name)?;
            let members = Vec::from_iter(found.members.keys().cloned());
            let refused = self.certificates.refused().map_err(Failure::refused)?;
            if refused.contains(&add.name) {
                let message = format!("the pool refuses all certificates of {}", add.name);
                return Err(Failure::refused(message).advise(format!(
                    "refuse the old certificate by its serial number instead, and then run: {}",
                    advice::command!("certificate accept {}", &add.name)
                )));
            }
            let purpose = Purpose::Client {
                role: CertificateRole::Fence,
                domain: Some(domain.clone()),
            };
            let issued = ca.issue(&add.name, &purpose, DEFAULT_CERTIFICATE_DAYS)?;
            let unreadable = || Failure::failed("the new certificate cannot be read");
            let certificate = issued.read().ok_or_else(unreadable)?;
            // Record with the certificate which of the servers' own addresses the node was given, so that the pool can warn when
            // a node could not reach a server. A pool address is not recorded here, because it is only a default. It is recorded
            // once the node's fence agent has used it.
            let given = |it: &String| setup.addresses.contains(it);
            let of_servers = https.servers.iter().flat_map(|server| {
                let own = server
                    .addresses
                    .iter()
                    .filter(|it| !of_pool.contains(&it.to_string()));
                own.filter(|it| given(&it.to_string()) || given(&server.server))
            });
            let of_servers = Vec::from_iter(of_servers.copied());
            self.domains
                .list_certificate(&found, &certificate, &of_servers)?;
            self.audit
                .log()
                .record(Event::Service(ServiceEvent::CertificateIssued {
                    certificate: add.name.clone(),
                    serial: certificate.serial,
                    domain: domain.clone(),
                    by: operator.clone(),
                }));
            let files = Files::of(domain);
            setup.commands =
                files.install(&add.name, [&issued.certificate, &issued.key, &setup.ca]);
            setup.afterwards = Some(files.pcs(
                domain,
                &members,
                &hosts(&setup, https.options.agent_port, DEFAULT_API_PORT),
            ));
            (setup.certificate, setup.key) = (Some(issued.certificate), Some(issued.key));
            return Ok(setup);
        }
        if add.kind == ClientKind::Proxmox {
            check_storage_id(&add.name)?;
        }
        let pool = Arc::clone(&self.pool);
        let pool = self
            .threads
            .run(move || async move { pool.uuid().await })?
            .unwrap_or_default();
        let new = TokenAdd {
            name: add.name.clone(),
            role: TokenRole::Volumes,
            lifetime_s: None,
        };
        setup.token = self.carry_out(new, Call { operator, sink })?.token;
        setup.commands = match add.kind {
            ClientKind::Proxmox => for_proxmox(&add.name, &setup, https.options.port),
            _ => for_kubernetes(&setup, https.options.port, &pool.to_string()),
        };
        Ok(setup)
    }

    /// Returns the fence domain, and checks that it has `member`. This also finds a replicated domain that another site serves,
    /// so that clients can be set up at this site before it takes the domain over.
    pub(super) fn domain_with(
        &self,
        domain: &str,
        member: &str,
    ) -> Result<Arc<fencing::Domain>, Failure> {
        let served = self.domains.find(domain).map(|it| it.domain());
        let found =
            served.or_else(|failure| self.replicas.received_domain(domain).ok_or(failure))?;
        match found.members.contains_key(member) {
            true => Ok(found),
            false => Err(Failure::not_found(format!(
                "fence domain {domain} has no member {member}"
            ))
            .advise(format!(
                "name one of its members: {}",
                first_few(found.members.keys().map(String::as_str))
            ))),
        }
    }
}

/// Returns the addresses that the client connects to. These are the `given` ones, which a server's certificate must cover. If
/// none is given, it is the first pool address in `of_pool`, or the only address of a single server.
fn addresses(
    https: &Https,
    of_pool: Vec<String>,
    given: &[String],
) -> Result<Vec<String>, Failure> {
    let listening = https
        .servers
        .iter()
        .flat_map(|it| &it.addresses)
        .map(ToString::to_string);
    let mut covered = Vec::from_iter(listening.chain(https.options.names.iter().cloned()));
    covered.sort();
    covered.dedup();
    let choice = first_few(covered.iter().map(String::as_str));
    let is_server = |name: &String| https.servers.iter().any(|it| it.server == *name);
    if let Some(other) = given
        .iter()
        .find(|it| !covered.contains(it) && !is_server(it))
    {
        return Err(
            Failure::usage(format!("no server's certificate covers {other:?}")).advise(format!(
                "give one of {choice}, or run 'ringfence pool https on --name' with this name and all that 'ringfence pool https show' lists"
            )),
        );
    }
    match of_pool.into_iter().next() {
        _ if !given.is_empty() => Ok(given.to_vec()),
        Some(address) => Ok(vec![address]),
        None if https.servers.len() == 1 && covered.len() == 1 => Ok(covered),
        None => Err(Failure::usage(
            "the pool has no pool address, so it is not clear where the client connects to",
        )
        .advise(format!(
            "give --address once for each server; the servers have {choice}"
        ))),
    }
}

/// Formats the addresses as the comma-separated list that the fence agent and the CSI driver expect.
fn hosts(setup: &ClientSetup, port: u16, usual_port: u16) -> String {
    let each = setup.addresses.iter().map(|host| match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false if port != usual_port => format!("{host}:{port}"),
        false => host.clone(),
    });
    Vec::from_iter(each).join(",")
}

fn write_file(path: &str, pem: &str) -> String {
    format!("cat > {path} <<'END'\n{}\nEND\n", pem.trim_end())
}

/// Checks the name by the rules of Proxmox, which would otherwise refuse it only after the token was created.
fn check_storage_id(name: &str) -> Result<(), Failure> {
    let is_valid = name.len() > 1
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.ends_with(|c: char| c.is_ascii_alphanumeric());
    is_valid.then_some(()).ok_or_else(|| {
        Failure::usage("the name of a Proxmox storage has at least two characters, begins with a letter, and ends with a letter or digit")
    })
}

fn for_proxmox(name: &str, setup: &ClientSetup, port: u16) -> String {
    let (file, token) = (
        format!("/etc/pve/ringfence-{name}.pem"),
        setup.token.as_deref().unwrap_or_default(),
    );
    let mut add = format!("pvesm add ringfence {name} --server {}", setup.addresses[0]);
    if let [_, others @ ..] = &*setup.addresses
        && !others.is_empty()
    {
        // With several server addresses instead of a pool address, only the node's multipath can handle a failover.
        add += &format!(" --more-servers {} --attach iscsi", others.join(","));
    }
    if port != DEFAULT_HTTP_PORT {
        add += &format!(" --port {port}");
    }
    format!(
        "# Install ringfence-pve on every Proxmox node. Then run this as root on one of them.\n\
         # To create disks also while a server is down, add: --ringfence-allow-degraded 1\n\
         {}{add} --password {token} --ca-file {file} --volume-thin 1\n",
        write_file(&file, &setup.ca)
    )
}

fn for_kubernetes(setup: &ClientSetup, port: u16, pool: &str) -> String {
    // With several server addresses instead of a pool address, only the node's multipath can handle a failover.
    let classes = ["ringfence", "ringfence-shared"]
        .iter()
        .filter(|_| setup.addresses.len() > 1);
    let values =
        classes.map(|it| format!(" --set-string storageClasses.{it}.parameters.multipath=true"));
    let values = String::from_iter(values);
    format!(
        "# Import the image on every node. Then run this in the folder that has the chart.\n\
         kubectl create namespace ringfence\n\
         kubectl label namespace ringfence pod-security.kubernetes.io/enforce=privileged\n\
         kubectl -n ringfence create secret generic ringfence --from-literal {} --from-literal token={} \\\n    \
         --from-literal pool={pool} --from-literal {}\n\
         helm install ringfence ringfence-csi-*.tgz -n ringfence{values}\n",
        shell_word(&format!("host={}", hosts(setup, port, DEFAULT_HTTP_PORT))),
        setup.token.as_deref().unwrap_or_default(),
        shell_word(&format!("ca.pem={}", setup.ca)),
    )
}

/// The TLS files of a Pacemaker node. Their paths are the same on all nodes, because one stonith resource names them.
struct Files {
    /// The name of the fence domain, in a form that can be part of a file name or a resource name.
    word: String,
    /// The certificate, its key, and the CA.
    paths: [String; 3],
}

impl Files {
    const FOLDER: &str = "/etc/ringfence/tls";

    fn of(domain: &str) -> Self {
        let (owner, short) = tenant::split(domain);
        let word = Vec::from_iter(owner.into_iter().chain([short])).join("-");
        let paths =
            ["node.pem", "node.key", "ca.pem"].map(|it| format!("{}/{word}-{it}", Self::FOLDER));
        Self { word, paths }
    }

    fn install(&self, node: &str, contents: [&str; 3]) -> String {
        let files = self
            .paths
            .iter()
            .zip(contents)
            .map(|(path, pem)| write_file(path, pem));
        format!(
            "# Install ringfence-node on {node}. Then run this there as root.\n\
             mkdir -p {}\ninstall -m 600 /dev/null {}\n{}",
            Self::FOLDER,
            self.paths[1],
            String::from_iter(files)
        )
    }

    fn pcs(&self, domain: &str, members: &[String], hosts: &str) -> String {
        let [certificate, key, ca] = &self.paths;
        // When a cluster of two nodes splits, each node tries to fence the other, and the first request wins. Delay the fencing
        // of the first node, so that this node predictably wins.
        let delay = match members {
            [first, second] => format!(" pcmk_delay_base=\"{first}:30s;{second}:0s\""),
            _ => String::new(),
        };
        format!(
            "pcs stonith create ringfence-{} fence_ringfence domain={domain} {} tls_cert={certificate} tls_key={key} tls_ca={ca} \
             pcmk_host_list=\"{}\"{delay} pcmk_monitor_timeout=120s meta provides=unfencing",
            self.word,
            shell_word(&format!("ip={hosts}")),
            members.join(" ")
        )
    }
}

#[cfg(test)]
mod tests {
    use api::model::HttpsServer;

    use super::*;

    #[test]
    fn a_client_gets_only_addresses_that_are_covered_and_none_that_is_guessed() {
        let chosen = |servers: &[&[&str]], of_pool: &[&str], given: &[&str]| {
            let server = |addresses: &&[&str]| HttpsServer {
                addresses: addresses.iter().map(|it| it.parse().unwrap()).collect(),
                ..HttpsServer::default()
            };
            let https = Https {
                on: true,
                options: Default::default(),
                ca: None,
                servers: servers.iter().map(server).collect(),
            };
            let owned = |all: &[&str]| Vec::from_iter(all.iter().map(ToString::to_string));
            addresses(&https, owned(of_pool), &owned(given))
                .ok()
                .map(|it| it.join(","))
        };
        let (a, b, pool) = ("10.0.1.11", "10.0.1.12", "10.0.1.100");
        assert_eq!(chosen(&[&[a]], &[], &[]).unwrap(), a);
        assert_eq!(
            chosen(&[&[a, pool], &[b, pool]], &[pool], &[]).unwrap(),
            pool
        );
        assert_eq!(
            chosen(&[&[a], &[b]], &[], &[b, a]).unwrap(),
            format!("{b},{a}")
        );
        assert_eq!(chosen(&[&[a, b]], &[], &[]), None);
        assert_eq!(chosen(&[&[a], &[]], &[], &[]), None);
        assert_eq!(chosen(&[&[a]], &[], &["$(reboot)"]), None);
    }
}
