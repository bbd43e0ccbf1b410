//! What a standby sees of the active server, and when it takes over.
//!
//! [`Watch`] is a pure state machine. Its input is the marks on the devices with their times, and it decides when to take the
//! pool over. It only avoids disturbing a working server. A takeover is safe because it first takes the devices (see `takeover`
//! in [servers](crate::pool::servers)).
//!
//! | a device shows | it is free |
//! | --- | --- |
//! | no mark | at once |
//! | a mark of this very daemon | at once: that process was killed, and this is the next one |
//! | a clean stop | at once, or after a while if another server was named as the successor |
//! | an active server | when prompt reads have shown the same mark for [`STILL`] |
//!
//! A controller failover in an array stalls the disks of all servers, although none has died. So the time around a slow
//! read does not count. The same wait is rehearsed while the active server lives, and [`Watch::unfit`] gives the result.

mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use block::{BlockDevice, Clock, IO_ALIGNMENT_BYTES, aligned_buffer};
use page_store::Replica;
use page_store::verdict::majority;
use pool_config::ConfigStore;
use pool_device::device::Device;
use pool_device::label::{Label, LabelError};
use pool_device::lease::{LEASE, LEASE_IS_OVER};
use pool_device::mark::{MARK_OFFSET_BYTES, Server, ServingMark};
use pool_device::notice::{NOTICE_BYTES, NOTICE_OFFSET_BYTES, Notice};
use uuid::Uuid;

use wait::{Rehearsal, Turns, Wait};

pub use wait::Unfit;

/// How long the mark of the active server must stay unchanged. It is longer than its lease by any clock.
pub const STILL: Duration = LEASE.saturating_add(Duration::from_secs(1));
/// A slower read proves nothing: when reads are delayed, so are the heartbeats of the active server.
pub const PROMPT: Duration = Duration::from_millis(500);
/// How long the other servers wait for the one that was named as the successor.
const HEIR_FIRST: Duration = Duration::from_secs(5);

/// The decision that this server takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Takeover {
    /// The marks that have been unchanged for longer than a lease.
    pub still: Vec<ServingMark>,
    /// No other server can be writing. This daemon served last, or the last server cleanly handed the pool to it while it was
    /// running, or all others [are off](Watch::others_are_off). Otherwise only reservations keep the previous server off the
    /// devices.
    pub alone: bool,
}

/// What is known of a device.
#[derive(Clone, Debug)]
struct Seen {
    mark: Option<ServingMark>,
    /// When the first read that showed this mark ended.
    since: Duration,
    /// The wait for the next mark.
    wait: Wait,
}

/// Decides when to take over.
#[derive(Clone, Debug)]
pub struct Watch {
    me: Server,
    key: u64,
    /// How many devices the pool has, those that cannot be seen included.
    devices: usize,
    /// In a pool of local disks: the voting devices.
    voters: Option<BTreeSet<Uuid>>,
    /// The devices whose latest read was prompt.
    seen: BTreeMap<Uuid, Seen>,
    /// Those whose latest read was late.
    paused: BTreeMap<Uuid, Seen>,
    rehearsals: BTreeMap<Uuid, Rehearsal>,
    turns: Turns,
    /// The first mark that each device showed.
    first: BTreeMap<Uuid, Option<ServingMark>>,
    /// An extra wait after a failed takeover, so that two servers do not block each other forever.
    delay: Duration,
    /// Nothing is taken over before this.
    not_before: Duration,
    /// All other servers were switched off, and none has served since.
    others_are_off: bool,
}

impl Watch {
    /// Creates the watch of server `me`, which takes devices with `key`.
    pub fn new(me: Server, key: u64) -> Watch {
        Watch {
            me,
            key,
            devices: 0,
            voters: None,
            seen: BTreeMap::new(),
            paused: BTreeMap::new(),
            rehearsals: BTreeMap::new(),
            turns: Turns::default(),
            first: BTreeMap::new(),
            delay: Duration::ZERO,
            not_before: Duration::ZERO,
            others_are_off: false,
        }
    }

    /// Notes that all other servers of the pool were switched off after their marks stopped changing.
    pub fn others_are_off(&mut self) {
        self.others_are_off = true;
    }

    /// Sets the known number of devices in the pool.
    pub fn has_devices(&mut self, devices: usize) {
        self.devices = devices;
    }

    /// Sets the voting devices of a pool of local disks. See [`voters`].
    pub fn has_voters(&mut self, voters: BTreeSet<Uuid>) {
        self.voters = Some(voters);
    }

    /// The voting devices, as set by [`Watch::has_voters`].
    pub fn voters(&self) -> BTreeSet<Uuid> {
        self.voters.clone().unwrap_or_default()
    }

    /// Whether any device looks as if no server served it.
    pub fn is_any_free(&self, now: Duration) -> bool {
        self.seen.values().any(|seen| self.is_free(seen, now))
    }

    /// Notes that a takeover has failed at `now`. No other is tried for `pause`, and this server then waits longer than the
    /// others.
    pub fn failed(&mut self, now: Duration, pause: Duration) {
        self.not_before = now + pause;
        self.delay = pause.min(STILL);
    }

    /// Notes the mark of a device, from a read between `begun` and `ended`.
    pub fn note(
        &mut self,
        device: Uuid,
        begun: Duration,
        ended: Duration,
        mark: Option<ServingMark>,
    ) {
        self.first.entry(device).or_insert_with(|| mark.clone());
        if ended.saturating_sub(begun) > PROMPT {
            return self.late(device);
        }
        let rehearsal = self.rehearsals.entry(device);
        rehearsal
            .or_insert_with(|| Rehearsal::new(ended))
            .note(ended);
        let newest = self.last().map(|last| (last.opening, last.counter));
        let is_newer = |mark: &ServingMark| {
            newest < Some((mark.opening, mark.counter)) && mark.server != self.me
        };
        if mark.as_ref().is_some_and(is_newer) {
            self.others_are_off = false;
        }
        self.seen.extend(self.paused.remove_entry(&device));
        match self.seen.get_mut(&device) {
            Some(seen) if seen.mark == mark => seen.wait.note(ended),
            _ => {
                let seen = Seen {
                    mark,
                    since: ended,
                    wait: Wait::new(ended),
                };
                self.seen.insert(device, seen);
            }
        }
    }

    /// Notes that a device has not answered within [`PROMPT`]. Its wait pauses.
    pub fn late(&mut self, device: Uuid) {
        if let Some(mut seen) = self.seen.remove(&device) {
            seen.wait.is_paused = true;
            self.paused.insert(device, seen);
        }
        self.rehearsals.entry(device).and_modify(Rehearsal::pause);
    }

    /// Notes that a device has failed or was closed. Its wait begins again.
    pub fn silent(&mut self, device: Uuid) {
        self.seen.remove(&device);
        self.paused.remove(&device);
        self.rehearsals.entry(device).and_modify(Rehearsal::abort);
    }

    /// Notes that each device has been read once more.
    pub fn end_look(&mut self, now: Duration) {
        let paused = self.paused.iter().map(|(device, it)| (*device, it.wait));
        self.turns.note(now, paused);
    }

    /// Why a device would not become free if the active server died at `now`.
    pub fn unfit(&self, device: Uuid, now: Duration) -> Option<Unfit> {
        self.rehearsals
            .get(&device)
            .map_or(Some(Unfit::Silent), |it| it.unfit(now))
            .or(self.turns.unfit(device, now))
    }

    /// Whether this server should take over at `now`.
    pub fn takes_over(&self, now: Duration) -> Option<Takeover> {
        if now < self.not_before {
            return None;
        }
        let counts = |device| {
            self.voters
                .as_ref()
                .is_none_or(|voters| voters.contains(device))
        };
        let free = self
            .seen
            .iter()
            .filter(|(device, seen)| counts(*device) && self.is_free(seen, now));
        let needed = majority(
            self.voters
                .as_ref()
                .map_or(self.devices.max(self.seen.len()), BTreeSet::len),
        );
        if free.count() < needed {
            return None;
        }
        // This includes a device that was first seen a moment later than the others, and is not free yet.
        let is_over = |seen: &&Seen| now.saturating_sub(seen.since) >= LEASE_IS_OVER;
        let over = self.seen.values().filter(is_over);
        let own = self.seen.iter().filter(|seen| self.is_own(*seen));
        Some(Takeover {
            still: over.filter_map(|seen| seen.mark.clone()).collect(),
            alone: self.others_are_off || own.count() >= needed,
        })
    }

    /// Whether only this server may have written since the mark: see [`Takeover::alone`]. A handover from before this daemon
    /// started does not count. Another server may have switched this one off instead of waiting for it, and may be about to
    /// write.
    fn is_own(&self, (device, seen): (&Uuid, &Seen)) -> bool {
        seen.mark.as_ref().is_some_and(|mark| {
            let is_mine = self.me.succeeds(&mark.server);
            // The mark was written after this daemon started.
            let is_new = || self.first.get(device) != Some(&seen.mark);
            match mark.serving {
                true => is_mine,
                false => mark.heir == self.key && (is_mine || is_new()),
            }
        })
    }

    fn is_free(&self, seen: &Seen, now: Duration) -> bool {
        let Some(mark) = &seen.mark else {
            return true;
        };
        match mark.serving {
            true if self.me.succeeds(&mark.server) => true,
            true => seen.wait.is_over(now, self.delay),
            false if mark.heir == 0 || mark.heir == self.key => true,
            false => seen.wait.length(now) >= HEIR_FIRST + self.delay,
        }
    }

    /// The newest mark of all devices, which names the current or last active server.
    pub fn last(&self) -> Option<&ServingMark> {
        let marks = self.seen.values().filter_map(|seen| seen.mark.as_ref());
        marks.max_by_key(|mark| (mark.opening, mark.counter))
    }

    /// For how long the newest mark has been unchanged.
    pub fn still_for(&self, now: Duration) -> Option<Duration> {
        let last = self.last()?;
        let seen = self.seen.values();
        let mut seen = seen.filter(|seen| seen.mark.as_ref() == Some(last));
        seen.next().map(|seen| now.saturating_sub(seen.since))
    }
}

/// Reads the label of a device that is not in use here yet.
///
/// # Errors
/// [`LabelError`].
pub async fn identify<D: BlockDevice>(
    path: String,
    disk: Arc<D>,
    clock: Clock,
) -> Result<Label, LabelError> {
    pool_device::device::read_label(&Device::new(Uuid::nil(), path.clone(), path, disk, clock))
        .await
}

/// The devices that vote in the newest configuration on `disks`; none if they have no configuration. Nothing is written.
pub async fn voters<D: BlockDevice>(
    pool: Uuid,
    disks: Vec<(Label, Arc<D>)>,
    clock: Clock,
) -> BTreeSet<Uuid> {
    let replicas = disks.into_iter().map(|(label, disk)| Replica {
        uuid: label.device,
        offset_bytes: label.areas.config_offset_bytes,
        length_bytes: label.areas.config_length_bytes,
        device: Arc::new(Device::new(
            label.device,
            label.name,
            String::new(),
            disk,
            clock.clone(),
        )),
    });
    let copies = ConfigStore::inspect(pool, &replicas.collect::<Vec<_>>()).await;
    let newest = copies
        .ok()
        .and_then(|copies| copies.versions.into_iter().next());
    newest
        .into_iter()
        .flat_map(|version| version.members)
        .collect()
}

/// The mark on a device; `None` when there is none.
///
/// # Errors
/// The device's error.
pub async fn mark<D: BlockDevice>(disk: &D) -> io::Result<Option<ServingMark>> {
    let buf = aligned_buffer(IO_ALIGNMENT_BYTES);
    let (read, buf) = disk.read_fresh(MARK_OFFSET_BYTES, buf).await;
    read.map(|()| ServingMark::decode(&buf))
}

/// The notice on a device; `None` when it is absent or damaged.
///
/// # Errors
/// The device's error.
pub async fn notice<D: BlockDevice>(disk: &D) -> io::Result<Option<Notice>> {
    let buf = aligned_buffer(NOTICE_BYTES);
    let (read, buf) = disk.read_fresh(NOTICE_OFFSET_BYTES, buf).await;
    read.map(|()| Notice::decode(&buf))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: u128 = 1;
    const OTHER: u128 = 2;

    fn server(boot: u128) -> Server {
        Server {
            computer: format!("stor{boot}"),
            boot: Uuid::from_u128(boot),
            daemon: Uuid::nil(),
        }
    }

    fn mark(of: u128, counter: u64, serving: bool, heir: u64) -> Option<ServingMark> {
        Some(ServingMark {
            server: server(of),
            pool: Uuid::nil(),
            opening: 1,
            counter,
            serving,
            key: of as u64,
            heir,
            notice: 0,
        })
    }

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Reads `mark` from three devices every 250 ms, between `from` and `to`. Returns the time of the takeover.
    fn taken_at(
        watch: &mut Watch,
        from: u64,
        to: u64,
        mut mark: impl FnMut(u64, u128) -> Option<ServingMark>,
    ) -> Option<u64> {
        (from..to).step_by(250).find(|now| {
            for device in 1..=3 {
                let device = Uuid::from_u128(device);
                watch.note(device, at(now - 2), at(*now), mark(*now, device.as_u128()));
            }
            watch.takes_over(at(*now)).is_some()
        })
    }

    fn watch() -> Watch {
        let mut watch = Watch::new(server(ME), ME as u64);
        watch.has_devices(3);
        watch
    }

    #[test]
    fn a_live_server_is_left_alone_and_a_dead_one_is_taken_over() {
        let mut watch = watch();
        let alive = |now: u64, _| mark(OTHER, now / 500, true, 0);
        assert_eq!(taken_at(&mut watch, 250, 60_000, alive), None);
        let dead = |_, _| mark(OTHER, 119, true, 0);
        let taken = taken_at(&mut watch, 60_000, 70_000, dead).unwrap();
        assert!((62_500..=63_250).contains(&taken), "{taken}");
        let takeover = watch.takes_over(at(taken)).unwrap();
        assert!(takeover.still.len() == 3 && !takeover.alone);
    }

    #[test]
    fn the_successor_takes_over_at_once_after_a_clean_stop() {
        let left_to = |heir| move |_, _| mark(OTHER, 7, false, heir);
        assert_eq!(taken_at(&mut watch(), 250, 9000, left_to(0)), Some(250));
        let me = ME as u64;
        assert_eq!(taken_at(&mut watch(), 250, 9000, left_to(me)), Some(250));
        assert_eq!(taken_at(&mut watch(), 250, 9000, left_to(9)), Some(5250));
        let left_by_me = |_, _| mark(ME, 7, false, 9);
        assert_eq!(taken_at(&mut watch(), 250, 9000, left_by_me), Some(5250));
        let own = |_, _| mark(ME, 7, true, 0);
        assert_eq!(taken_at(&mut watch(), 250, 9000, own), Some(250));
        assert_eq!(taken_at(&mut watch(), 250, 9000, |_, _| None), Some(250));
    }

    /// Other servers may be writing, unless this one served last or the pool was cleanly handed to it.
    #[test]
    fn a_server_knows_when_no_other_can_be_writing() {
        let alone_after = |serving: Option<ServingMark>, mark: Option<ServingMark>| {
            let mut watch = watch();
            taken_at(&mut watch, 250, 500, |_, _| serving.clone());
            let now = taken_at(&mut watch, 500, 9000, |_, _| mark.clone()).unwrap();
            watch.takes_over(at(now)).unwrap().alone
        };
        let alone = |mark: Option<ServingMark>| alone_after(mark.clone(), mark);
        let left_to_me = |by| mark(by, 7, false, ME as u64);
        assert!(alone(mark(ME, 7, true, 0)) && alone(left_to_me(ME)));
        assert!(alone_after(mark(OTHER, 6, true, 0), left_to_me(OTHER)));
        // A third server may have switched this one off since, and may be about to serve.
        assert!(!alone(left_to_me(OTHER)));
        assert!(!alone(mark(OTHER, 7, true, 0)) && !alone(mark(OTHER, 7, false, 0)));
        assert!(!alone(mark(OTHER, 7, false, 9)) && !alone(mark(ME, 7, false, 9)) && !alone(None));
        // Only a minority of the devices shows the handover to this server.
        let mut watch = watch();
        let torn = |_, device| mark(OTHER, 7, false, if device == 1 { ME as u64 } else { 0 });
        let now = taken_at(&mut watch, 250, 9000, torn).unwrap();
        assert!(!watch.takes_over(at(now)).unwrap().alone);
        // They are switched off; then one of them serves again, and dies.
        watch.others_are_off();
        assert!(watch.takes_over(at(now)).unwrap().alone);
        let again = |_, _| mark(OTHER, 8, true, 0);
        let now = taken_at(&mut watch, now + 250, now + 9000, again).unwrap();
        assert!(!watch.takes_over(at(now)).unwrap().alone);
    }

    /// A majority decides. One device that only the other server has lost, or only it still reaches, does not.
    #[test]
    fn a_majority_of_the_devices_has_to_stand_still() {
        let one_lives = |now: u64, device| match device {
            3 => mark(OTHER, now, true, 0),
            _ => mark(OTHER, 0, true, 0),
        };
        assert!(taken_at(&mut watch(), 250, 9000, one_lives).is_some());
        let two_live = |now: u64, device| match device {
            3 => mark(OTHER, 0, true, 0),
            _ => mark(OTHER, now, true, 0),
        };
        assert_eq!(taken_at(&mut watch(), 250, 9000, two_live), None);
        // Three of five devices are enough, and two are not.
        let mut watch = watch();
        watch.has_devices(5);
        let dead = |_, _| mark(OTHER, 0, true, 0);
        assert!(taken_at(&mut watch, 250, 9000, dead).is_some());
        watch.silent(Uuid::from_u128(1));
        assert_eq!(watch.takes_over(at(9000)), None);
    }

    #[test]
    fn disks_that_stall_for_all_servers_cause_no_takeover() {
        let mut watch = watch();
        for round in 0..10 {
            for device in 1..=3 {
                // Each read takes a second, and shows the same mark.
                let begun = at(round * 1000 + 1);
                let ended = at(round * 1000 + 900);
                watch.note(
                    Uuid::from_u128(device),
                    begun,
                    ended,
                    mark(OTHER, 5, true, 0),
                );
            }
            assert_eq!(watch.takes_over(at(round * 1000 + 900)), None);
        }
    }

    /// The active server dies after a minute. The only device stalls for `stall_ms` in every `period_ms`, and with `fails` it
    /// returns errors meanwhile. Returns whether any forecast of the last 30 s counted the device, and the wait for the takeover.
    fn with_stalls(stall_ms: u64, period_ms: u64, fails: bool) -> (bool, Option<u64>) {
        const DEATH: u64 = 60_000;
        let (mut watch, device) = (Watch::new(server(ME), ME as u64), Uuid::nil());
        let mut was_promised = false;
        for now in (0..2 * DEATH).step_by(250) {
            match now % period_ms < stall_ms {
                true if fails => watch.silent(device),
                true => watch.late(device),
                false => watch.note(
                    device,
                    at(now),
                    at(now),
                    mark(OTHER, now.min(DEATH) / 500, true, 0),
                ),
            }
            was_promised |=
                (DEATH / 2..DEATH).contains(&now) && watch.unfit(device, at(now)).is_none();
            if watch.takes_over(at(now)).is_some() {
                assert!(at(now) >= at(DEATH) + STILL, "a takeover at {now}");
                return (was_promised, Some(now - DEATH));
            }
        }
        (was_promised, None)
    }

    #[test]
    fn a_device_that_stalls_allows_the_takeover_or_is_not_counted_on() {
        assert!(matches!(
            with_stalls(800, 2500, false),
            (true, Some(..=7000))
        ));
        assert_eq!(with_stalls(3000, 5000, false), (false, None));
        assert_eq!(with_stalls(250, 2500, true), (false, None));
        for period_ms in (500..=5000).step_by(500) {
            for stall_ms in (0..=period_ms).step_by(250) {
                for fails in [false, true] {
                    let (was_promised, taken) = with_stalls(stall_ms, period_ms, fails);
                    assert!(
                        !was_promised || taken.is_some(),
                        "{stall_ms} of {period_ms}, {fails}"
                    );
                }
            }
        }
    }

    #[test]
    fn devices_that_stall_in_turn_are_counted_on_only_if_a_takeover_follows() {
        let devices = [0, 1].map(Uuid::from_u128);
        for (stall_ms, is_expected) in [(750, true), (1000, false)] {
            let (mut watch, mut is_taken) = (watch(), false);
            for now in (0..60_000).step_by(250) {
                for (device, shift) in devices.into_iter().zip([0, 1000]) {
                    match (now + shift) % 2000 < stall_ms {
                        true => watch.late(device),
                        false => watch.note(device, at(now), at(now), mark(OTHER, 0, true, 0)),
                    }
                }
                watch.end_look(at(now));
                is_taken |= watch.takes_over(at(now)).is_some();
                let counts = devices.map(|it| watch.unfit(it, at(now)).is_none());
                assert!(now < 20_000 || counts == [is_expected; 2], "at {now}");
            }
            assert_eq!(is_taken, is_expected);
        }
    }

    #[test]
    fn the_time_of_a_stall_does_not_count_and_a_long_stall_restarts_the_wait() {
        let dead = |_, _| mark(OTHER, 0, true, 0);
        for (resumed, taken) in [(4000, 5000), (6000, 9000)] {
            let mut watch = watch();
            assert_eq!(taken_at(&mut watch, 250, 2500, dead), None);
            (1..=3).for_each(|device| watch.late(Uuid::from_u128(device)));
            assert_eq!(watch.takes_over(at(resumed)), None);
            assert_eq!(taken_at(&mut watch, resumed, 20_000, dead), Some(taken));
        }
    }

    #[test]
    fn after_a_failed_takeover_other_servers_get_a_turn() {
        let mut watch = watch();
        let dead = |_, _| mark(OTHER, 0, true, 0);
        let first = taken_at(&mut watch, 250, 9000, dead).unwrap();
        watch.failed(at(first), at(2000));
        let again = taken_at(&mut watch, first + 250, 20_000, dead).unwrap();
        assert!(again >= first + 2000, "{first} {again}");
    }
}
