//! Turns facts about the pool and its servers into findings, each with a level and advice. It does no I/O.

pub(super) mod alerts;
mod backups;
mod checksums;
mod device_warnings;
mod encryption;
pub mod guests;
mod jobs;
mod local_disks;
mod repair;
mod replicas;
mod servers;
mod shared_disks;
mod snapshots;
pub(super) mod state_directories;
mod thin;

use std::path::Path;
use std::time::Duration;

use api::events::Crash;
use api::health::Level;
use api::model::{
    CertificateInfo, Computer, Device, DeviceCause, DeviceRole, DeviceStatus, Domain, MemberState,
    Pool, QuorumState, ServerStatus, Volume, VolumeHealth,
};
use api::names::{Grantee, first_few};
use api::server_path::for_people;
use api::size::HumanSize;
pub use checksums::ChecksumFigures;
use jiff::{SignedDuration, Timestamp};
pub use local_disks::check_cable;
pub use servers::Sharing;
pub use snapshots::{misplaced_store, single_map};
use tls::validity::WARN_DAYS;
use volume_manager::config::StoreKind;
use volume_manager::pool::LEFT_BEHIND;
use volume_manager::pool::keeper::{KEYS_COPY_BYTES, KeysShortage, LiteralGrant};

use super::Step;

/// For how long a one-time event is reported, such as a crash or a step of the clock.
const NEWS: SignedDuration = SignedDuration::from_hours(1);
/// The grace period of fence problems: how long a fence may take until it is proven complete.
const FENCE: Duration = Duration::from_secs(30);
/// The grace period of a problem that usually ends without an operator.
const PASSING: Duration = Duration::from_secs(60);

/// The input of [`judge`]: the state of the pool, its servers and this daemon.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The replica groups.
    pub replicas: Vec<api::model::ReplicaGroup>,
    /// Why the port for other sites is not open, or why the sites or the groups cannot be read.
    pub sites_failure: Option<String>,
    /// The tenants.
    pub tenants: Vec<api::model::Tenant>,
    /// The pool; `None` when there is none.
    pub pool: Option<Pool>,
    /// Its devices.
    pub devices: Vec<Device>,
    /// Its volumes. Those that [have nothing to report](is_well) may be left out.
    pub volumes: Vec<Volume>,
    /// The jobs in progress, except those that are the `job` of an entry in `volumes`.
    pub more_jobs: Vec<api::model::Job>,
    /// The errors that checksums have found, and the memory that checksums use. `None` in a tenant's view.
    pub checksums: Option<ChecksumFigures>,
    /// The bytes that the region logs mark as dirty, and that count against the pool's limit for them. `None` in a tenant's view.
    pub dirty_bytes: Option<u64>,
    /// QEMU guests that lose their registration when they reconnect.
    pub qemu_registrants: Vec<guests::QemuRegistrant>,
    /// Values of `serve --advertise` that match no portal.
    pub advertised_in_vain: Vec<String>,
    /// Grants that an older version stored for an initiator name that now looks like a prefix pattern. They match only that exact
    /// name.
    pub literal_grants: Vec<LiteralGrant>,
    /// Volumes with too few copies of their keys.
    pub keys_shortage: Option<KeysShortage>,
    /// Mirrors with two copies on one physical disk.
    pub shared_disks: Vec<volume_manager::pool::SharedDisk>,
    /// Thin volumes whose only copy is spread over the disks of several servers.
    pub on_two_servers: Vec<String>,
    /// The contradictions within the pool's configuration.
    pub contradictions: Vec<String>,
    /// The pool's fence domains.
    pub domains: Vec<Domain>,
    /// The pool's snapshot schedules.
    pub schedules: Vec<api::model::Schedule>,
    /// Why the schedules cannot be read.
    pub without_schedules: Option<String>,
    /// The servers of the pool, with their failover states.
    pub servers: Vec<ServerStatus>,
    /// The servers and the witness, if the pool is made of local disks.
    pub computers: Vec<Computer>,
    /// The faults in the state directories of the other servers and of the witness, by computer name.
    pub state_directories: Vec<(String, host::state_file::probe::Fault)>,
    /// How the pool is set up for failover.
    pub sharing: Sharing,
    /// Certificates that the daemon knows.
    pub certificates: Vec<CertificateInfo>,
    /// The state of the daemon's alerts and credentials.
    pub alerts: crate::health::CredentialFacts,
    /// If the previous daemon crashed: when this daemon started, and the kind of crash.
    pub crash: Option<(Timestamp, Crash)>,
    /// Why the HTTP server is not running, although it is configured.
    pub without_http: Option<String>,
    /// This server's problems with HTTPS or the agent port under the pool's own CA.
    pub https_problems: Vec<String>,
    /// The time of the latest event in the event log, if that time lies in the future.
    pub event_ahead: Option<Timestamp>,
    /// The last time that the clock was set since the daemon started.
    pub clock_set: Option<Step>,
}

/// Something that is wrong now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// See [`Problem::id`](api::health::Problem::id).
    pub id: String,
    /// How bad it is.
    pub level: Level,
    /// What is wrong.
    pub what: String,
    /// What to do.
    pub advice: Option<String>,
    /// The grace period. The finding is reported as a problem only after it has lasted this long.
    pub grace: Duration,
    /// When it began, where that is known.
    pub since: Option<Timestamp>,
}

impl Finding {
    /// A problem of this `kind` with the object `of`, which is empty for the daemon or the pool.
    pub fn new(kind: &str, of: &str, level: Level, what: String) -> Finding {
        let id = match of {
            "" => kind.to_owned(),
            of => format!("{kind}:{of}"),
        };
        Finding {
            id,
            level,
            what: for_people(&what).into_owned(),
            advice: None,
            grace: Duration::ZERO,
            since: None,
        }
    }

    /// Adds advice on what to do.
    pub fn advise(self, advice: impl Into<String>) -> Finding {
        Finding {
            advice: Some(for_people(&advice.into()).into_owned()),
            ..self
        }
    }

    /// Sets the grace period: the finding is reported only after it has lasted for `grace`.
    pub fn after(self, grace: Duration) -> Finding {
        Finding { grace, ..self }
    }
}

/// Returns all findings for `facts`.
pub fn judge(facts: &Facts, now: Timestamp) -> Vec<Finding> {
    let mut found = Vec::new();
    found.extend(facts.pool.as_ref().and_then(configuration));
    found.extend(facts.pool.as_ref().and_then(configuration_space));
    // Skip the missing devices of an unreachable computer. The finding about that computer covers them.
    let is_away = |device: &&Device| {
        let mut unreachable = facts.computers.iter().filter(|it| it.reason.is_some());
        device.state == DeviceStatus::Missing
            && unreachable.any(|it| it.devices.contains(&device.name))
    };
    found.extend(
        facts
            .devices
            .iter()
            .filter(|it| !is_away(it))
            .flat_map(device)
            .map(|finding| jobs::with_replacement(finding, facts)),
    );
    found.extend(snapshots::once_each(
        facts.volumes.iter().flat_map(of_volume),
    ));
    found.extend(encryption::unencrypted(facts));
    found.extend(facts.qemu_registrants.iter().map(guests::qemu));
    found.extend(
        facts
            .advertised_in_vain
            .iter()
            .map(|value| advertised(value)),
    );
    found.extend(literal_grants(&facts.literal_grants));
    found.extend(facts.keys_shortage.iter().map(keys_shortage));
    found.extend(facts.shared_disks.iter().map(shared_disks::finding));
    found.extend(contradictions(&facts.contradictions));
    found.extend(shared_disks::on_two_servers(&facts.on_two_servers));
    let space = facts.pool.as_ref().and_then(|pool| pool.space.as_ref());
    found.extend(space.into_iter().flat_map(thin::findings));
    found.extend(repair::repair(facts.pool.as_ref(), now));
    found.extend((facts.pool.iter()).flat_map(|it| backups::findings(&it.backups, now)));
    found.extend(facts.more_jobs.iter().filter_map(jobs::held_up));
    found.extend(facts.volumes.iter().filter_map(jobs::stalled_move));
    found.extend(facts.domains.iter().flat_map(domain));
    found.extend(facts.replicas.iter().flat_map(replicas::of_group));
    found.extend(facts.sites_failure.as_deref().map(replicas::of_sites));
    found.extend(
        facts
            .schedules
            .iter()
            .filter_map(|it| snapshots::of_schedule(it, now)),
    );
    found.extend(facts.without_schedules.iter().map(|why| {
        Finding::new("snapshot-schedule", "", Level::Warning, why.clone())
            .advise("no schedule runs; a newer version of ringfence may have written them")
    }));
    found.extend(local_disks::computers(facts));
    found.extend(servers::servers(facts));
    local_disks::advise_behind_bad_links(&mut found, facts);
    found.extend(state_directories::of_others(facts));
    found.extend(servers::sharing(&facts.sharing));
    found.extend(facts.certificates.iter().filter_map(certificate));
    found.extend(alerts::alerts(&facts.alerts));
    if let Some((started, crash)) = &facts.crash
        && now.duration_since(*started) < NEWS
    {
        let what = format!("the daemon started {crash}");
        let finding = Finding::new("crash", "", Level::Warning, what)
            .advise("see 'ringfence events' and 'journalctl -u ringfence'; this warning clears an hour after the start");
        found.push(Finding {
            since: Some(*started),
            ..finding
        });
    }
    if let Some(why) = &facts.without_http {
        let finding = Finding::new("http", "", Level::Warning, why.clone());
        found.push(finding.advise(
            "free the port or name another one with 'serve --http', then restart the daemon",
        ));
    }
    if !facts.https_problems.is_empty() {
        let what = format!(
            "HTTPS or the agent port fails on the active server: {}",
            facts.https_problems.join("; ")
        );
        let advice =
            "'ringfence pool https show' shows each server; see docs/operators/certificates.md";
        found.push(Finding::new("https", "", Level::Warning, what).advise(advice));
    }
    found.extend(clock(facts, now));
    found
}

/// Whether there is nothing to report about a volume until it changes.
pub fn is_well(volume: &Volume) -> bool {
    volume.health == VolumeHealth::Good
        && volume.job.is_none()
        && volume.zeroing.is_none()
        && of_volume(volume).next().is_none()
}

fn of_volume(one: &Volume) -> impl Iterator<Item = Finding> {
    let found = match &one.store_of {
        Some(owner) => [
            snapshots::of_store(one, owner).or_else(|| volume(one)),
            None,
            None,
            None,
        ],
        None => [keys(one), keys_lost(one), volume(one), writes_refused(one)],
    };
    let found = found.into_iter().flatten().chain(checksums::findings(one));
    let sanitize = one.sanitize_problem().map(|(level, what, advice)| {
        Finding::new("sanitize", &one.name, level, what).advise(advice)
    });
    found
        .chain(sanitize)
        .chain(snapshots::of_volume(one))
        .chain(claim_deleted(one))
        .chain(backups::restoring(one))
}

/// Warns about a volume that has outlived its Kubernetes claim. Replicas and tenants' volumes are skipped: a replica has the
/// labels of its source, and a tenant can set any label.
fn claim_deleted(volume: &Volume) -> Option<Finding> {
    let (name, label) = (&volume.name, api::labels::CLAIM_DELETED);
    let is_own = volume.replica_of.is_none() && api::names::tenant::of(name).is_none();
    (is_own && volume.labels.contains_key(label)).then(|| {
        let what = format!("the Kubernetes claim of volume {name} was deleted, but a snapshot has kept the volume");
        Finding::new("claim-deleted", name, Level::Warning, what).advise(format!(
            "delete its VolumeSnapshots, and then what '{}' shows; or set its PersistentVolume to Retain, and run '{}'",
            advice::command!("snapshot list {}", name),
            advice::command!("volume set {} --remove-label {}", name, label)
        ))
    })
}

/// Reports a volume that refuses writes. The check for stuck I/O misses this case, because guests get NOT READY at once and
/// retry.
fn writes_refused(volume: &Volume) -> Option<Finding> {
    let reason = volume.reason.as_deref()?;
    let name = &volume.name;
    volume.writes_refused.then(|| {
        let what = format!("guests cannot write to volume {name} ({reason})");
        Finding::new("writes-refused", name, Level::Critical, what)
            .advise("bring the missing devices back ('ringfence device list')")
            .after(guests::STUCK_AFTER)
    })
}

fn advertised(value: &str) -> Finding {
    let what = format!(
        "'serve --advertise {value}' matches no portal, so discovery does not report that address"
    );
    Finding::new("advertise", value, Level::Warning, what)
        .advise("name a portal from 'ringfence status' before the '=', and restart the daemon")
}

fn clock(facts: &Facts, now: Timestamp) -> Option<Finding> {
    let set = facts
        .clock_set
        .filter(|set| now.duration_since(set.at).abs() < NEWS);
    let (what, advice) = match (facts.event_ahead, set) {
        (Some(event), _) => (
            format!("the clock is behind: the last event is dated {event}"),
            "set the clock, and keep it synchronized with chrony or systemd-timesyncd: certificates and events depend on it",
        ),
        (None, Some(set)) => {
            let which = if set.by.is_negative() {
                "back"
            } else {
                "ahead"
            };
            (
                format!("the clock was set {which} by {:#}", set.by.abs()),
                "check that the clock is correct now ('date'), and keep it synchronized with chrony or systemd-timesyncd: certificates \
                 and events depend on it; this warning clears an hour after the clock was set",
            )
        }
        (None, None) => return None,
    };
    Some(Finding::new("clock", "", Level::Warning, what).advise(advice))
}

fn configuration(pool: &Pool) -> Option<Finding> {
    let config = pool.config;
    (config.of > 0 && config.current < config.needed).then(|| {
        let what = format!(
            "{} of {} copies of the pool's configuration are available, and {} are needed: nothing can be changed, not even the fences of \
             domains",
            config.current, config.of, config.needed
        );
        Finding::new("configuration", "", Level::Critical, what)
            .advise("bring the missing devices back ('ringfence device list')")
    })
}

fn contradictions(problems: &[String]) -> Option<Finding> {
    let what = format!(
        "the pool's configuration contradicts itself: {}",
        problems.first()?
    );
    let advice = "report this bug with the daemon's log, which has all contradictions; if two volumes are named, delete one of them, \
                  restart the daemon, and check the data of the other";
    Some(Finding::new("configuration-contradicts", "", Level::Critical, what).advise(advice))
}

/// The finding for a large volume whose write log could not be converted from the format of version 0.2.0.
pub fn old_log(volume: &str, reason: &str) -> Finding {
    let what = format!(
        "volume {volume} still has the write log of version 0.2.0, so its resync after a crash takes longer ({reason})"
    );
    Finding::new("log-not-converted", volume, Level::Warning, what)
        .advise("make room in the pool's configuration or bring its devices back ('ringfence pool show'); the log is then converted within 5 minutes")
}

/// The finding for a copy that has missed more writes than the volume's log can list, when the pool could not extend that list.
pub fn full_missed_list(volume: &str, reason: &str) -> Finding {
    let what = format!(
        "volume {volume} cannot store exactly which writes a copy has missed, so a restart would make its resync much longer ({reason})"
    );
    Finding::new("missed-list-full", volume, Level::Warning, what)
        .advise("bring that copy back before you restart the active server, or make room; the pool tries again within 5 minutes")
}

fn configuration_space(pool: &Pool) -> Option<Finding> {
    let space = pool.config_space.as_ref()?;
    let what = match space.used_percent() {
        ..75 => return None,
        percent @ 75..100 => format!("the pool's configuration is {percent}% full"),
        100 => "the pool's configuration is full, so new volumes, snapshots and grants are refused"
            .to_owned(),
        percent => format!(
            "the pool's configuration is {percent}% full, so it lacks a part of its reserve for fences and repairs"
        ),
    };
    Some(Finding::new("configuration-space", "", Level::Warning, what).advise(space.advice()))
}

/// Files and block devices have absolute paths. All other paths are addresses, like `iscsi://...`.
fn is_on_the_network(device: &Device) -> bool {
    !device.path.is_absolute()
}

fn device(device: &Device) -> Vec<Finding> {
    let name = &device.name;
    let reason = device.reason.as_deref().unwrap_or("no reason is known");
    let mut found = Vec::new();
    let said = |verb: &str| format!("device {name} {verb} ({reason})");
    let one = |kind: &str, level, what| Finding::new(kind, name, level, what);
    found.extend(match device.state {
        // The file of a witness or a tiebreaker is in a state directory, and has no data.
        DeviceStatus::Failed if device.role == DeviceRole::Witness && device.server.is_some() => {
            let advice = if reason == LEFT_BEHIND {
                format!(
                    "it leaves the pool when no fence domain has it as its quorum device: '{}'",
                    advice::command!("domain quorum DOMAIN --device DEVICE")
                )
            } else {
                format!(
                    "its file is in the state directory of {}; run '{}' when that works again",
                    device.server.as_deref().unwrap_or_default(),
                    advice::command!("device online {}", name)
                )
            };
            Some(one("device-failed", Level::Warning, said("has failed")).advise(advice))
        }
        DeviceStatus::Full if device.role == DeviceRole::Witness => {
            Some(one("device-full", Level::Warning, format!("device {name} is full: {reason}")))
        }
        DeviceStatus::Failed => Some(one("device-failed", Level::Warning, said("has failed")).advise(format!(
            "run '{}' if it works again; otherwise replace it{}: '{}'",
            advice::command!("device online {}", name),
            whereabouts(device),
            advice::command!("device replace {} --path PATH", name)
        ))),
        DeviceStatus::Missing if device.locked => Some(encryption::locked(device)),
        DeviceStatus::Missing if is_on_the_network(device) => {
            Some(one("device-missing", Level::Warning, said("is missing")).advise(format!(
                "once that is fixed it is used again automatically, or immediately with '{}'; if it is \
                 permanently lost: 'ringfence device add NEW PATH', '{}'",
                advice::command!("device online {}", name),
                advice::command!("device replace {} NEW", name)
            )))
        }
        DeviceStatus::Missing => Some(one("device-missing", Level::Warning, said("is missing")).advise(missing_advice(device))),
        DeviceStatus::Hung => Some(
            one("device-hung", Level::Warning, said("does not answer"))
                .advise(format!(
                    "check the disk and its path; '{}' continues without it{}",
                    advice::command!("device fail {}", name),
                    if device.server.is_some() { "" } else { "; in a shared pool, another server may still reach it" }
                ))
                .after(Duration::from_secs(10)),
        ),
        // The reason already includes the advice.
        DeviceStatus::Full => Some(one("device-full", Level::Critical, format!("device {name} is full: {reason}"))),
        DeviceStatus::Deleted if device.role == DeviceRole::Witness => {
            Some(one("device-deleted", Level::Warning, format!("device {name}: {reason}")))
        }
        DeviceStatus::Deleted => Some(one("device-deleted", Level::Critical, format!("device {name}: {reason}"))),
        DeviceStatus::Moved => Some(one("device-moved", Level::Warning, format!("device {name}: {reason}"))),
        DeviceStatus::Stale => Some(one("device-stale", Level::Warning, said("is behind")).after(10 * PASSING)),
        DeviceStatus::Online | DeviceStatus::Evacuating | DeviceStatus::Evacuated => None,
    });
    found.extend(device_warnings::findings(device));
    found
}

/// Reports a volume whose keys have lost their majority of copies, and so can no longer change.
fn keys(volume: &Volume) -> Option<Finding> {
    let keys = volume.keys.filter(|keys| keys.current < keys.needed)?;
    let name = &volume.name;
    let what = format!(
        "{} of {} copies of the keys of volume {name} are available, and {} are needed: no initiator can register, reserve or be fenced \
         on it",
        keys.current, keys.of, keys.needed
    );
    let finding = Finding::new("keys-majority", name, Level::Critical, what);
    Some(finding.advise(format!(
        "bring the missing devices back ('ringfence device list') before the daemon is restarted: it serves {name} only with {} of them",
        keys.needed
    )))
}

/// Reports a volume whose keys were recovered, and whose initiators get errors until they register again.
fn keys_lost(volume: &Volume) -> Option<Finding> {
    let name = &volume.name;
    volume.keys_lost.then(|| {
        let what = format!("the keys of volume {name} were recovered, and initiators get errors until they register again");
        Finding::new("keys-lost", name, Level::Warning, what)
            .advise(format!(
                "let the guests register again ('stonith_admin --unfence NODE' under Pacemaker); run '{}' only while no node of a cluster runs",
                advice::command!("keys clear {}", name)
            ))
    })
}

/// How a message refers to a volume. Stores, slabs and mailboxes are described by their purpose, because operators have not
/// created them and do not know their names.
fn subject(volume: &Volume) -> String {
    let name = &volume.name;
    match (StoreKind::in_name(name), &volume.domain) {
        (Some((owner, kind)), _) => format!("the space for {} of volume {owner}", kind.content()),
        _ if StoreKind::slab_in_name(name).is_some() => format!(
            "the space of the thin volumes on {}",
            volume.devices.join(", ")
        ),
        (None, Some(domain)) if volume.mailbox => {
            format!("the small disk of fence domain {domain}")
        }
        _ => format!("volume {name}"),
    }
}

fn volume(volume: &Volume) -> Option<Finding> {
    let (name, subject) = (&volume.name, subject(volume));
    let reason = || match &volume.reason {
        Some(reason) => format!(" ({reason})"),
        None => String::new(),
    };
    let one = |kind: &str, level, what| Finding::new(kind, name, level, what);
    match volume.health {
        VolumeHealth::NotServed if volume.chunks_lost => Some(
            one("volume-rolled-back", Level::Critical, format!("{subject} is not served{}", reason())).advise(format!(
                "stop the guests, and continue without the lost data: '{}'; or delete the volume",
                advice::command!("volume accept-older-data {}", name)
            )),
        ),
        VolumeHealth::NotServed if volume.rolled_back => Some(
            one("volume-rolled-back", Level::Critical, format!("{subject} is not served{}", reason())).advise(format!(
                "if a missing device has a current copy, bring it back first; if the volume still waits, stop the guests and run \
                 '{}': it keeps a copy that was not reverted, or else discards later writes",
                advice::command!("volume accept-older-data {}", name)
            )),
        ),
        VolumeHealth::NotServed if volume.keys_doubtful => Some(
            one("volume-not-served", Level::Critical, format!("{subject} is not served{}", reason()))
                .advise(format!("'{}' shows the copies of its keys", advice::command!("keys recover {}", name))),
        ),
        VolumeHealth::NotServed => Some(
            one("volume-not-served", Level::Critical, format!("{subject} is not served{}", reason()))
                .advise(format!(
                    "'{}' and '{}' show details",
                    advice::command!("volume show {}", name),
                    advice::command!("keys {}", name)
                )),
        ),
        // If the volume fails because of its origin snapshot or its zeroing, report nothing here. `snapshots::of_volume` reports
        // those causes, with their own advice.
        VolumeHealth::Failed if volume.origin.as_ref().is_some_and(|origin| origin.trouble == volume.reason) => None,
        VolumeHealth::Failed if volume.zeroing.as_ref().is_some_and(|zeroing| zeroing.trouble == volume.reason) => None,
        VolumeHealth::Failed if volume.thin => Some(
            one("volume-failed", Level::Critical, format!("{subject} cannot read all of its chunks{}", reason()))
                .advise("check the devices of its slabs ('ringfence device list'); 'ringfence status' has advice for each slab"),
        ),
        VolumeHealth::Failed => Some(
            one("volume-failed", Level::Critical, format!("{subject} has no complete copy of its data{}", reason()))
                .advise("bring back the device that has a complete copy ('ringfence device list')"),
        ),
        VolumeHealth::Degraded if volume.missing_copies > 0 => Some(
            one("volume-degraded", Level::Warning, format!("{subject} has fewer good copies than it should{}", reason()))
                .advise("the copies are added automatically when a device has room for them; 'ringfence job list' shows what they wait for; after 'ringfence server remove', they wait for the next server ('ringfence server invite'), unless this one runs 'ringfence server leave'"),
        ),
        VolumeHealth::Degraded => Some(
            one("volume-degraded", Level::Warning, format!("{subject} has fewer good copies than it should{}", reason()))
                .advise(format!(
                    "'{}' shows which; a device that comes back is resynchronized automatically",
                    advice::command!("volume show {}", name)
                )),
        ),
        // Use the same ID as for `Degraded`, so that the warning lasts until the copy is complete.
        VolumeHealth::Resync => Some(
            one("volume-degraded", Level::Warning, format!("{subject} has a copy that is still being resynchronized"))
                .advise(format!(
                    "wait for the resync; '{}' shows its progress",
                    advice::command!("volume show {}", name)
                ))
                .after(PASSING),
        ),
        VolumeHealth::Good => None,
    }
}

fn domain(domain: &Domain) -> Vec<Finding> {
    let name = &domain.name;
    let mut found = Vec::new();
    for member in &domain.members {
        let id = format!("{name}/{}", member.member);
        match member.state {
            MemberState::Fencing => found.push(
                Finding::new(
                    "fence-not-proven",
                    &id,
                    Level::Critical,
                    format!("member {} of domain {name} is fenced, and nothing proves yet that it has stopped", member.member),
                )
                .advise(format!(
                    "'ringfence events --since 1h' shows what was tried; if nothing helps, power the member off manually, then run \
                     '{}' to end the wait",
                    advice::command!("fence {} {} --method reservation", name, member.member)
                ))
                .after(FENCE),
            ),
            MemberState::Suspect => found.push(
                Finding::new(
                    "member-suspect",
                    &id,
                    Level::Warning,
                    format!("member {} of domain {name} writes no heartbeat to the storage", member.member),
                )
                .advise("check that it is running and can reach the storage")
                .after(PASSING),
            ),
            MemberState::Fenced if domain.fence_on_preempt => found.push(member_waits(name, &member.member)),
            MemberState::Member | MemberState::Fenced => {}
        }
    }
    if !domain.draining.is_empty() {
        let what = format!(
            "I/O of {} has not completed in domain {name}, although its access was removed: a device is hung",
            domain.draining.join(", ")
        );
        found.push(
            Finding::new("domain-draining", name, Level::Critical, what)
                .advise(
                    "'ringfence device list' shows which. Restore it, or detach it from the server so that the kernel fails the I/O",
                )
                .after(FENCE),
        );
    }
    if domain
        .quorum
        .as_ref()
        .is_some_and(|quorum| quorum.state == QuorumState::Lost)
    {
        let what = format!(
            "the quorum device of domain {name} is lost: an even split would have no winner"
        );
        found.push(
            Finding::new("quorum-device", name, Level::Warning, what)
                .advise(format!(
                    "'{}' shows which it is; bring it back, or name another one",
                    advice::command!("domain show {}", name)
                ))
                .after(FENCE),
        );
    }
    found
}

/// Reports a fenced member of a domain with `--fence-on-preempt`. It needs an explicit unfence, because `fence_scsi` and
/// `fence_mpath` cannot lift the fence of a domain.
fn member_waits(domain: &str, member: &str) -> Finding {
    let what = format!(
        "member {member} of domain {domain} is fenced, and cannot rejoin its cluster until it is unfenced"
    );
    Finding::new("member-waits", &format!("{domain}/{member}"), Level::Warning, what).advise(format!(
        "reboot it; unless ringfence-readmit.service readmits it, run '{}' before its cluster software starts",
        advice::command!("unfence {} {}", domain, member)
    ))
}

fn certificate(certificate: &CertificateInfo) -> Option<Finding> {
    let days = certificate
        .days_left
        .filter(|days| *days < WARN_DAYS && !certificate.refused && !certificate.replaced)?;
    let name = &certificate.name;
    let one = |level, what| Finding::new("certificate", name, level, what);
    let finding = match days {
        ..0 => one(
            Level::Critical,
            format!(
                "the certificate {name} has expired: clients that use it are refused, including fence agents"
            ),
        ),
        0 => one(
            Level::Warning,
            format!("the certificate {name} expires today"),
        ),
        days => one(
            Level::Warning,
            format!("the certificate {name} expires in {days} days"),
        ),
    };
    Some(finding.advise("make a new one: see 'ringfence client pacemaker --help', or for a CA of your own 'ringfence certificate renew --help'"))
}

/// The path, server and serial numbers of a device, in parentheses, so that an administrator can pull the right disk.
fn whereabouts(device: &Device) -> String {
    let server = device.server.as_ref().map(|it| format!(" on {it}"));
    let mut parts = vec![format!(
        "{}{}",
        device.path.display(),
        server.unwrap_or_default()
    )];
    let serials = device.disks.iter().filter_map(|it| it.serial.as_ref());
    parts.extend(serials.map(|it| format!("serial number {it}")));
    format!(" ({})", parts.join(", "))
}

/// The advice for a missing file or block device.
fn missing_advice(device: &Device) -> String {
    let is_witness = device.role == DeviceRole::Witness && device.path == Path::new("/witness");
    let is_cut_off = device.cause == Some(DeviceCause::Disconnected);
    let repair = match &device.server {
        _ if device.cause == Some(DeviceCause::LeftOut) => format!(
            "if it belongs to this copy of the pool, run '{}'",
            advice::command!("device online {} --path PATH", device.name)
        ),
        Some(server) if device.cause == Some(DeviceCause::Hung) => format!(
            "check {} of {server}, and the device is used again when it answers",
            if is_witness {
                "the system disk"
            } else {
                "this disk and the controller"
            }
        ),
        Some(server) if is_witness || is_cut_off => {
            format!(
                "check {server} and the MTU of its links, and the device is used again automatically"
            )
        }
        _ if !device.path.starts_with("/dev") => format!(
            "attach it, and it is used again automatically; if its file has moved: '{}'",
            advice::command!("device online {} --path PATH", device.name)
        ),
        _ => "attach it, and it is used again automatically".to_owned(),
    };
    let replace = match is_witness {
        true => "replace the witness (docs/operators/two-servers.md)".to_owned(),
        false => format!(
            "'{}'",
            advice::command!("device replace {} --path PATH", device.name)
        ),
    };
    format!("{repair}; if it is permanently lost: {replace}")
}

/// Volumes have too few copies of their keys, usually because a small third device is full.
pub fn keys_shortage(shortage: &KeysShortage) -> Finding {
    let volumes = first_few(shortage.volumes.iter().map(String::as_str));
    let what = format!("the keys of {volumes} have too few copies to survive the loss of a device");
    let finding = |what| Finding::new("keys-copies", "", Level::Warning, what);
    let Some(full) = &shortage.full else {
        return finding(what)
            .advise("there is room, and the copies are made automatically; if they are not, look at 'ringfence device list'")
            .after(PASSING);
    };
    let name = &full.name;
    finding(format!("{what}, because device {name} is full")).advise(format!(
        "grow {name} from {} to at least {} MiB, plus {} KiB for each further volume; or free that much on it; or add another device to the same server",
        HumanSize(full.size_bytes),
        full.needed_bytes.div_ceil(1 << 20),
        KEYS_COPY_BYTES >> 10,
    ))
}

/// One finding for all grants that look like prefixes but match only an exact name. Its advice is for the first such grant.
fn literal_grants(grants: &[LiteralGrant]) -> Option<Finding> {
    let LiteralGrant {
        volume,
        initiator,
        access,
    } = grants.first()?;
    let mut what = format!(
        "the grant of {access} to {initiator} on volume {volume} matches only that exact name, as in the older version that stored it"
    );
    if grants.len() > 1 {
        let others = first_few(grants[1..].iter().map(|grant| grant.volume.as_str()));
        what = format!("{what}; there are more such grants on {others}");
    }
    let remove = advice::command!("grant {} {} --remove", volume, initiator);
    let advice = match Grantee::parse(initiator).prefix() {
        Some(_) => format!(
            "make it a prefix with \"{}\", or remove it with \"{remove}\"",
            advice::command!("grant {} {} {}", volume, initiator, access)
        ),
        None => format!(
            "a prefix has its only '*' at the end; grant one, then remove this with \"{remove}\""
        ),
    };
    Some(Finding::new("grant-literal", "", Level::Warning, what).advise(advice))
}

#[cfg(test)]
mod tests;
