//! The computers, and what they report. Each has its own host name, boot identity and network namespace.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use serde_json::Value;

use super::disks::Disks;
use crate::context::Context;
use crate::shared_disks::guest::TARGET;
use crate::shared_disks::network::Network;
use crate::targets::ringfence::Ringfence;
use crate::wait::{SLOWLY, poll};

/// The computers, by number. At first, a and b are the servers, c is the witness, and d is the spare.
pub const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// How long anything that must happen may take. A resync that yields to a guest copies less than 1 MiB/s on a busy computer.
pub const PATIENCE: Duration = Duration::from_secs(180);

/// What a computer is when a round begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LabRole {
    /// The server that serves.
    Active,
    /// The other server.
    Standby,
    /// The third computer.
    Witness,
}

impl LabRole {
    /// All three.
    pub const ALL: [LabRole; 3] = [LabRole::Active, LabRole::Standby, LabRole::Witness];
    /// All three, in every order.
    pub const ORDERS: [[LabRole; 3]; 6] = [
        [LabRole::Active, LabRole::Standby, LabRole::Witness],
        [LabRole::Active, LabRole::Witness, LabRole::Standby],
        [LabRole::Standby, LabRole::Active, LabRole::Witness],
        [LabRole::Standby, LabRole::Witness, LabRole::Active],
        [LabRole::Witness, LabRole::Active, LabRole::Standby],
        [LabRole::Witness, LabRole::Standby, LabRole::Active],
    ];
}

impl std::fmt::Display for LabRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(["active server", "standby", "witness"][*self as usize])
    }
}

/// The number of the computer in each role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roles {
    /// See [`LabRole::Active`].
    pub active: usize,
    /// See [`LabRole::Standby`].
    pub standby: usize,
    /// See [`LabRole::Witness`].
    pub witness: usize,
}

impl Roles {
    /// The computer in a role.
    pub fn of(self, role: LabRole) -> usize {
        self.all()[role as usize]
    }

    /// All three computers.
    pub fn all(self) -> [usize; 3] {
        [self.active, self.standby, self.witness]
    }
}

/// Processes are dropped before the network.
pub struct Lab {
    /// The daemons, in the order of [`NAMES`].
    pub computers: Vec<Ringfence>,
    /// Their networks.
    pub network: Network,
    /// Their disks, unless those are plain files.
    pub disks: Option<Arc<Disks>>,
    /// The loop devices over those plain files, if the servers are to use block devices.
    pub loops: Option<std::sync::Mutex<Vec<tools::loops::LoopDevice>>>,
    /// The computers that are servers.
    pub servers: [usize; 2],
    /// The computer that is the witness.
    pub witness: usize,
    /// Whether daemons are started with a `--link` on each network.
    pub names_links: bool,
    /// Whether daemons are started with `--target-name`. Otherwise the pool has the name of the first server.
    pub names_target: bool,
    /// Whether the witness listens only on loopback, so that no server can connect to it.
    pub hides_witness: bool,
    /// Whether daemons are started with an NVMe portal.
    pub has_nvme: bool,
    /// Further options with which daemons are started.
    pub more_options: Vec<String>,
    /// The computers that have left their first addresses. Their own portal is on loopback.
    pub renumbered: Vec<usize>,
    /// Whether the two servers may run different versions.
    pub has_mixed_versions: bool,
    /// Whether a daemon was ever killed.
    has_killed: bool,
}

impl Lab {
    /// Starts three computers that know nothing of each other.
    pub fn start(context: &Context, name: &str) -> Result<Self> {
        let mut lab = Self::switched_off(context, name)?;
        (0..3).try_for_each(|computer| lab.start_computer(computer))?;
        Ok(lab)
    }

    /// The computers, before any daemon was started.
    pub fn switched_off(context: &Context, name: &str) -> Result<Self> {
        let (binary, folder) = (context.ringfence()?, context.folder(name)?);
        let network = Network::create_lab(name, &NAMES)?;
        let mut computers = Vec::new();
        for host in NAMES {
            let daemon = Ringfence::new(binary, &folder.join(host), Vec::new())?.among_many();
            computers.push(daemon.in_namespace(&network.of_server(host)).on_host(host));
        }
        Ok(Lab {
            computers,
            network,
            disks: None,
            loops: None,
            servers: [0, 1],
            witness: 2,
            names_links: false,
            names_target: true,
            hides_witness: false,
            has_nvme: false,
            more_options: Vec::new(),
            renumbered: Vec::new(),
            has_mixed_versions: false,
            has_killed: false,
        })
    }

    /// Starts the daemon of a computer.
    pub fn start_computer(&mut self, computer: usize) -> Result<()> {
        let portal = match self.renumbered.contains(&computer) {
            true => "127.0.0.1:3260".to_owned(),
            false => self.network.server_portal(computer).to_string(),
        };
        let [san, front] =
            ["san", "front"].map(|it| self.network.server_address(computer, it).to_string());
        let nvme = format!("{front}:4420");
        let mut options = vec!["--portal", portal.as_str(), "--reactors", "1"];
        if self.names_target {
            options.extend(["--target-name", TARGET]);
        }
        if self.hides_witness && computer == self.witness {
            options.extend(["--link", "127.0.0.1"]);
        }
        if self.has_nvme {
            options.extend(["--nvme", nvme.as_str()]);
        }
        if self.names_links {
            options.extend(["--link", san.as_str(), "--link", front.as_str()]);
        }
        options.extend(self.more_options.iter().map(String::as_str));
        self.computers[computer].start_with(&options, &[])
    }

    /// Shuts the daemon of a computer down cleanly.
    pub fn shut_down(&mut self, computer: usize) -> Result<()> {
        let code = self.computers[computer].terminate()?;
        ensure!(
            code == 0,
            "{} shut down with exit code {code}",
            NAMES[computer]
        );
        Ok(())
    }

    /// Kills the daemon of a computer.
    pub fn kill(&mut self, computer: usize) -> Result<()> {
        self.has_killed = true;
        self.computers[computer].kill()
    }

    /// The server that is not `server`.
    pub fn other_server(&self, server: usize) -> usize {
        self.servers[usize::from(self.servers[0] == server)]
    }

    /// The computer that is no member of the pool.
    pub fn spare(&self) -> Result<usize> {
        let is_spare =
            |computer: &usize| !self.servers.contains(computer) && *computer != self.witness;
        (0..NAMES.len()).find(is_spare).context("a spare computer")
    }

    /// What `health` reports on a computer.
    pub fn health(&self, computer: usize) -> Result<Value> {
        self.computers[computer].health()
    }

    /// The problems that `health` reports on a computer. After a kill, the warning of a crash is left out: it lasts an hour.
    /// So is the warning of different versions, while they are expected.
    pub fn problems(&self, computer: usize) -> Result<Vec<Value>> {
        let health = self.health(computer)?;
        let counts = |it: &&Value| match it["id"] == "crash" {
            true => !self.has_killed,
            false => !(self.has_mixed_versions && is_only_about_version(it)),
        };
        let problems = health["problems"]
            .as_array()
            .context("a list of problems")?;
        Ok(problems.iter().filter(counts).cloned().collect())
    }

    /// Whether a server reports that it serves the pool.
    pub fn serves(&self, computer: usize) -> Result<bool> {
        self.computers[computer].sees_active(NAMES[computer])
    }

    /// Waits until a server serves the pool.
    pub fn wait_until_serving(&self, computer: usize) -> Result<()> {
        let serves = eventually(&format!("{} to serve", NAMES[computer]), || {
            ensure!(self.serves(computer)?, "{} is not active", NAMES[computer]);
            Ok(())
        });
        serves.with_context(|| format!("its problems are {:?}", self.problems(computer)))
    }

    /// Waits until the server `active` reports a computer as unreachable, and its health is not OK.
    pub fn wait_until_missed(&self, active: usize, computer: usize) -> Result<()> {
        eventually(
            &format!("{} to miss {}", NAMES[active], NAMES[computer]),
            || {
                let listed = self.computers[active].cli_json(&["machine", "list"])?;
                let is_missed =
                    |it: &Value| it["name"] == NAMES[computer] && it["state"] == "unreachable";
                ensure!(items(&listed).any(is_missed), "{listed}");
                ensure!(!self.problems(active)?.is_empty(), "health is OK");
                Ok(())
            },
        )
    }

    /// The roles, if health is OK everywhere and the pool would survive the loss of any computer.
    fn roles_if_well(&self) -> Result<Roles> {
        let [first, second] = self.servers;
        let (active, standby) = if self.serves(first)? {
            (first, second)
        } else {
            (second, first)
        };
        let roles = Roles {
            active,
            standby,
            witness: self.witness,
        };
        for computer in roles.all() {
            let problems = Value::from(self.problems(computer)?);
            // Without a pool address, a client that has logged out just before a failover is missed for an hour.
            let is_missed = |it: &Value| self.hides_witness && it["id"] == "guests-left-behind";
            // Some steps run the stock agents without a domain on purpose.
            let is_expected = |it: &Value| is_missed(it) || it["id"] == "split-undecided";
            ensure!(
                items(&problems).all(is_expected),
                "health of {}: {problems}",
                NAMES[computer]
            );
        }
        let listed = self.computers[active].cli_json(&["machine", "list"])?;
        let is_well = |it: &Value| {
            it["state"] == "online"
                && it["votes"] == true
                && it["survives_loss"] == true
                && it["serving"] == (it["name"] == NAMES[active])
        };
        ensure!(
            items(&listed).count() == 3 && items(&listed).all(is_well),
            "health is OK, but the computers are {listed}"
        );
        let volumes = self.computers[active].cli_json(&["volume", "list"])?;
        ensure!(
            items(&volumes).all(|it| it["health"] == "good"),
            "health is OK, but the volumes are {volumes}"
        );
        Ok(roles)
    }

    /// Waits until all is well, without any command that would help.
    pub fn wait_until_well(&self) -> Result<Roles> {
        eventually("all to be well", || self.roles_if_well())
    }

    /// Each volume has a copy of its data on each server, and a copy of its keys on each computer.
    pub fn check_placement(&self, roles: Roles) -> Result<()> {
        let active = &self.computers[roles.active];
        let computers = active.cli_json(&["machine", "list"])?;
        let computers_of = |devices: &Value| -> Vec<&Value> {
            let has_one = |it: &&Value| {
                items(&it["devices"]).any(|own| items(devices).any(|device| device == own))
            };
            items(&computers)
                .filter(has_one)
                .map(|it| &it["name"])
                .collect()
        };
        for volume in items(&active.cli_json(&["volume", "list"])?) {
            let copies: Vec<_> = items(&volume["plexes"])
                .map(|plex| computers_of(&plex["devices"]))
                .collect();
            ensure!(
                matches!(&copies[..], [one, other] if one.len() == 1 && other.len() == 1 && one != other),
                "the copies are on {copies:?}: {volume}"
            );
            let keys = &volume["keys_on"];
            ensure!(
                items(keys).count() == 3 && computers_of(keys).len() == 3,
                "the keys are not on three computers: {volume}"
            );
        }
        Ok(())
    }

    /// The copies of all data and keys are equal.
    pub fn verify(&self, active: usize) -> Result<()> {
        let lines = self.computers[active].cli_lines(&["volume", "verify", "--all"])?;
        let found: Vec<&Value> = lines
            .iter()
            .filter_map(|line| line.get("verified"))
            .collect();
        let is_equal = |it: &&Value| it["mismatched_bytes"] == 0 && it["skipped_bytes"] == 0;
        ensure!(
            !found.is_empty() && found.iter().all(is_equal),
            "volume verify: {lines:?}"
        );
        Ok(())
    }

    /// When the servers recorded events of a kind, from `since` on; the earliest first.
    pub fn times_of(&self, kind: &str, since: Timestamp) -> Result<Vec<Timestamp>> {
        let (since, mut times) = (since.to_string(), Vec::new());
        for server in self.servers {
            let events = ["events", "--kind", kind, "--since", &since];
            for event in self.computers[server].cli_lines(&events)? {
                times.push(event["time"].as_str().context("a time")?.parse()?);
            }
        }
        times.sort();
        Ok(times)
    }

    /// The ends of all logs.
    pub fn logs(&self) -> String {
        let logs = NAMES.iter().zip(&self.computers);
        logs.map(|(name, daemon)| format!("{name}: {}\n", daemon.log_tail()))
            .collect()
    }
}

/// Whether a problem says of a standby that it runs another version, and nothing else.
fn is_only_about_version(problem: &Value) -> bool {
    let what = problem["what"].as_str().unwrap_or_default();
    what.split_once(" stands by, and ")
        .is_some_and(|(_, all)| all.starts_with("it runs version ") && !all.contains(';'))
}

/// The items of a JSON array.
pub fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Waits until `probe` succeeds; the error has its last one.
pub fn eventually<T>(what: &str, probe: impl FnMut() -> Result<T>) -> Result<T> {
    poll(what, PATIENCE, SLOWLY, probe)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_different_version_excuses_no_other_problem_of_a_standby() {
        let version = "it runs version 0.3.0, the active server 0.2.0-dev";
        let is_excused = |all: &str| {
            is_only_about_version(&json!({ "what": format!("server b stands by, and {all}") }))
        };
        assert!(is_excused(version));
        assert!(!is_excused(&format!("{version}; it cannot use b1")));
        assert!(!is_excused(&format!("it cannot use b1; {version}")));
    }
}
