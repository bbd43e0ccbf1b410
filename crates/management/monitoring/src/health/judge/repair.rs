//! Reports lost copies that automatic repair does not rebuild.
//!
//! There is one finding for each cause, however many volumes it concerns. Automatic repair that is turned off is not a problem as
//! long as the pool has all its copies.

use api::health::Level;
use api::model::{Pool, Repair, RepairMode, VolumeRepair, VolumeRepairState as State};
use api::names::first_few;
use api::size::HumanSize;
use jiff::{SignedDuration, Timestamp};

use super::{Finding, PASSING};

/// A suspension of automatic repair that is older than this was probably forgotten.
const FORGOTTEN: SignedDuration = SignedDuration::from_hours(24);

pub(super) fn repair(pool: Option<&Pool>, now: Timestamp) -> Vec<Finding> {
    let repair = pool.and_then(|pool| pool.repair.as_ref());
    repair
        .map(|repair| findings(repair, now))
        .unwrap_or_default()
}

fn findings(repair: &Repair, now: Timestamp) -> Vec<Finding> {
    let groups = repair.by_state().into_iter();
    let mut found: Vec<Finding> = groups
        .filter_map(|(state, volumes)| held_up(repair, state, &volumes))
        .collect();
    if let Some(since) = repair.suspended_since
        && repair.after_s.is_some()
        && now.duration_since(since) >= FORGOTTEN
    {
        let what = "automatic repair is still suspended".to_owned();
        let finding = Finding::new("repair-suspended", "", Level::Warning, what)
            .advise("'ringfence pool repair resume'; if the maintenance continues, 'ringfence pool repair suspend' again");
        found.push(Finding {
            since: Some(since),
            ..finding
        });
    }
    found
}

/// The finding for `volumes`, whose automatic repairs are all in `state`. `None` if that state needs no action of an operator.
fn held_up(repair: &Repair, state: State, volumes: &[&VolumeRepair]) -> Option<Finding> {
    let VolumeRepair { volume, reason, .. } = volumes.first()?;
    let replace = "'ringfence device add NEW PATH', then 'ringfence device replace OLD NEW'";
    let needed = HumanSize(volumes.iter().map(|volume| volume.needed_bytes).sum());
    let advice = match state {
        State::NoRoom => format!(
            "free at least {needed} on the allowed devices, or replace the lost one: {replace}"
        ),
        State::NoDevice => format!("bring the device back, or replace it: {replace}"),
        State::Cancelled => "'ringfence pool repair resume' allows it again".to_owned(),
        State::Paused => format!("'{}'", advice::command!("job resume {}", volume)),
        State::BlockedByJob => {
            format!(
                "let that job finish, or cancel it: '{}'",
                advice::command!("job show {}", volume)
            )
        }
        State::OldServer => "upgrade every server ('ringfence server list')".to_owned(),
        State::Failed | State::Stalled => {
            "it is retried automatically; look at 'ringfence device list'".to_owned()
        }
        State::Off if repair.state == RepairMode::Unset => {
            "an older version made this pool; 'ringfence pool set --repair-after 10m' turns it on"
                .to_owned()
        }
        // No finding is needed: the repair is in progress, or an operator has turned it off or suspended it, or the missing
        // source or quorum is already reported as CRITICAL.
        State::Waiting
        | State::Queued
        | State::Running
        | State::Busy
        | State::Off
        | State::Suspended
        | State::NoSource
        | State::NoQuorum => return None,
    };
    let names = first_few(volumes.iter().map(|volume| volume.volume.as_str()));
    let what = match volumes.iter().all(|other| other.reason == *reason) {
        true => format!("the lost copy of {names} is not being rebuilt: {reason}"),
        false => format!("the lost copy of {names} is not being rebuilt; for {volume}: {reason}"),
    };
    let finding = Finding::new(&format!("repair-{state}"), "", Level::Warning, what).advise(advice);
    Some(match state {
        State::Failed | State::Stalled => finding.after(PASSING),
        _ => finding,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The IDs of the findings for a pool whose automatic repair was suspended `suspended_hours` ago. `volumes` has the repair
    /// state of each volume.
    fn ids(state: RepairMode, suspended_hours: Option<i64>, volumes: &[State]) -> Vec<String> {
        let now: Timestamp = "2026-12-01T12:00:00Z".parse().unwrap();
        let volumes = volumes.iter().map(|state| VolumeRepair {
            volume: "v".to_owned(),
            state: *state,
            reason: "why".to_owned(),
            starts_in_s: None,
            needed_bytes: 1,
        });
        let repair = Repair {
            state,
            after_s: (![RepairMode::Off, RepairMode::Unset].contains(&state)).then_some(600),
            suspended_since: suspended_hours.map(|hours| now - SignedDuration::from_hours(hours)),
            volumes: volumes.collect(),
        };
        findings(&repair, now)
            .into_iter()
            .map(|finding| finding.id)
            .collect()
    }

    #[test]
    fn only_what_needs_an_operator_is_a_problem() {
        for state in [
            RepairMode::On,
            RepairMode::Off,
            RepairMode::Unset,
            RepairMode::OldServer,
        ] {
            assert!(ids(state, None, &[]).is_empty(), "{state}");
        }
        assert!(
            ids(
                RepairMode::On,
                None,
                &[
                    State::Waiting,
                    State::Queued,
                    State::Running,
                    State::Busy,
                    State::NoSource
                ]
            )
            .is_empty()
        );
        assert!(ids(RepairMode::Off, None, &[State::Off]).is_empty());
        assert_eq!(ids(RepairMode::Unset, None, &[State::Off]), ["repair-off"]);
        assert_eq!(
            ids(
                RepairMode::On,
                None,
                &[
                    State::NoRoom,
                    State::NoDevice,
                    State::NoRoom,
                    State::Cancelled,
                    State::Paused
                ]
            ),
            [
                "repair-no-room",
                "repair-no-device",
                "repair-cancelled",
                "repair-paused"
            ]
        );
    }

    #[test]
    fn a_suspension_is_a_problem_after_a_day() {
        assert!(ids(RepairMode::Suspended, Some(23), &[State::Suspended]).is_empty());
        assert_eq!(
            ids(RepairMode::Suspended, Some(24), &[]),
            ["repair-suspended"]
        );
        assert!(ids(RepairMode::Off, Some(24), &[]).is_empty());
    }
}
