//! Lists the servers and computers of the pool, and judges whether each standby could take over.

use std::sync::Arc;
use std::time::Duration;

use api::events::{Event, Operator, ServerEvent};
use api::failure::Failure;
use api::model::{Computer, FailoverState, ServerCause, ServerStatus};
use disks::disk::lent;
use fencing::Method;
use monitoring::health::Sharing;
use volume_manager::pool::{DeviceState, forecast, servers};

use super::SILENT;
use crate::active::ActiveServer;
use crate::by_disks::ByDisks;
use crate::fences::check_methods;
use crate::options::target_name_digest;
use crate::proof;
use crate::proof::{Checked, Sender, Serving, StandbyVerdict};

/// The problem that is reported for a server that has lost its lease.
const CUT_OFF: &str = "it does not reach a majority of the devices, and serves no initiator until it does: another server may have taken \
     over";

pub(crate) fn unknown(server: &str) -> Failure {
    Failure::not_found(format!("there is no server named {server}"))
        .advise("'ringfence server list' shows them")
}

impl ActiveServer {
    fn by_disks(&self, devices: &[DeviceState]) -> ByDisks {
        let paths = devices.iter().map(|info| info.path.as_str());
        ByDisks::of(paths, !servers::unreserved(&self.parts.pool).is_empty())
    }

    /// Collects the facts about this server and the pool against which the standbys' proofs are judged.
    pub(crate) fn serving_facts(&self) -> Result<Serving, Failure> {
        let (devices, secret) = (self.device_states()?, self.secret());
        let (lease, now) = (servers::lease(&self.parts.pool), reactor::now());
        let signed = devices.iter().map(|device| device.uuid);
        let lacks_any = !self.record.lock().withheld(self.key()).is_empty();
        Ok(Serving {
            signed: signed.filter(|uuid| lease.is_signed(*uuid, now)).collect(),
            devices,
            paused: Vec::new(),
            options: self.digests(&secret),
            lacks_carrier: !self.carrier_problems().is_empty(),
            target_name: target_name_digest(&secret, &self.parts.target_name),
            in_use: match lacks_any {
                true => self.features_in_use()?,
                // Skip this query if all servers understand all features. The result is only compared with the features that a
                // standby lacks.
                false => Default::default(),
            },
        })
    }

    /// Judges whether a standby would serve every volume after a takeover. `says` is its report, which is `age` old.
    pub(crate) fn verdict(
        &self,
        says: &Sender,
        age: Duration,
        serving: &Serving,
        checked: Checked,
    ) -> Result<StandbyVerdict, Failure> {
        let reached = proof::reached(says, serving, checked);
        let (pool, asked, paused) = (
            Arc::clone(&self.parts.pool),
            reached.clone(),
            serving.paused.clone(),
        );
        let forecast =
            self.run(move || async move { forecast::except(&pool, &asked, &paused).await })?;
        let mut verdict = proof::judge(says, age, serving, &reached, &forecast);
        if let Some(collision) = self.collision(says)? {
            verdict.automatic = false;
            verdict.problems.insert(0, collision);
        }
        if let Some(proof) = &says.proof {
            let (blockers, notes) = self.differences_for_guests(proof, age);
            verdict.automatic &= blockers.is_empty();
            verdict.problems = [blockers, verdict.problems, notes].concat();
        }
        Ok(verdict)
    }

    /// Like [`Self::verdict`], but assumes that this server has failed, together with its local disks. In a planned switch, those
    /// disks stay available.
    pub(super) fn verdict_after_failure(
        &self,
        says: &Sender,
        age: Duration,
        serving: &Serving,
    ) -> Result<StandbyVerdict, Failure> {
        let is_own = |device: &DeviceState| {
            lent(device.path.as_ref()).is_some_and(|it| it.computer == self.me.name)
        };
        let (mut says, mut serving) = (says.clone(), serving.clone());
        for own in serving.devices.extract_if(.., |device| is_own(device)) {
            says.devices.retain(|device| *device != own.uuid);
        }
        self.verdict(&says, age, &serving, Checked::Lately)
    }

    /// A summary of how the pool is set up for failover: its servers, shared devices, pool addresses and paths.
    pub fn sharing(&self) -> Result<Sharing, Failure> {
        if !self.is_shared() {
            return Ok(Sharing {
                unreachable: self.without_address(),
                ..Sharing::default()
            });
        }
        Ok(Sharing {
            servers: self.known_servers().len(),
            devices: if self.parts.links.is_in_pool() {
                0
            } else {
                self.device_states()?.len()
            },
            addresses: self.address_list().len(),
            has_paths: self.has_paths(),
            unreachable: Vec::new(),
        })
    }

    /// All servers by name; none when the pool is not shared.
    pub fn server_list(&self) -> Result<Vec<ServerStatus>, Failure> {
        self.server_list_except(&[])
    }

    /// Like [`Self::server_list`], but the active server's entry also has the addresses of removed servers. A fence agent may
    /// still be configured with such an address. If the address does not answer, the agent finds it in this list, and does not
    /// wait for it.
    pub fn server_list_for_agents(&self) -> Result<Vec<ServerStatus>, Failure> {
        let removed = self.record.lock().removed_addresses.clone();
        let mut servers = self.server_list()?;
        for server in servers.iter_mut().filter(|it| it.serving) {
            server.addresses.extend(&removed);
        }
        Ok(servers)
    }

    /// Like [`Self::server_list`], but the standbys need not be able to serve the volumes named in `paused`.
    pub(super) fn server_list_except(
        &self,
        paused: &[String],
    ) -> Result<Vec<ServerStatus>, Failure> {
        if !self.is_shared() {
            return Ok(Vec::new());
        }
        let facts = Serving {
            paused: paused.to_vec(),
            ..self.serving_facts()?
        };
        let by_disks = self.by_disks(&facts.devices);
        let heard = self.reports();
        let me = self.me();
        let mut servers = Vec::new();
        for server in self
            .known_servers()
            .into_iter()
            .filter(|server| server.key != me.key)
        {
            let heard = heard.get(&server.name);
            let is_there = heard.filter(|heard| heard.at.elapsed() < SILENT);
            let before = self.before.as_ref();
            let was_fenced = before.is_some_and(|before| before.key == server.key);
            let verdict = match is_there {
                Some(heard) => {
                    self.verdict_after_failure(&heard.says, heard.at.elapsed(), &facts)?
                }
                None => StandbyVerdict::default(),
            };
            servers.push(ServerStatus {
                methods: by_disks.public_methods(&server),
                maintenance: self.maintenance_of(&server.name),
                guests_at_risk: self.risk_to_guests(&server.name).map(|it| it.1),
                name: server.name,
                state: match is_there {
                    Some(_) => FailoverState::Standby,
                    None if was_fenced && heard.is_none() => FailoverState::Fenced,
                    None => FailoverState::Silent,
                },
                seen_ms: heard.map(|heard| heard.at.elapsed().as_millis() as u64), // a daemon's uptime in ms fits
                tried_ms: None,
                serving: false,
                automatic: verdict.automatic,
                addresses: server.addresses,
                features: server.features,
                problems: verdict.problems,
                cause: verdict.cause,
                unusable_devices: verdict.unusable_devices,
            });
        }
        let tried = heard.values().filter(|heard| heard.at.elapsed() < SILENT);
        let tried = tried.filter_map(|heard| {
            Some(heard.says.tried_seconds? * 1000 + heard.at.elapsed().as_millis() as u64) // a daemon's uptime in ms fits
        });
        let serving = servers::lease(&self.parts.pool).is_in_force(reactor::now());
        let problems = match serving {
            true => self.without_address(),
            false => vec![CUT_OFF.to_owned()],
        };
        let lacks_network = serving
            && !problems.is_empty()
            && crate::addresses::lacks_network(&self.address_list());
        servers.push(ServerStatus {
            methods: by_disks.public_methods(&me),
            maintenance: self.maintenance_of(&me.name),
            guests_at_risk: self.risk_to_guests(&me.name).map(|it| it.1),
            name: me.name,
            state: match serving {
                true => FailoverState::Active,
                false => FailoverState::Silent,
            },
            seen_ms: Some(0),
            tried_ms: tried.min(),
            serving,
            automatic: servers.iter().any(|server| server.automatic),
            addresses: me.addresses,
            features: me.features,
            problems,
            cause: lacks_network.then_some(ServerCause::NoInterface),
            unusable_devices: Vec::new(),
        });
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(servers)
    }

    /// The servers and witnesses, by name. Empty unless the pool is made of local disks.
    pub fn computer_list(&self) -> Result<Vec<Computer>, Failure> {
        let Some(roster) = self.parts.links.roster() else {
            return Ok(Vec::new());
        };
        let pool = Arc::clone(&self.parts.pool);
        let states = self.run(move || async move { servers::states(&pool).await })?;
        let has_standby = self
            .server_list()?
            .iter()
            .any(|server| !server.serving && server.automatic);
        let (me, probes) = (self.name(), &self.parts.probes);
        let mut all =
            crate::local_disks::describe::computers(&roster, me, &states, probes, has_standby);
        for computer in all.iter_mut().filter(|it| it.survives_loss) {
            (computer.risk_cause, computer.at_risk) = self.risk_to_guests(&computer.name).unzip();
            computer.survives_loss = computer.at_risk.is_none();
        }
        for computer in &mut all {
            computer.maintenance = self.maintenance_of(&computer.name);
        }
        Ok(all)
    }

    /// Sets the methods by which the server `name` is fenced before another server takes over.
    pub fn set_fence_methods(
        &self,
        name: &str,
        methods: Vec<Method>,
        operator: &Operator,
    ) -> Result<Vec<ServerStatus>, Failure> {
        let mut servers = self.known_servers();
        let Some(server) = servers.iter_mut().find(|server| server.name == name) else {
            return Err(unknown(name));
        };
        let fences =
            |method: &Method| matches!(method, Method::Reservation | Method::Stonith { .. });
        if let Some(method) = methods.iter().find(|method| !fences(method)) {
            return Err(Failure::usage(format!(
                "{method} fences members of a domain; a server is fenced by reservation, ceph or stonith:AGENT"
            )));
        }
        check_methods(&methods)?;
        server.methods = methods;
        let public = self.by_disks(&self.device_states()?).public_methods(server);
        self.know(server)?;
        self.parts
            .log
            .record(Event::Server(ServerEvent::ServerMethodsSet {
                server: name.to_owned(),
                methods: public,
                by: operator.clone(),
            }));
        self.server_list()
    }
}
