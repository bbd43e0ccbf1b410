//! Standing by for a pool that another server serves, until it is this one's turn.
//!
//! One loop on the main thread: it has the devices open, reads what is on them four times a second, and [proves](speak) to the
//! active server that it could take over. What follows from what it reads is decided by [`Watch`]. What takes long (a target
//! that does not answer) is done by threads beside it.

mod copy_ca_key;
mod copy_credentials;
mod copy_events;
pub mod counters;
mod devices;
mod forward;
mod plan;
mod remembered;
mod speak;
mod take_over;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::head_line::VALID;
use block::join::{boxed, join_all};
use block::{BlockDevice, Disconnected};
use copy_ca_key::KeyCopier;
use copy_events::EventCopier;
use daemon_process::signals::{Inbox, Order};
pub use devices::PoolOpener;
use devices::{Away, Offer, OpenDevice, Reading};
use disks::device_list::Entry;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use disks::opener::Opener;
use event_log::copies::Copies;
use event_log::writer::EventLog;
use jiff::Timestamp;
use links::Links;
use monitoring::alert::Alerts;
use parking_lot::Mutex;
use reactor::Handle;
use speak::Conversation;
use uuid::Uuid;
use volume_manager::lease::LEASE;
use volume_manager::mark::Mark;
use volume_manager::standby::{self, PROMPT, STILL, Watch};
use volume_manager::{Pool, Server};

use crate::fences::Fences;
use crate::notice::KnownServer;
use crate::proof::Initiator;
use crate::route::Route;
use crate::standby_view::View;
use crate::trials::Trials;
use crate::{Notice, Options};

/// Between two looks at the devices.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How often the alerts hear how this server is.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// How the standing by ended.
pub enum Turn {
    /// This server has the pool.
    Serves {
        /// Open.
        pool: Arc<Pool<Disk>>,
        /// The server that had it before.
        before: Option<KnownServer>,
        /// It has seen another server at work, so this is no cold start.
        is_takeover: bool,
        /// The portals that it has listened at.
        portals: portals::forwarder::Listeners,
    },
    /// The daemon is to end.
    Ends(Order),
}

/// The daemon that stands by.
pub struct Daemon<'a> {
    /// Its state directory.
    pub state: &'a Path,
    /// Its name among the servers.
    pub name: &'a str,
    /// What it takes devices with.
    pub key: u64,
    /// The options that servers compare.
    pub options: &'a Options,
    /// Who the marks on the devices say that it is.
    pub server: &'a Server,
    /// Who it is to iSCSI targets.
    pub initiator: Initiator,
    /// Its command line.
    pub args: &'a api::serve::ServeArgs,
    /// The reactors of the connections that it forwards.
    pub reactors: reactor::Reactors,
    /// Opens devices.
    pub opener: &'a Arc<Opener>,
    /// Its links to other computers.
    pub links: &'a Arc<Links>,
    /// The reactor that reads the devices.
    pub control: &'a Handle,
    /// Its tokens, webhooks and CHAP accounts.
    pub credentials: &'a Arc<credentials::Credentials>,
    /// Its copy of the settings for HTTPS, and the key of the pool's CA.
    pub https: &'a Arc<crate::https::PoolHttps>,
    /// Its event log.
    pub log: &'a EventLog,
}

/// A standby.
pub struct Standby {
    state: PathBuf,
    links: Arc<Links>,
    name: String,
    options: Options,
    key: u64,
    server: Server,
    initiator: Initiator,
    portals: forward::Portals,
    devices: PoolOpener,
    alerts: Arc<Alerts>,
    credentials: Arc<credentials::Credentials>,
    /// When the alerts heard last how this server is.
    told: Instant,
    started: Instant,
    members: Vec<OpenDevice>,
    away: BTreeMap<PathBuf, Away>,
    /// The devices whose new paths an operator has named.
    offers: mpsc::Receiver<Offer>,
    /// Since when a takeover waits for a device of its plan.
    awaits_devices_since: Option<Instant>,
    watch: Watch,
    remembered: remembered::Remembered,
    notice: Option<Notice>,
    /// Of which opening and number the notice is.
    notice_of: (u64, u64),
    /// The newest mark of the latest look that found one.
    last_mark: Option<Mark>,
    /// It has seen the heartbeat of the server that wrote the notice.
    is_notice_current: bool,
    conversation: Conversation,
    /// What keeps the others from the devices when it is this server's turn, since when that is so.
    fences: Fences,
    turn_since: Option<Instant>,
    trials: Trials,
    reach: crate::addresses::Reach,
    log: EventLog,
    events: EventCopier,
    ca_key: KeyCopier,
    /// Why the last takeover failed.
    failed: Option<String>,
    /// The log says why no server is active.
    has_explained: bool,
    view: Arc<Mutex<View>>,
}

impl Standby {
    /// For the pool `pool`, which lives on `devices`.
    pub fn new(daemon: Daemon<'_>, devices: &[Entry], pool: Uuid) -> Self {
        // What is wrong with the pool is told by the server that serves it from now on.
        daemon.credentials.alerts.forget();
        let away = |entry: &Entry| (entry.path.clone(), Away::new(entry.clone()));
        let (offering, offers) = mpsc::channel();
        Self {
            view: Arc::new(Mutex::new(View {
                name: daemon.name.to_owned(),
                since: Timestamp::now(),
                unserved_since: Some((Instant::now(), Timestamp::now())),
                ..View::default()
            })),
            name: daemon.name.to_owned(),
            state: daemon.state.to_owned(),
            links: Arc::clone(daemon.links),
            options: daemon.options.clone(),
            key: daemon.key,
            watch: Watch::new(daemon.server.clone(), daemon.key),
            remembered: remembered::Remembered::new(daemon.state),
            server: daemon.server.clone(),
            initiator: daemon.initiator,
            portals: forward::Portals::new(
                daemon.name,
                daemon.args,
                daemon.control,
                daemon.reactors,
            ),
            devices: PoolOpener {
                opener: Arc::clone(daemon.opener),
                control: daemon.control.clone(),
                pool,
                offers: offering,
            },
            offers,
            awaits_devices_since: None,
            alerts: Arc::clone(&daemon.credentials.alerts),
            credentials: Arc::clone(daemon.credentials),
            // Soon after its start a server has not looked at everything yet.
            told: Instant::now(),
            started: Instant::now(),
            members: Vec::new(),
            away: devices.iter().map(away).collect(),
            notice: None,
            notice_of: (0, 0),
            last_mark: None,
            is_notice_current: false,
            conversation: Conversation::default(),
            fences: Fences::default(),
            turn_since: None,
            trials: Trials::default(),
            reach: Default::default(),
            log: daemon.log.clone(),
            events: EventCopier::new(Copies::new(daemon.log, daemon.name, daemon.key)),
            ca_key: KeyCopier::new(daemon.https, daemon.key),
            failed: None,
            has_explained: false,
        }
    }

    /// What others may know.
    pub fn view(&self) -> Arc<Mutex<View>> {
        Arc::clone(&self.view)
    }

    /// Opens devices of its pool.
    pub fn devices(&self) -> PoolOpener {
        self.devices.clone()
    }

    /// Stands by until it is this server's turn, or an order comes.
    pub fn wait(mut self, signals: &mut Inbox) -> Result<Turn, Failure> {
        let mut is_takeover = false;
        loop {
            let began = Instant::now();
            self.open_devices();
            self.look()?;
            is_takeover |= self.sees_heartbeat();
            self.count_voters()?;
            self.follow_votes();
            if self.is_removed() {
                self.ca_key.https.forget();
            }
            if let Some(notice) = &self.notice {
                let route = Route::to(notice, &self.links);
                self.credentials.see(
                    notice.credentials.clone(),
                    Arc::new(move |offer| copy_credentials::ask(&route, offer)),
                );
                if self.is_served(STILL) {
                    self.events.follow(notice, &self.links);
                    self.ca_key.follow(notice, &self.links);
                }
            }
            self.try_fences();
            self.follow_portals();
            self.speak()?;
            self.show();
            let turn = self.watch.takes_over(reactor::now());
            let turn = turn.filter(|_| !self.is_removed());
            if turn.is_none() {
                self.turn_since = None;
            }
            if let Some(takeover) = turn
                && let Some(alone) = self.is_safe(&takeover)
                && let Some(sources) = self.sources()
            {
                let before = self.before();
                self.portals.hold();
                match self.take_over(sources, takeover.still, alone)? {
                    Some(pool) => {
                        let moving = self.notice.take().filter(|it| !it.addresses.is_empty());
                        let connections = moving.map(|notice| notice.connections);
                        crate::addresses::reset_old_connections(connections.unwrap_or_default());
                        return Ok(Turn::Serves {
                            pool,
                            before,
                            is_takeover,
                            portals: self.portals.into_listeners(),
                        });
                    }
                    None => continue,
                }
            }
            self.remember_counters()?;
            let rest = LOOK_EVERY.saturating_sub(began.elapsed());
            match signals.next_within(rest) {
                None => {}
                // It has no files to read again.
                Some(Order::Reload) => {}
                Some(order) => return Ok(Turn::Ends(order)),
            }
        }
    }

    /// Reads the marks of all devices at once.
    fn look(&mut self) -> Result<(), Failure> {
        let disks: Vec<_> = self
            .members
            .iter()
            .map(|member| Arc::clone(&member.disk))
            .collect();
        let (known, pool) = (self.notice_of, self.devices.pool);
        let (seen, notice) = on_reactor(&self.devices.control, move || async move {
            let looks = disks.iter().map(|disk| {
                boxed(async move {
                    let begun = reactor::now();
                    // One question at a time: what a device was asked before it has not answered yet.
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
        for (member, (begun, ended, reading)) in self.members.iter_mut().zip(seen) {
            member.note(&reading);
            member.check_label(&self.devices.control);
            match reading {
                Reading::Mark(mark) => self.watch.note(member.uuid, begun, ended, mark),
                Reading::Late => self.watch.late(member.uuid),
                Reading::Failed(_) | Reading::Disconnected(_) => self.watch.silent(member.uuid),
            }
        }
        self.watch.end_look(reactor::now());
        if let Some(mark) = self.watch.last() {
            self.last_mark = Some(mark.clone());
        }
        if let Some(notice) = notice
            && let Some(text) = Notice::decode(&notice.text)
        {
            self.notice_of = (notice.opening, notice.number);
            self.follow(&text);
            let is_as_before =
                |old: &Notice| old.portals == text.portals && old.secret == text.secret;
            if !self.notice.as_ref().is_some_and(is_as_before) {
                self.conversation.start_over();
            }
            self.notice = Some(text);
        }
        let is_named = |mark: &Mark| (mark.opening, mark.notice) == self.notice_of;
        self.is_notice_current = self.last_mark.as_ref().is_some_and(is_named)
            && (self.is_notice_current || self.sees_heartbeat());
        let listed = self
            .notice
            .as_ref()
            .map_or(0, |notice| notice.devices.len());
        // This computer's own list may have devices that have left the pool, or newer ones than an old notice has.
        self.watch.has_devices(match self.is_notice_current {
            true => listed,
            false => listed.max(self.members.len() + self.away.len()),
        });
        Ok(())
    }

    /// In a pool of local disks only the voters count for a takeover. The configuration says which devices they are.
    fn count_voters(&mut self) -> Result<(), Failure> {
        if !self.links.is_in_pool() {
            return Ok(());
        }
        let mut voters = BTreeSet::new();
        if self.watch.is_any_free(reactor::now()) {
            let answering = self.members.iter().filter(|member| member.is_answering);
            let disks = answering.map(|member| (member.label.clone(), Arc::clone(&member.disk)));
            let (pool, disks) = (self.devices.pool, disks.collect());
            voters = on_reactor(&self.devices.control, move || {
                standby::voters(pool, disks, reactor::clock())
            })?;
        }
        self.watch.has_voters(voters);
        Ok(())
    }

    /// Whether an operator has removed this server from the pool.
    fn is_removed(&self) -> bool {
        let notice = self.notice.as_ref();
        notice.is_some_and(|notice| notice.removed.contains(&self.key))
            || self.links.is_in_pool() && self.links.me().is_none()
    }

    /// Whether it has seen the mark of an active server change lately.
    fn sees_heartbeat(&self) -> bool {
        self.last_mark.as_ref().is_some_and(|mark| mark.serving)
            && self.members.iter().any(OpenDevice::has_heartbeat)
    }

    /// Whether some server answers initiators, by its own word or else by its heartbeat.
    fn has_server(&self) -> bool {
        let conversation = &self.conversation;
        let has_left = self.last_mark.as_ref().is_some_and(|mark| !mark.serving);
        let is_blind = self
            .members
            .iter()
            .all(|member| self.left_out(member).is_some());
        match &conversation.servers {
            _ if has_left => false,
            Some((servers, at)) if at.elapsed() < STILL => {
                servers.iter().any(|server| server.serving)
            }
            _ if is_blind && conversation.answered.is_some_and(|at| at.elapsed() < VALID) => true,
            _ => self.sees_heartbeat(),
        }
    }

    /// Whether somebody serves: the newest mark has changed within `limit`.
    fn is_served(&self, limit: Duration) -> bool {
        let serves = self.watch.last().is_some_and(|mark| mark.serving);
        let still = self.watch.still_for(reactor::now());
        serves && still.is_some_and(|still| still < limit)
    }

    /// Whoever would have to be switched off before this server takes over: whether that can be done is known before.
    fn try_fences(&mut self) {
        if self.notice.is_some() && self.is_served(STILL) {
            let (others, reserved) = self.others();
            self.trials.follow(&others, reserved);
        }
    }

    fn show(&mut self) {
        let is_served = self.is_served(STILL);
        if self.is_served(LEASE) {
            // What went wrong then is over.
            self.failed = None;
            self.awaits_devices_since = None;
            self.fences.forget();
        }
        let (others, _) = self.others();
        let conversation = &self.conversation;
        let mut problems: Vec<String> = self.failed.iter().cloned().collect();
        problems.extend(conversation.problems.iter().cloned());
        problems.extend(conversation.unheard.iter().cloned());
        let last = self.last_mark.as_ref().filter(|mark| mark.serving);
        let mut view = self.view.lock();
        view.serving = last.map(|mark| match &self.notice {
            Some(notice) if self.notice_of.0 == mark.opening => notice.server.clone(),
            _ => mark.server.machine.clone(),
        });
        view.servers.clone_from(&conversation.servers);
        view.problems = problems;
        view.others = others.into_iter().map(|server| server.name).collect();
        view.is_served = is_served;
        view.is_removed = self.is_removed();
        view.unserved_since = match self.has_server() {
            true => None,
            false => view
                .unserved_since
                .or(Some((Instant::now(), Timestamp::now()))),
        };
        let is_overdue = view
            .unserved_since
            .is_some_and(|(at, _)| at.elapsed() >= 2 * STILL);
        if is_overdue && !self.has_explained {
            let problems = view.problems.join("; ");
            tracing::warn!(
                problems,
                "no server is active; a takeover needs a majority of the devices to answer promptly for 3 s"
            );
        }
        self.has_explained = is_overdue;
        if is_served {
            view.dead.clear();
        }
        view.talk.clone_from(&conversation.talk);
        if self.told.elapsed() >= TELL_EVERY {
            let health = view.check_health(Timestamp::now());
            drop(view);
            self.told = Instant::now();
            self.alerts.follow(&monitoring::health::with_alerts(
                health,
                &self.credentials.facts(),
            ));
        }
    }
}

/// Where orders are given from inside.
pub type Orders = mpsc::Sender<Order>;
