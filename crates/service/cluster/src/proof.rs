//! The proof that a standby sends every second, and the active server's verdict on whether that standby could take over.
//!
//! The standby knows which devices it can use and whether its network is ready. The active server knows which copies are current.
//! [`judge`] combines both. It reads no clock and does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api::model::ServerCause;
use api::peer_line::VALID;
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use volume_manager::Feature;
use volume_manager::pool::{DeviceState, Forecast, Lack};

use super::attempt::{Attempt, failing};
use super::options::{Digests, differences, lock_outs};
use super::target_ports::Offered;

/// A server's report about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sender {
    /// Its name.
    pub name: String,
    /// The key with which the server takes devices.
    pub key: u64,
    /// The server's version.
    pub version: String,
    /// The devices of the pool that it can read, and may write.
    pub devices: Vec<Uuid>,
    /// The reasons why the server could not take over, apart from unusable devices.
    pub problems: Vec<String>,
    /// The digests of the options that must be the same on all servers.
    pub options: Digests,
    /// The server's own IP addresses.
    pub addresses: Vec<IpAddr>,
    /// How many seconds ago the server last tested the other servers' fence agents with success.
    pub tried_seconds: Option<u64>,
    /// The names of the [features](volume_manager::Feature) that it understands. A version from before features has none.
    pub features: Vec<String>,
    /// The server's identity as an iSCSI initiator.
    pub initiator: Option<Initiator>,
    /// Some of the server's devices are LUNs of an iSCSI target other than ringfence.
    pub has_foreign_luns: bool,
    /// The results of the standby's other checks. They are missing in a request to join, and from older versions.
    pub proof: Option<StandbyProof>,
    /// The portals that the standby forwards, in the order of its command line. `None` while the pool does not allow forwarding.
    pub portals: Option<Vec<Offered>>,
    /// See [`crate::maintenance::process`].
    pub process: Option<String>,
}

impl Sender {
    /// Whether the sender's state directory has a fault, and the sender reports that it could not take over.
    pub fn is_hindered_by_state_directory(&self) -> bool {
        let proof = self.proof.as_ref();
        !self.problems.is_empty() && proof.is_some_and(|it| it.state_directory.is_some())
    }
}

/// The part of a standby's [report](Sender) that the oldest versions do not send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyProof {
    /// The devices that answered the standby's latest read. [`Sender::devices`] also has those that answered a moment earlier.
    pub answering: Vec<Uuid>,
    /// The devices on which it sees no heartbeat.
    pub still: Vec<Uuid>,
    /// For each device that the standby cannot use, the reason.
    pub unusable: BTreeMap<Uuid, String>,
    /// The problems that would not prevent a takeover.
    pub notes: Vec<String>,
    /// The results of the standby's attempts to connect to the pool addresses, or else to the active server's portals.
    pub pool_addresses: Vec<Attempt>,
    /// The standby's options for logins. Versions up to 0.2.0 do not send them.
    pub logins: Option<crate::logins::Logins>,
    /// The fault of the standby's state directory. It also appears in [`Sender::problems`] or in `notes`. Versions up to 0.4.0 do
    /// not send it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_directory: Option<host::state_file::probe::Fault>,
    /// The state of HTTPS with the pool's CA on the standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub https: Option<crate::https::Served>,
    /// The standby's time when it made the proof. Versions up to 0.4.0 do not send it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock: Option<jiff::Timestamp>,
}

/// A server's identity as an iSCSI initiator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Initiator {
    /// Its iSCSI name.
    pub name: String,
    /// The kernel's boot ID. It is the same for all daemons on one computer.
    pub boot: Uuid,
}

impl Initiator {
    /// Whether a target may mistake `self` and `other` for one initiator, so that neither can fence the other. Two daemons on one
    /// computer always have the same initiator name. That is a collision only with `has_foreign_luns`, because a ringfence target
    /// can tell their sessions apart.
    pub fn collides(&self, other: &Initiator, has_foreign_luns: bool) -> bool {
        iscsi_name::same(&self.name, &other.name) && (self.boot != other.boot || has_foreign_luns)
    }
}

/// The names of the features that this version understands.
pub fn own_features() -> Vec<String> {
    Feature::ALL.map(|one| one.name().to_owned()).to_vec()
}

/// The features of this version whose names are not in `understood`.
pub fn missing_features(understood: &[String]) -> BTreeSet<Feature> {
    let is_missing = |feature: &Feature| understood.iter().all(|name| name != feature.name());
    Feature::ALL.into_iter().filter(is_missing).collect()
}

/// The names of `features`, separated by commas.
pub fn feature_list<'a>(features: impl IntoIterator<Item = &'a Feature>) -> String {
    let names: Vec<&str> = features.into_iter().map(|one| one.name()).collect();
    names.join(", ")
}

/// The active server's facts, against which a standby's proof is judged.
#[derive(Clone, Debug, Default)]
pub struct Serving {
    /// The devices of the pool.
    pub devices: Vec<DeviceState>,
    /// The devices to which the active server has recently written its heartbeat with success.
    pub signed: BTreeSet<Uuid>,
    /// The digests of the active server's options.
    pub options: Digests,
    /// The digest of the target name that it serves.
    pub target_name: Option<String>,
    /// The features that the pool uses.
    pub in_use: BTreeSet<Feature>,
    /// The active server has no carrier for a pool address or for its portals. That explains why a standby gets no answer there.
    pub lacks_carrier: bool,
    /// The volumes that a standby need not be able to serve, because an operator has accepted their interruption for a
    /// maintenance.
    pub paused: Vec<String>,
}

impl Serving {
    /// Whether `device` is the file of a witness, and this server's heartbeat writes to it do not complete in time. A standby
    /// cannot detect that, because it only reads the device. After a takeover, the standby's lease would depend on such writes.
    fn is_slow_witness(&self, device: &Uuid) -> bool {
        let is_witness = |it: &DeviceState| {
            let address = disks::disk::lent(it.path.as_ref());
            address.is_some_and(|it| it.path.as_os_str() == links::WITNESS_PATH)
        };
        let mut in_use = self.devices.iter().filter(|it| it.unusable.is_none());
        !self.signed.contains(device) && in_use.any(|it| it.uuid == *device && is_witness(it))
    }
}

/// How recent a check of a device must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checked {
    /// The device has passed a check in the last few seconds. A single late answer is not a fault.
    Lately,
    /// The device has passed the latest check.
    Now,
}

/// The devices with which a standby would open the pool. A device is left out if the active server writes heartbeats to it and
/// the standby sees none, because the standby must then be reading a clone of that device. A slow witness is left out too.
pub fn reached(says: &Sender, serving: &Serving, checked: Checked) -> BTreeSet<Uuid> {
    let counts = |device: &&Uuid| {
        says.proof.as_ref().is_none_or(|proof| {
            let is_copy = proof.still.contains(device) && serving.signed.contains(device);
            !is_copy && (checked == Checked::Lately || proof.answering.contains(device))
        })
    };
    let prompt = says
        .devices
        .iter()
        .filter(|it| !serving.is_slow_witness(it));
    prompt.filter(counts).copied().collect()
}

/// The problem of a standby that cannot use a device.
pub fn unseen(device: &str, why: Option<&str>) -> String {
    match why {
        Some(why) => format!("it cannot use {device} ({why})"),
        None => format!("it does not see {device}"),
    }
}

/// The active server's conclusion about a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StandbyVerdict {
    /// The standby would take over, and serve every volume at every address.
    pub automatic: bool,
    /// The standby's problems. Those that prevent a takeover come first.
    pub problems: Vec<String>,
    /// A code for the worst problem, if it is one that programs act on.
    pub cause: Option<ServerCause>,
    /// The devices that it would not use, by name.
    pub unusable_devices: Vec<String>,
}

/// Judges whether a standby could take over. `says` is its report, which is `age` old. `forecast` says which volumes could be
/// served with only the devices `reached`.
pub fn judge(
    says: &Sender,
    age: Duration,
    serving: &Serving,
    reached: &BTreeSet<Uuid>,
    forecast: &Forecast,
) -> StandbyVerdict {
    let mut blockers = Vec::new();
    if age >= VALID {
        blockers.push(format!("its last proof is {} s old", age.as_secs()));
    }
    if says.proof.is_none() && !says.features.is_empty() {
        blockers.push("it has not sent a proof yet".to_owned());
    }
    blockers.extend(loss("it", forecast));
    blockers.extend(says.problems.iter().cloned());
    let attempts = says
        .proof
        .iter()
        .flat_map(|proof| failing(&proof.pool_addresses, Attempt::has_network));
    for attempt in attempts.filter(|_| !serving.lacks_carrier) {
        blockers.push(format!(
            "it reaches no guest and no gateway in the network of {}",
            attempt.address
        ));
    }
    let missing = missing_features(&says.features);
    if !missing.is_disjoint(&serving.in_use) {
        let needed = feature_list(missing.intersection(&serving.in_use));
        blockers.push(format!(
            "its version does not understand {needed}, which the pool uses"
        ));
    }
    let target_name = serving.target_name.as_ref();
    blockers.extend(lock_outs(&serving.options, &says.options, target_name));

    let automatic = blockers.is_empty();
    let (mut problems, mut unusable_devices) = (blockers, Vec::new());
    let proof = says.proof.clone().unwrap_or_default();
    for device in serving
        .devices
        .iter()
        .filter(|one| !reached.contains(&one.uuid))
    {
        let why = match proof.unusable.get(&device.uuid) {
            None if serving.is_slow_witness(&device.uuid) => {
                Some("the witness does not store heartbeats in time")
            }
            None if proof.still.contains(&device.uuid) => Some("it sees no heartbeat there"),
            why => why.map(String::as_str),
        };
        problems.push(unseen(&device.name, why));
        unusable_devices.push(device.name.clone());
    }
    problems.extend(proof.notes);
    problems.extend(differences(&serving.options, &says.options));
    let version = env!("CARGO_PKG_VERSION");
    if says.version != version {
        problems.push(format!(
            "it runs version {}, the active server {version}",
            says.version
        ));
    }
    if says.features.is_empty() {
        problems.push("its version does not prove that it can take over: upgrade it".to_owned());
    }
    StandbyVerdict {
        automatic,
        problems,
        cause: (!forecast.opens).then_some(ServerCause::NoMajority),
        unusable_devices,
    }
}

/// Describes the volumes that `subject` would not serve according to `forecast`. `None` if it would serve all.
pub fn loss(subject: &str, forecast: &Forecast) -> Option<String> {
    if !forecast.opens {
        return Some(format!(
            "{subject} lacks a majority of the devices, and could not open the pool"
        ));
    }
    let describe = |(volume, lack): &(String, Lack)| match lack {
        Lack::Data => format!("{volume} (no current copy of its data)"),
        Lack::Keys => format!("{volume} (no majority of its keys)"),
    };
    let named: Vec<String> = forecast.examples.iter().map(describe).collect();
    let more = match forecast.unserved.saturating_sub(named.len()) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (forecast.unserved > 0).then(|| {
        format!(
            "{subject} would not serve volume {}{more}",
            named.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICES: [Uuid; 3] = [Uuid::from_u128(1), Uuid::from_u128(2), Uuid::from_u128(3)];

    fn serving() -> Serving {
        let state = |uuid: Uuid| DeviceState {
            uuid,
            name: format!("san{}", uuid.as_u128()),
            path: String::new(),
            unusable: None,
            failure_cause: None,
        };
        Serving {
            devices: DEVICES.map(state).to_vec(),
            signed: DEVICES.into(),
            ..Serving::default()
        }
    }

    fn well() -> Sender {
        Sender {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            devices: DEVICES.to_vec(),
            features: own_features(),
            proof: Some(StandbyProof {
                answering: DEVICES.to_vec(),
                ..StandbyProof::default()
            }),
            ..Sender::default()
        }
    }

    fn verdict(says: &Sender, age: Duration, serving: &Serving, unserved: usize) -> StandbyVerdict {
        let examples = vec![("v".to_owned(), Lack::Keys); unserved.min(1)];
        let forecast = Forecast {
            opens: true,
            unserved,
            examples,
        };
        let reached = reached(says, serving, Checked::Lately);
        judge(says, age, serving, &reached, &forecast)
    }

    #[test]
    fn a_proof_counts_while_it_is_fresh_and_every_volume_would_be_served() {
        let good = verdict(&well(), Duration::ZERO, &serving(), 0);
        assert!(good.automatic && good.problems.is_empty(), "{good:?}");
        let old = verdict(&well(), VALID, &serving(), 0);
        assert!(!old.automatic && old.problems == ["its last proof is 5 s old"]);
        let lossy = verdict(&well(), Duration::ZERO, &serving(), 3);
        let words = "it would not serve volume v (no majority of its keys) and 2 more";
        assert!(!lossy.automatic && lossy.problems == [words], "{lossy:?}");
        let joined = Sender {
            proof: None,
            ..well()
        };
        assert!(!verdict(&joined, Duration::ZERO, &serving(), 0).automatic);
    }

    #[test]
    fn a_device_without_the_heartbeat_is_a_copy_and_a_switch_needs_the_latest_check() {
        let (mut says, mut serving) = (well(), serving());
        says.proof = Some(StandbyProof {
            answering: DEVICES[..2].to_vec(),
            still: vec![DEVICES[0]],
            ..StandbyProof::default()
        });
        let count = |serving: &Serving, checked| reached(&says, serving, checked).len();
        assert_eq!(count(&serving, Checked::Lately), 2);
        assert_eq!(count(&serving, Checked::Now), 1);
        // If the active server writes no heartbeat to that device, the missing heartbeat is no sign of a copy, and the device
        // counts.
        serving.signed.remove(&DEVICES[0]);
        assert_eq!(count(&serving, Checked::Lately), 3);
    }

    #[test]
    fn a_witness_that_reads_promptly_but_writes_slowly_is_not_counted() {
        let mut serving = serving();
        let witness = links::Address {
            computer: "c".to_owned(),
            path: links::WITNESS_PATH.into(),
        };
        serving.devices[0].path = std::path::PathBuf::from(witness).display().to_string();
        assert_eq!(reached(&well(), &serving, Checked::Lately).len(), 3);
        serving.signed.remove(&DEVICES[0]);
        assert_eq!(reached(&well(), &serving, Checked::Lately).len(), 2);
        let problems = verdict(&well(), Duration::ZERO, &serving, 0).problems;
        assert_eq!(
            problems,
            ["it cannot use san1 (the witness does not store heartbeats in time)"]
        );
    }

    #[test]
    fn an_older_server_takes_over_only_what_it_understands() {
        let old = Sender {
            features: Vec::new(),
            proof: None,
            ..well()
        };
        let mut serving = serving();
        let before = verdict(&old, Duration::ZERO, &serving, 0);
        assert!(before.automatic && before.problems.len() == 1, "{before:?}");
        serving.in_use.insert(Feature::PrefixGrants);
        let after = verdict(&old, Duration::ZERO, &serving, 0);
        assert!(!after.automatic && after.problems[0].contains("prefix-grants"));
        assert!(verdict(&well(), Duration::ZERO, &serving, 0).automatic);
    }

    #[test]
    fn cloned_computers_collide() {
        let initiator = |name: &str, boot| Initiator {
            name: name.to_owned(),
            boot: Uuid::from_u128(boot),
        };
        let first = initiator("iqn.x:a", 1);
        assert!(first.collides(&initiator("iqn.x:a", 2), false));
        assert!(first.collides(&first, true) && !first.collides(&first, false));
        assert!(!first.collides(&initiator("iqn.x:b", 2), true));
    }
}
