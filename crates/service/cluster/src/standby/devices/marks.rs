//! What the serving marks and the notice on the devices say about the servers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::failure::Failure;
use block::join::{boxed, join_all};
use block::{BlockDevice, Disconnected};
use disks::on_reactor::on_reactor;
use volume_manager::mark::ServingMark;
use volume_manager::standby::{self, PROMPT};

use super::{Devices, OpenDevice, Reading};
use crate::Notice;
use crate::notice::KnownServer;

impl Devices {
    /// Reads the serving marks of all devices in parallel, and the notice if the marks name a new one. Returns whether the active
    /// server's portals or secret have changed.
    pub(in crate::standby) fn look(&mut self) -> Result<bool, Failure> {
        let disks: Vec<_> = self
            .open
            .iter()
            .map(|open| Arc::clone(&open.disk))
            .collect();
        let (known, pool) = (self.notice_of, self.opener.pool);
        let (seen, notice) = on_reactor(&self.opener.control, move || async move {
            let looks = disks.iter().map(|disk| {
                boxed(async move {
                    let begun = reactor::now();
                    // An earlier read has timed out and is still pending. Do not queue another read behind it.
                    if disk.abandoned() > 0 {
                        return (begun, begun, Reading::Late);
                    }
                    let reading = match reactor::timeout(PROMPT, standby::mark(&**disk)).await {
                        Ok(Ok(Some(mark))) if mark.pool != pool => {
                            Reading::Failed("it belongs to another pool now".to_owned())
                        }
                        Ok(Ok(mark)) => Reading::Mark(mark),
                        Ok(Err(error)) if Disconnected::is_cause_of(&error) => {
                            Reading::Disconnected(error.to_string())
                        }
                        Ok(Err(error)) => Reading::Failed(error.to_string()),
                        Err(_) => Reading::Late,
                    };
                    (begun, reactor::now(), reading)
                })
            });
            let seen = join_all(looks).await;
            let marks = seen.iter().zip(&disks);
            let marks = marks.filter_map(|((.., reading), disk)| match reading {
                Reading::Mark(Some(mark)) => Some(((mark.opening, mark.notice), disk)),
                _ => None,
            });
            let newest = marks
                .clone()
                .map(|(named, _)| named)
                .max()
                .filter(|it| *it != known);
            let copies = Vec::from_iter(marks.filter(|(named, _)| Some(*named) == newest));
            let first_intact = async {
                for (named, disk) in copies {
                    if let Ok(Some(notice)) = standby::notice(&**disk).await
                        && (notice.opening, notice.number) == named
                    {
                        return Some(notice);
                    }
                }
                None
            };
            let notice = reactor::timeout(PROMPT, first_intact).await.ok().flatten();
            (seen, notice)
        })?;
        for (open, (begun, ended, reading)) in self.open.iter_mut().zip(seen) {
            open.note(&reading);
            open.check_label(&self.opener.control);
            match reading {
                Reading::Mark(mark) => self.watch.note(open.uuid, begun, ended, mark),
                Reading::Late => self.watch.late(open.uuid),
                Reading::Failed(_) | Reading::Disconnected(_) => self.watch.silent(open.uuid),
            }
        }
        self.watch.end_look(reactor::now());
        if let Some(mark) = self.watch.last() {
            self.last_mark = Some(mark.clone());
        }
        let mut has_new_route = false;
        if let Some(notice) = notice
            && let Some(text) = Notice::decode(&notice.text)
        {
            self.notice_of = (notice.opening, notice.number);
            self.follow(&text);
            let is_as_before =
                |old: &Notice| old.portals == text.portals && old.secret == text.secret;
            has_new_route = !self.notice.as_ref().is_some_and(is_as_before);
            self.notice = Some(text);
        }
        let is_named = |mark: &ServingMark| (mark.opening, mark.notice) == self.notice_of;
        self.is_notice_current = self.last_mark.as_ref().is_some_and(is_named)
            && (self.is_notice_current || self.sees_heartbeat());
        let listed = self
            .notice
            .as_ref()
            .map_or(0, |notice| notice.devices.len());
        // Tell `watch` how many devices the pool has. If the notice may be out of date, use the larger of its count and this
        // server's own count. This server's list may have devices that have left the pool, but also devices that are newer than
        // the notice.
        self.watch.has_devices(match self.is_notice_current {
            true => listed,
            false => listed.max(self.open.len() + self.away.len()),
        });
        Ok(has_new_route)
    }

    /// In a pool of local disks, reads from the configuration which devices are voters, and passes them to `watch`. Only the
    /// voters count towards the majority for a takeover.
    pub(in crate::standby) fn count_voters(&mut self) -> Result<(), Failure> {
        if !self.links.is_in_pool() {
            return Ok(());
        }
        let mut voters = BTreeSet::new();
        if self.watch.is_any_free(reactor::now()) {
            // Read only from devices that answer and whose links are healthy. A read over a lossy link would delay the takeover.
            let is_prompt = |open: &&OpenDevice| {
                let computer = open.disk.computer();
                open.is_answering
                    && computer.is_none_or(|it| !self.links.quality(&it.name).has_trouble)
            };
            let answering = self.open.iter().filter(is_prompt);
            let disks = answering.map(|open| (open.label.clone(), Arc::clone(&open.disk)));
            let (pool, disks) = (self.opener.pool, disks.collect());
            voters = on_reactor(&self.opener.control, move || {
                standby::voters(pool, disks, reactor::clock())
            })?;
        }
        self.watch.has_voters(voters);
        Ok(())
    }

    /// Whether an operator has removed this server from the pool.
    pub(in crate::standby) fn is_removed(&self) -> bool {
        let notice = self.notice.as_ref();
        notice.is_some_and(|notice| notice.removed.contains(&self.key))
            || self.links.is_in_pool() && self.links.me().is_none()
    }

    /// Whether this server has recently seen the serving mark of an active server change.
    pub(in crate::standby) fn sees_heartbeat(&self) -> bool {
        self.last_mark.as_ref().is_some_and(|mark| mark.serving)
            && self.open.iter().any(OpenDevice::has_heartbeat)
    }

    /// Whether a server is active: the newest serving mark has changed within `limit`.
    pub(in crate::standby) fn is_served(&self, limit: Duration) -> bool {
        let serves = self.watch.last().is_some_and(|mark| mark.serving);
        let still = self.watch.still_for(reactor::now());
        serves && still.is_some_and(|still| still < limit)
    }

    /// The server that was active last, unless that was this one.
    pub(in crate::standby) fn before(&self) -> Option<KnownServer> {
        let last = self.watch.last().filter(|mark| mark.key != self.key)?;
        Some(self.server_of(last))
    }

    /// The server that has written a mark. If no notice lists it yet, it gets its host name, which the mark has.
    pub(in crate::standby) fn server_of(&self, mark: &ServingMark) -> KnownServer {
        let mut known = self.notice.iter().flat_map(|notice| &notice.servers);
        let named = known.find(|server| server.key == mark.key).cloned();
        named.unwrap_or_else(|| KnownServer {
            name: mark.server.computer.clone(),
            key: mark.key,
            ..KnownServer::default()
        })
    }

    /// The other servers that may write to the devices, and whether all devices have reservations.
    pub(in crate::standby) fn others(&self) -> (Vec<KnownServer>, bool) {
        let notice = self.notice.as_ref();
        let servers = notice.iter().flat_map(|notice| &notice.servers);
        let mut others: Vec<KnownServer> = servers
            .filter(|server| server.key != self.key)
            .cloned()
            .collect();
        others.extend(
            self.before()
                .filter(|before| others.iter().all(|other| other.key != before.key)),
        );
        let unreserved =
            notice.is_some_and(|notice| notice.devices.iter().any(|device| device.unreserved));
        (others, !unreserved)
    }

    /// The newest notice that was read.
    pub(in crate::standby) fn notice(&self) -> Option<&Notice> {
        self.notice.as_ref()
    }

    /// The opening of the pool in which that notice was written.
    pub(in crate::standby) fn opening(&self) -> u64 {
        self.notice_of.0
    }

    /// The newest serving mark, unless it says that its server has closed the pool.
    pub(in crate::standby) fn heartbeat(&self) -> Option<&ServingMark> {
        self.last_mark.as_ref().filter(|mark| mark.serving)
    }

    /// Whether the last active server has closed the pool.
    pub(in crate::standby) fn is_closed(&self) -> bool {
        self.last_mark.as_ref().is_some_and(|mark| !mark.serving)
    }
}
