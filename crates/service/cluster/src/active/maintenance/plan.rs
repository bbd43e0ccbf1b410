//! Finds out whether a computer can be shut down without harm to guests. A dry run shows the result, and a real maintenance acts
//! on it. Volumes and standbys are judged by the same functions that predict a takeover for `health`.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::failure::Failure;
use volume_manager::pool::{Lack, servers};

use crate::active::ActiveServer;
use crate::active::addresses::local_guests::{list, name_of};
use crate::maintenance::check_accepts;

/// What would happen if a computer were shut down now.
#[derive(Default)]
pub(super) struct Plan {
    /// The reasons why the computer must not be shut down yet.
    pub(super) obstacles: Vec<String>,
    /// At least one obstacle will not go away without an operator's action.
    pub(super) needs_operator: bool,
    /// The only obstacle is that an NVMe host has not yet sent a Keep Alive on a path that would remain.
    pub(super) is_checking: bool,
    /// The standby that takes over, if the computer is the active server.
    pub(super) successor: Option<String>,
    /// The guests that are logged in, and must not lose their disks. Fenced guests and those accepted by the operator are left
    /// out.
    pub(super) guests: BTreeSet<String>,
}

impl ActiveServer {
    /// Plans the maintenance of `server`. `accepted` names the volumes and guests whose interruption the operator accepts.
    pub(super) fn plan_maintenance(
        &self,
        server: &str,
        accepted: &[String],
    ) -> Result<Plan, Failure> {
        let (mut plan, mut stored) = (Plan::default(), self.in_maintenance());
        if let Some(other) = stored.take_if(|it| it.server != server) {
            plan.obstacles
                .push(format!("{} is in maintenance", other.server));
        }
        self.plan_volumes(server, accepted, &mut plan)?;

        let fenced = self.fenced_guests();
        let counts = |name: &str| {
            !fenced.contains(name) && !accepted.iter().any(|it| it.eq_ignore_ascii_case(name))
        };
        let (sessions, silent) = (
            self.parts.service.sessions(),
            self.parts.service.silent_sessions(),
        );
        plan.guests = sessions
            .iter()
            .filter(|it| !it.discovery && !silent.contains(&it.id))
            .map(name_of)
            .filter(|it| counts(it))
            .collect();
        plan.obstacles
            .extend(self.guests_that_need(server, &counts));
        plan.needs_operator |= self.has_lasting_local_guest(server, &counts);
        if let Some(locked_out) = self.lock_outs_without(server, &counts) {
            plan.obstacles
                .push(format!("without {server}, {locked_out}"));
            plan.needs_operator = true;
        }
        let mut missing = Vec::from_iter(stored.iter().flat_map(|it| &it.expected).cloned());
        missing.retain(|it| server != self.name() && counts(it) && !plan.guests.contains(it));
        if !missing.is_empty() {
            plan.obstacles.push(format!(
                "guests have not logged in at {} since it took over: {}",
                self.name(),
                list(&missing)
            ));
        }

        // An NVMe host shows by a Keep Alive that its remaining path works. This check comes last, so that the Keep Alives are
        // still recent when the maintenance proceeds.
        if plan.obstacles.is_empty() && stored.is_none_or(|it| !it.is_ready) {
            let awaited = self.awaited_hosts(server, &counts);
            plan.is_checking = !awaited.is_empty();
            plan.obstacles.extend(plan.is_checking.then(|| {
                format!("NVMe hosts have sent no Keep Alive yet on the paths that would remain without {server}: {}", list(&awaited))
            }));
        }
        Ok(plan)
    }

    /// Adds an obstacle to `plan` if the other computers could not serve every volume. If `server` is the active server, also
    /// chooses the standby that takes over.
    fn plan_volumes(
        &self,
        server: &str,
        accepted: &[String],
        plan: &mut Plan,
    ) -> Result<(), Failure> {
        if let Some(roster) = self.parts.links.roster() {
            // Read the devices' states before the forecast. In the other order, a device could return in between. A volume would
            // then seem to lack a copy although all devices are present, which would wrongly set `needs_operator`.
            let has_all_devices = self.device_states()?.iter().all(|it| it.unusable.is_none());
            let (pool, paused) = (Arc::clone(&self.parts.pool), accepted.to_vec());
            let states =
                self.run(move || async move { servers::states_except(&pool, &paused).await })?;
            let state = states.iter().find(|it| it.name == server);
            if state.is_some_and(|it| it.is_resync_source) {
                plan.obstacles.push("another server is still copying data that only this one has ('ringfence job list')".to_owned());
                return Ok(());
            }
            // Claim that there is a standby (`true`), because the standbys are judged separately below.
            let all = crate::local_disks::describe::computers(
                &roster,
                self.name(),
                &states,
                &self.parts.probes,
                true,
            );
            if let Some(risk) = all
                .into_iter()
                .find(|it| it.name == server)
                .and_then(|it| it.at_risk)
            {
                let mut unserved = state.iter().flat_map(|it| &it.without_it.examples);
                plan.needs_operator =
                    has_all_devices && unserved.any(|(_, lack)| *lack == Lack::Data);
                plan.obstacles.push(format!("without {server}, {risk}"));
                return Ok(());
            }
        }
        if server != self.name() {
            return Ok(());
        }
        let mut reasons = String::new();
        for mut standby in self
            .server_list_except(accepted)?
            .into_iter()
            .filter(|it| it.name != server)
        {
            match check_accepts("it", &standby.features) {
                Err(failure) if !accepted.is_empty() => standby.problems.insert(0, failure.message),
                _ if standby.automatic => {
                    plan.successor = Some(standby.name);
                    return Ok(());
                }
                _ => {}
            }
            reasons.extend(
                standby
                    .problems
                    .first()
                    .map(|why| format!(" ({}: {why})", standby.name)),
            );
        }
        plan.obstacles.push(format!(
            "without {server}, no other server would take over{reasons}"
        ));
        Ok(())
    }
}
