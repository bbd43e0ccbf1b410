//! The rounds in which links fail, and what the guide promises during each.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use jiff::Timestamp;

use super::faults::How;
use super::lab::{Lab, LabRole, NAMES, Roles, eventually, items};
use super::outages::TAKEOVER;
use super::round::Trial;
use crate::shared_disks::guest::AROUND_A_FAULT;
use crate::shared_disks::network::NETWORKS;

/// The stall that the guide allows without a resync.
const STALL: Duration = Duration::from_secs(1);

impl Trial {
    /// Cuts these ways for a while. `serving` must serve then.
    pub fn cut(
        &mut self,
        roles: Roles,
        ways: &[(usize, usize)],
        serving: usize,
    ) -> Result<Option<usize>> {
        self.guest.hurry(AROUND_A_FAULT);
        self.lab.cut(ways, &NETWORKS)?;
        let begun = Instant::now();
        let lost = ways.iter().find_map(|(from, to)| {
            (*from == serving)
                .then_some(*to)
                .or((*to == serving).then_some(*from))
        });
        if let Some(lost) = lost {
            self.lab.wait_until_serving(serving)?;
            self.lab.wait_until_missed(serving, lost)?;
        }
        // A takeover that must not happen has had its time.
        sleep(TAKEOVER.saturating_sub(begun.elapsed()));
        self.continues()?;
        if lost.is_some_and(|lost| lost != roles.witness) {
            self.note_return(roles.standby);
        }
        self.lab.reconnect(ways)?;
        Ok(Some(serving))
    }

    /// The link between the servers stalls, and nothing is copied afterwards.
    pub fn stall(&mut self, roles: Roles) -> Result<Option<usize>> {
        let ways = both_ways(roles.active, roles.standby).map(|(from, to)| (NAMES[from], to));
        let since = Timestamp::now();
        self.lab.network.stall(&ways, STALL)?;
        // A takeover that must not happen has had its time.
        sleep(TAKEOVER);
        self.continues()?;
        self.lab.copied_nothing(since)?;
        Ok(Some(roles.active))
    }

    /// The standby misses writes, and then serves the pool with the witness. The other server returns, but reaches only the
    /// witness. It must get the pool while the link is still cut.
    pub fn hand_over(&mut self, roles: Roles) -> Result<()> {
        let Roles {
            active, standby, ..
        } = roles;
        self.take_down(standby, How::Kill)?;
        self.continues_without(active, standby)?;
        self.kill_at_once(&[active])?;
        let ways = both_ways(active, standby);
        self.lab.cut(&ways, &NETWORKS)?;
        self.stands_still(|lab| {
            lab.start_computer(standby)?;
            lab.serves_no_stale_copy(active, Some(standby))
        })?;
        self.lab.start_computer(active)?;
        self.lab.wait_until_serving(active)?;
        self.resumes()?;
        // The stale server must not take the pool back.
        sleep(TAKEOVER);
        self.guest.expect_errors(false);
        self.continues_without(active, standby)?;
        self.note_return(standby);
        self.lab.reconnect(&ways)
    }

    /// Restarts one computer at a time with two `--link`s, unless they have them. Then each network fails between the computers.
    pub fn second_link(&mut self) -> Result<usize> {
        if !std::mem::replace(&mut self.lab.names_links, true) {
            for computer in self.lab.wait_until_well()?.all() {
                self.lab.shut_down(computer)?;
                self.lab.start_computer(computer)?;
                self.resumes()?;
                self.lab.wait_until_well()?;
            }
        }
        let roles = self.lab.wait_until_well()?;
        let ways = LabRole::ORDERS.map(|[from, to, _]| (roles.of(from), roles.of(to)));
        for network in ["san", "front"] {
            self.guest.check()?;
            let since = Timestamp::now();
            self.lab.cut(&ways, &[network])?;
            let link = format!(
                "{}:3264",
                self.lab.network.server_address(roles.standby, network)
            );
            eventually("a warning about the link", || {
                let listed = self.lab.computers[roles.active].cli_json(&["machine", "list"])?;
                let mut links = items(&listed).flat_map(|computer| items(&computer["links"]));
                ensure!(
                    links.any(|it| it["address"] == link && it["state"] == "unreachable"),
                    "{listed}"
                );
                let problems = self.lab.problems(roles.active)?;
                ensure!(
                    !problems.is_empty() && problems.iter().all(|it| it["level"] == "warning"),
                    "{problems:?}"
                );
                Ok(())
            })?;
            self.continues()?;
            self.lab.reconnect(&ways)?;
            self.lab.wait_until_well()?;
            self.lab.copied_nothing(since)?;
        }
        Ok(roles.active)
    }
}

impl Lab {
    fn cut(&self, ways: &[(usize, usize)], networks: &[&str]) -> Result<()> {
        ways.iter()
            .try_for_each(|(from, to)| self.network.cut(NAMES[*from], *to, networks))
    }

    fn reconnect(&self, ways: &[(usize, usize)]) -> Result<()> {
        ways.iter()
            .try_for_each(|(from, _)| self.network.reconnect(NAMES[*from]))
    }

    /// No copy was detached or resynchronized from `since` on.
    pub fn copied_nothing(&self, since: Timestamp) -> Result<()> {
        for kind in ["plex-detached", "resync-started"] {
            let times = self.times_of(kind, since)?;
            ensure!(times.is_empty(), "{kind} at {times:?}");
        }
        Ok(())
    }
}

/// Both directions of the link between two computers.
pub fn both_ways(one: usize, other: usize) -> [(usize, usize); 2] {
    [(one, other), (other, one)]
}
