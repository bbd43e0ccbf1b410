//! The rules of the manual's pages for Linux guests, applied to the facts of one disk.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use super::agent::Watchdog;
use super::facts::{
    Controller, Disk, DiskPath, Keys, Owner, PORTS_PER_SERVER, Registration, Reservation, Session,
    Transport, is_reserved,
};

/// How long a guest must be able to wait. A failover usually takes under 10 s, and stuck I/O can delay a switch by 15 s more.
const FAILOVER_S: u32 = 30;
/// A guest must wait this long before it repeats a write on another path (decision 26).
const SILENT_PATH_S: u32 = 3;
/// The same rule for NVMe's keep-alive time.
const KEEP_ALIVE_S: u32 = 5;

const REJOIN: &str = "If it was fenced, reboot it. If 'ringfence health' on a server says that it waits, unfence it there. \
    Then start its cluster software.";

/// The answer to one of the two questions, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Answer {
    Yes,
    /// It depends on something that this guest cannot see.
    Conditional,
    Unknown,
    No,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Question {
    Failover,
    Fencing,
}

use Answer::{Conditional, No, Unknown, Yes};
use Question::{Failover, Fencing};

/// One fact that deserves attention.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    question: Question,
    /// The best answer that this fact allows. With `Yes`, the finding is only advice.
    answer: Answer,
    pub code: &'static str,
    text: String,
    correction: &'static str,
}

/// The result for one disk.
#[derive(Debug, Serialize)]
pub struct DiskVerdict {
    device: String,
    paths: Vec<String>,
    pub survives_failover: Answer,
    pub can_be_fenced: Answer,
    pub findings: Vec<Finding>,
}

impl DiskVerdict {
    /// One verdict for each of a guest's disks.
    pub fn of_all(disks: &[Disk]) -> Vec<Self> {
        disks.iter().map(|disk| Self::of(disk, disks)).collect()
    }

    fn of(disk: &Disk, all: &[Disk]) -> Self {
        let mut verdict = Self {
            device: disk.device.clone(),
            paths: disk.paths.iter().map(|path| path.name.clone()).collect(),
            survives_failover: Yes,
            can_be_fenced: Yes,
            findings: Vec::new(),
        };
        verdict.check_paths(disk);
        verdict.check_map(disk);
        for path in &disk.paths {
            match &path.transport {
                Ok(Transport::Iscsi(session)) => verdict.check_session(disk, path, session),
                Ok(Transport::Nvme(controller)) => verdict.check_controller(disk, controller),
                Err(error) => {
                    for question in [Failover, Fencing] {
                        verdict.add((question, Unknown, "path-unreadable"),
                            format!("The settings of {} cannot be read: {error}.", path.name),
                            "If a hypervisor passes this disk through, check the connection on the hypervisor.");
                    }
                }
            }
        }
        if disk.paths.iter().all(|path| path.transport.is_ok()) {
            verdict.check_servers(disk);
            match &disk.keys {
                Ok(keys) if keys.is_fenced => verdict.add(
                    (Fencing, No, "fenced"),
                    "A fence domain has fenced this guest already.",
                    REJOIN,
                ),
                Ok(keys) => {
                    // Nobody can reserve a mailbox, and a fenced member keeps its access to it.
                    if disk.domain.is_none() {
                        verdict.check_reservation(keys);
                    }
                    verdict.check_agent(disk, all);
                    verdict.check_keys(disk, &keys.registrations);
                    verdict.check_other_protocol(disk, all);
                }
                // A path without a key would fail after a failover, so neither question can be answered.
                Err(error) => {
                    for question in [Failover, Fencing] {
                        verdict.add(
                            (question, Unknown, "keys-unreadable"),
                            format!("The keys cannot be read: {error}."),
                            "This check needs root, an active server and a grant: see 'ringfence grants' on a server. \
                             If the volume was deleted, remove its disks from this guest.",
                        );
                    }
                }
            }
        }
        verdict
    }

    /// Adds a finding, unless another path has given the same one.
    fn add(
        &mut self,
        (question, answer, code): (Question, Answer, &'static str),
        text: impl Into<String>,
        correction: &'static str,
    ) {
        let worst = match question {
            Failover => &mut self.survives_failover,
            Fencing => &mut self.can_be_fenced,
        };
        *worst = answer.max(*worst);
        let finding = Finding {
            question,
            answer,
            code,
            text: text.into(),
            correction,
        };
        if !self.findings.contains(&finding) {
            self.findings.push(finding);
        }
    }

    fn check_paths(&mut self, disk: &Disk) {
        for path in &disk.paths {
            if !path.is_up {
                let answer = if reaches_two_servers(disk) { Yes } else { No };
                self.add((Failover, answer, "path-down"),
                    format!("The path {} is down.", path.name),
                    match disk.map {
                        Some(_) => "Check its network, its server and the grant, or disconnect it if that portal is gone. \
                                    If it was failed by hand, run 'multipathd reinstate path' with its name.",
                        None => "Check its network, its server and the grant, or disconnect it if that portal is gone.",
                    });
            }
            if let Some(writer) = path.writer.as_ref().filter(|_| path.is_joined) {
                self.add((Failover, No, "path-used-directly"),
                    format!("{writer} has opened the path {} itself, so its I/O fails with that path.", path.name),
                    "Give that program the device in /dev/mapper. A name that begins with wwn- can lead to one path.");
            }
            if !path.is_joined && disk.paths.len() > 1 {
                self.add((Failover, No, "path-not-joined"),
                    format!("The path {} is not part of a multipath device.", path.name),
                    match path.transport {
                        Ok(Transport::Nvme(_)) => "Boot with nvme_core.multipath=Y.",
                        _ => "Unmount it, and deactivate LVM on it. Set 'find_multipaths yes' in the defaults section of /etc/multipath.conf, \
                              check its blacklist, and run 'systemctl restart multipathd'. Use only the device in /dev/mapper.",
                    });
            }
        }
    }

    fn check_servers(&mut self, disk: &Disk) {
        // A path that is down has its own finding.
        if !reaches_two_servers(disk) && disk.paths.iter().all(|path| path.is_up) {
            self.add(
                (Failover, Conditional, "one-server"),
                "No working path is known to lead to a second server.",
                "Connect this guest to each server, unless it uses a pool address. \
                 Compare 'iscsiadm -m session' or 'nvme list-subsys' with 'ringfence pool address list' on a server.",
            );
        }
    }

    fn check_map(&mut self, disk: &Disk) {
        match &disk.map {
            Some(Err(error)) => self.add((Failover, Unknown, "multipathd-unreadable"),
                format!("multipathd cannot be asked: {error}."),
                "Start multipathd, because failed paths do not return without it. Run this check as root."),
            Some(Ok(map)) if !map.fails_back && reaches_two_servers(disk) => self.add((Failover, Yes, "no-failback"),
                "After a switch, this guest may stay on a slower, forwarded path.",
                "Set 'failback immediate' in /etc/multipath.conf (the device section for RINGFNCE, or else defaults), and run 'multipathd reconfigure'."),
            _ => {}
        }
    }

    fn check_wait(&mut self, wait_s: u32, correction: &'static str) {
        if wait_s < FAILOVER_S {
            self.add((Failover, No, "gives-up-early"),
                format!("I/O fails after {wait_s} s without a server. It must wait at least {FAILOVER_S} s."),
                correction);
        }
    }

    fn check_session(&mut self, disk: &Disk, path: &DiskPath, session: &Session) {
        // A new login alone would lose the key, because open-iscsi gives each session another ISID.
        const PINGS: &str = "Run 'iscsiadm -m node -o update -n node.conn[0].timeo.noop_out_interval -v 1 \
                             -n node.conn[0].timeo.noop_out_timeout -v 2', and reboot.";
        // All paths fail during a failover, because a standby only forwards to the active server.
        match disk.map.as_ref().filter(|_| path.is_joined) {
            Some(Ok(map)) => self.check_wait(session.recovery_s.saturating_add(map.queueing_s),
                "Set 'no_path_retry 150' in /etc/multipath.conf (the device section for RINGFNCE, or else defaults), and run 'multipathd reconfigure'."),
            Some(Err(_)) => {}
            // This path must join a multipath device first, which changes its timeout.
            None if disk.paths.len() > 1 => {}
            None => self.check_wait(session.recovery_s,
                "Run 'iscsiadm -m node -o update -n node.session.timeo.replacement_timeout -v 120', and reboot. \
                 Put all volumes of this target under multipath or none, because multipathd shortens that time."),
        }
        let silent_s = session.ping_timeout_s.saturating_add(session.recovery_s);
        if session.ping_interval_s == 0 || session.ping_timeout_s == 0 {
            self.add(
                (Failover, Yes, "slow-failover"),
                "Pings are off, so this guest notices a dead server only when a command times out.",
                PINGS,
            );
        } else if disk.paths.len() > 1 && silent_s < SILENT_PATH_S {
            self.add((Failover, No, "late-write"),
                format!("A silent path is given up after {silent_s} s, so a delayed write could overwrite a newer one."),
                "Run 'iscsiadm -m node -o update -n node.conn[0].timeo.noop_out_timeout -v 3', and reboot.");
        }
        if path.is_joined && disk.paths.len() > 1 && session.recovery_s > FAILOVER_S {
            self.add((Failover, No, "stays-on-dead-path"),
                format!("I/O waits on a dead path for over {FAILOVER_S} s before it uses another."),
                "Set 'fast_io_fail_tmo 1' in /etc/multipath.conf (the device section for RINGFNCE, or else defaults), and run 'multipathd reconfigure'.");
        }
    }

    fn check_controller(&mut self, disk: &Disk, controller: &Controller) {
        let Controller {
            keep_alive_s,
            io_timeout_s,
            reconnect_delay_s,
            ..
        } = *controller;
        self.check_wait(
            controller.give_up_s,
            "Stop using the disk, disconnect, and connect with '--ctrl-loss-tmo -1', and leave fast_io_fail_tmo off.",
        );
        // Below dm-multipath, NVMe fails I/O at once while it reconnects.
        if let Some(Ok(map)) = &disk.map {
            self.check_wait(map.queueing_s,
                "Boot with nvme_core.multipath=Y, or set 'no_path_retry 150' in the defaults section of /etc/multipath.conf.");
        }
        if keep_alive_s >= io_timeout_s || disk.paths.len() > 1 && keep_alive_s < KEEP_ALIVE_S {
            self.add((Failover, No, "late-write"),
                format!("With a keep-alive time of {keep_alive_s} s and an I/O timeout of {io_timeout_s} s, \
                     a delayed write could overwrite a newer one."),
                "Stop using the disk, disconnect, and connect with '--keep-alive-tmo 5', and keep nvme_core.io_timeout at 30 or more.");
        }
        if reconnect_delay_s > 1 {
            self.add(
                (Failover, Yes, "slow-failover"),
                format!("This guest waits {reconnect_delay_s} s before each attempt to reconnect."),
                "Stop using the disk, disconnect, and connect with '--reconnect-delay 1'.",
            );
        }
    }

    fn check_reservation(&mut self, keys: &Keys) {
        if !is_reserved(&keys.registrations) {
            self.add((Fencing, Conditional, "no-reservation"),
                "The volume has no reservation, so removing a key does not stop this guest's writes.",
                "Start the cluster's fencing, or make sure that a fence domain has this volume. A mailbox or an SBD disk needs neither.");
        } else if !keys.persist {
            self.add((Fencing, Conditional, "keys-not-persistent"),
                "A reboot of all servers would drop the reservation. Without a fence domain, a fenced guest could then write.",
                "On a server, run 'ringfence volume set VOLUME --persist always'.");
        }
    }

    fn check_agent(&mut self, disk: &Disk, all: &[Disk]) {
        let Some(agent) = disk.agent.filter(|_| own_keys(disk).next().is_some()) else {
            return;
        };
        let (name, is_in_domain) = (agent.name, fences_on_preempt(disk, all));
        if !is_in_domain {
            self.add((Fencing, Conditional, "no-fence-on-preempt"),
                format!("With {name}, two nodes can fence each other, unless only one has a quorum."),
                "Make this guest a member of a fence domain with --fence-on-preempt that has this volume. \
                 If it is one, run 'iscsiadm -m session --rescan', so that this check finds the domain's mailbox.");
        }
        if name == "fence_scsi" && disk.map.is_some() {
            self.add((Fencing, Conditional, "agent-needs-all-paths"),
                "fence_scsi gives up at a dead path of a multipath device, so it fences nobody while a server is down.",
                "Use fence_mpath instead (docs/operators/pacemaker.md).");
        }
        match agent.watchdog {
            Watchdog::Running => {}
            Watchdog::Missing => {
                let (answer, effect) = match is_in_domain {
                    true => (Yes, "Its programs keep running without their disks."),
                    false => (Conditional, "It could register again, and write."),
                };
                self.add((Fencing, answer, "no-watchdog"),
                    format!("No watchdog reboots this guest after {name} has fenced it. {effect}"),
                    "Copy the agent's check from /usr/share/cluster to /etc/watchdog.d, and start the watchdog daemon \
                     (docs/operators/pacemaker.md).");
            }
            Watchdog::RebootsAtOnce => self.add((Failover, Conditional, "watchdog-reboots-at-once"),
                format!("{name}_check_hardreboot can reboot this guest while the storage fails over."),
                "Use the check without _hardreboot in /etc/watchdog.d, with 'retry-timeout = 60' in /etc/watchdog.conf."),
        }
    }

    fn check_keys(&mut self, disk: &Disk, keys: &[Registration]) {
        let own: Vec<&Registration> = own_keys(disk).collect();
        let is_reserved = is_reserved(keys);
        let Some(first) = own.first() else {
            if is_reserved {
                self.add((Fencing, No, "no-key"),
                    "The volume is reserved, and this guest has no key. It is fenced already, or has not joined its cluster.",
                    REJOIN);
            }
            return;
        };
        let register = match first.owner {
            // A registration without APTPL would turn it off for all keys of the volume.
            Owner::Initiator { .. } => {
                "Set 'reservation_key file' in the defaults section of /etc/multipath.conf, run 'multipathd reconfigure', and run \
                 'mpathpersist --out --register-ignore --param-aptpl --param-sark=KEY' on the multipath device."
            }
            Owner::Host(_) => "Connect all paths with the same host ID.",
        };
        for path in disk
            .paths
            .iter()
            .filter(|path| key_of(disk, path).is_none())
        {
            let answer = if is_reserved { No } else { Conditional };
            self.add(
                (Failover, answer, "path-without-key"),
                format!(
                    "The path {} has no key, so a reservation refuses its writes.",
                    path.name
                ),
                register,
            );
        }
        if own.iter().any(|it| it.key != first.key) {
            self.add((Fencing, No, "different-keys"),
                "The paths have different keys, so preempting one key leaves a path that can write.", register);
        }
        if own
            .iter()
            .any(|it| it.holds == Some(Reservation::HolderOnly))
            && own.iter().any(|it| it.holds.is_none())
        {
            self.add(
                (Failover, No, "one-path-reserved"),
                "The reservation allows only one of this guest's paths to write.",
                "Reserve with type 5, write exclusive for registrants only.",
            );
        }
        if keys
            .iter()
            .any(|it| it.key == first.key && !is_same_guest(&it.owner, &first.owner))
        {
            self.add(
                (Fencing, Conditional, "shared-key"),
                format!(
                    "Another initiator has this guest's key {:#x}, so a preempt fences both.",
                    first.key
                ),
                "Give each guest its own key. One guest may use the same key over iSCSI and NVMe.",
            );
        }
        if let Some(Ok(map)) = &disk.map {
            self.check_key_of_multipathd(map.key, first, keys);
        }
    }

    fn check_other_protocol(&mut self, disk: &Disk, all: &[Disk]) {
        let is_same_volume =
            |it: &&Disk| it.nguid.is_some() && it.nguid == disk.nguid && it.device != disk.device;
        for other in all.iter().filter(is_same_volume) {
            if own_keys(other).any(|there| own_keys(disk).any(|here| here.key != there.key)) {
                self.add((Fencing, No, "different-keys"),
                    format!("{} is the same volume with another key, so preempting one key leaves a disk that can write.", other.device),
                    "Use one protocol for this volume, or register the same key over both.");
            }
        }
    }

    fn check_key_of_multipathd(
        &mut self,
        key: Option<u64>,
        own: &Registration,
        keys: &[Registration],
    ) {
        if key == Some(own.key) {
            return;
        }
        if let Some(other) = keys
            .iter()
            .find(|it| Some(it.key) == key && !is_same_guest(&it.owner, &own.owner))
        {
            self.add((Fencing, No, "foreign-key-in-multipathd"),
                format!("multipathd has another guest's key {:#x}, and would register it on a path that returns after a fence.", other.key),
                "Set 'reservation_key file' in the defaults section of /etc/multipath.conf, remove that key there and from /etc/multipath/prkeys, and run 'multipathd reconfigure'.");
        } else {
            self.add((Failover, Yes, "key-unknown-to-multipathd"),
                "multipathd does not know the key, so it does not register new paths.",
                "Unless ringfence-node registers them, set 'reservation_key file' in the defaults section of /etc/multipath.conf, and register with mpathpersist.");
        }
    }
}

/// Whether a mailbox shows that a domain with `--fence-on-preempt` has this volume, and the initiator of each path.
fn fences_on_preempt(disk: &Disk, all: &[Disk]) -> bool {
    all.iter().filter_map(|it| it.domain.as_ref()).any(|domain| {
        let is_member = |path: &DiskPath| matches!(&path.transport, Ok(Transport::Iscsi(it)) if domain.slot_of_initiator(&it.initiator).is_some());
        domain.fence_on_preempt
            && domain.volumes.iter().any(|naa| disk.nguid == Some(format!("{naa:0<32}")))
            && disk.paths.iter().all(is_member)
    })
}

/// Whether the working paths lead to more than one server. A guest cannot recognize a pool address.
fn reaches_two_servers(disk: &Disk) -> bool {
    let working = disk.paths.iter().filter(|path| path.is_up);
    let servers = working.filter_map(|path| match path.transport.as_ref().ok()? {
        Transport::Iscsi(session) => Some(session.target_port / PORTS_PER_SERVER),
        Transport::Nvme(controller) => Some(controller.is_forwarded.into()),
    });
    servers.collect::<BTreeSet<u16>>().len() > 1
}

fn key_of<'a>(disk: &'a Disk, path: &DiskPath) -> Option<&'a Registration> {
    let mut keys = disk.keys.as_ref().ok()?.registrations.iter();
    keys.find(|it| belongs_to(&it.owner, path))
}

/// The keys of this guest's paths to a disk.
fn own_keys(disk: &Disk) -> impl Iterator<Item = &Registration> {
    disk.paths.iter().filter_map(|path| key_of(disk, path))
}

/// Whether a registration applies to a path.
fn belongs_to(owner: &Owner, path: &DiskPath) -> bool {
    match (owner, &path.transport) {
        (Owner::Host(id), Ok(Transport::Nvme(controller))) => *id == controller.host_id,
        (
            Owner::Initiator {
                name,
                isid,
                target_port,
            },
            Ok(Transport::Iscsi(session)),
        ) => {
            // open-iscsi ends an ISID with the session's number. A session inherits the key of the same portal on another server.
            let position = session.target_port % PORTS_PER_SERVER;
            *name == session.initiator
                && isid.is_none_or(|isid| isid[3..] == session.number.to_be_bytes()[1..])
                && target_port.is_none_or(|port| port % PORTS_PER_SERVER == position)
        }
        _ => false,
    }
}

fn is_same_guest(one: &Owner, other: &Owner) -> bool {
    match (one, other) {
        (Owner::Host(one), Owner::Host(other)) => one == other,
        (Owner::Initiator { name, .. }, Owner::Initiator { name: other, .. }) => name == other,
        _ => false,
    }
}

impl fmt::Display for DiskVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} ({})", self.device, self.paths.join(", "))?;
        for (question, title, answer) in [
            (Failover, "survives a failover", self.survives_failover),
            (Fencing, "can be fenced", self.can_be_fenced),
        ] {
            let answer = match answer {
                Yes => "yes",
                Conditional => "it depends",
                Unknown => "UNKNOWN",
                No => "NO",
            };
            writeln!(f, "  {title}: {answer}")?;
            for finding in self.findings.iter().filter(|it| it.question == question) {
                let label = if finding.answer == Yes {
                    "Advice: "
                } else {
                    ""
                };
                writeln!(
                    f,
                    "    - {label}{}\n      {}",
                    finding.text, finding.correction
                )?;
            }
        }
        Ok(())
    }
}
