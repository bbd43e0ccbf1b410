//! Two servers and a witness on loopback, set up with the commands of the guide.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use e2e::Namespace;
use e2e::targets::Target;
use e2e::targets::ringfence::Ringfence;

use super::delay::Delay;

/// How the first server reaches the second.
#[derive(Clone, Copy)]
pub(super) enum Link<'a> {
    Encrypted,
    Unencrypted,
    /// Encrypted, and through a relay.
    Delayed(&'a Delay),
}

/// The servers a and b, each with a device of its own name, and the witness c.
pub(super) struct Pool {
    machines: Vec<Ringfence>,
    _namespace: Option<Namespace>,
}

impl Pool {
    pub(super) fn start(
        folder: &Path,
        binary: &Path,
        link: Link<'_>,
        device_mib: u64,
    ) -> Result<Self> {
        let [a, b, c] = [hold_addresses(1)?, hold_addresses(2)?, hold_addresses(3)?];
        let namespace = match link {
            // Server b has a network of its own. The relays listen at the addresses that are not in the caller's network.
            Link::Delayed(delay) => {
                let namespace = Namespace::create_beside("-b")?;
                delay.relay_into(&namespace, b.link)?;
                for other in [&a, &c] {
                    delay.relay_out_of(&namespace, other.link)?;
                }
                Some(namespace)
            }
            Link::Encrypted | Link::Unencrypted => None,
        };
        let mut machines = Vec::new();
        for (name, addresses) in [("a", a), ("b", b), ("c", c)] {
            let mut machine = Ringfence::new(binary, &folder.join(name), vec![addresses.portal])?
                .with_arguments(&["--head", name, "--link", &addresses.link.to_string()]);
            if let Some(namespace) = namespace.as_ref().filter(|_| name == "b") {
                machine = machine.in_namespace(namespace.name());
            }
            machine.start()?;
            machines.push(machine);
        }
        let pool = Self {
            machines,
            _namespace: namespace,
        };
        pool.add_device(0, "a", device_mib, &[])?;
        pool.join(
            1,
            if matches!(link, Link::Unencrypted) {
                &["--no-encryption"]
            } else {
                &[]
            },
        )?;
        pool.join(2, &["--witness"])?;
        pool.add_device(1, "b", device_mib, &["--head", "b"])?;
        let all_vote = |list: &serde_json::Value| {
            list.as_array()
                .is_some_and(|all| all.iter().all(|it| it["votes"] == true))
        };
        pool.head().becomes(
            "three votes",
            Duration::from_secs(60),
            &["machine", "list"],
            all_vote,
        )?;
        Ok(pool)
    }

    /// The server that serves.
    pub(super) fn head(&self) -> &Ringfence {
        &self.machines[0]
    }

    fn add_device(
        &self,
        machine: usize,
        name: &str,
        size_mib: u64,
        options: &[&str],
    ) -> Result<()> {
        let path = self.machines[machine].path("disk.img");
        let path = path.to_str().context("a path in UTF-8")?;
        let add = [
            "device",
            "add",
            name,
            path,
            "--size",
            &format!("{size_mib}M"),
        ];
        self.head().cli_ok(&[&add, options].concat()).map(drop)
    }

    fn join(&self, machine: usize, options: &[&str]) -> Result<()> {
        let line = self
            .head()
            .cli_ok(&[&["head", "invite"], options].concat())?;
        let arguments: Vec<&str> = line.split_whitespace().skip(1).collect();
        self.machines[machine].cli_ok(&arguments).map(drop)
    }
}

struct Addresses {
    portal: SocketAddr,
    link: SocketAddr,
}

/// Daemons restart when they join, so their ports are held.
fn hold_addresses(host: u8) -> Result<Addresses> {
    let hold = || tools::ports::hold_port([127, 0, 35, host]);
    Ok(Addresses {
        portal: hold()?,
        link: hold()?,
    })
}
