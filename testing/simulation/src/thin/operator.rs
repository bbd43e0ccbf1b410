//! Operators: they create, snapshot, clone, roll back, grow, convert, migrate and delete volumes.

use std::rc::Rc;

use volume_manager::config::Reader;
use volume_manager::pool::jobs::{self, JobControl, Migrate, WhichPlex};
use volume_manager::pool::{
    Convert, KeepSnapshot, NewClone, NewSnapshot, block_checksums, moves, snapshots,
};
use volume_manager::{BlockSize, CreateVolume, PoolError, PoolErrorKind, Writes};

use super::check;
use super::life::{Life, name_of};
use super::plan::Hardship;
use super::shadow::Shadow;
use crate::volumes::register::Value;
use crate::volumes::violation::violation;

const MOST_SNAPSHOTS: usize = 3;
const ALL_CHUNKS: std::ops::Range<u64> = 0..u64::MAX;

/// An operator who has a volume to itself. Its guests continue.
pub struct Operator<'a> {
    life: &'a Life,
    pub number: u32,
    name: String,
}

impl Drop for Operator<'_> {
    fn drop(&mut self) {
        self.life.taken.borrow_mut().remove(&self.number);
    }
}

/// Gives one command after the other.
pub async fn run(life: Rc<Life>) {
    let life = &*life;
    while life
        .next_turn(if life.has_trouble() {
            1_000_000
        } else {
            5_000 + 5 * life.plan.pause_us
        })
        .await
    {
        life.reopen_devices().await;
        let count = life.numbers().len();
        let has_room = count < life.plan.volumes;
        if count == 0 || has_room && life.rarely(8) {
            create(life, is_next_thin(life, 6)).await;
            continue;
        }
        let Some(operator) = Operator::of_any_volume(life) else {
            continue;
        };
        let snapshots = life
            .shadow(operator.number)
            .map_or(0, |shadow| shadow.snapshots.len());
        if life.plan.has_checksums && !life.has_trouble() && life.rarely(4) {
            operator.tend_checksums().await;
            continue;
        }
        match life.chance(0..20) {
            0..=5 if snapshots < MOST_SNAPSHOTS => operator.take_snapshot().await,
            0..=7 => operator.delete_any_snapshot().await,
            8..=11 if has_room => drop(operator.create_clone().await),
            8..=9 => operator.delete().await,
            10..=13 => operator.roll_back().await,
            14 if count > 1 => operator.delete().await,
            14..=15 => operator.grow().await,
            // A second failure is another subject.
            _ if life.has_trouble() => {}
            _ => operator.start_job().await,
        }
    }
}

/// One of so many new volumes is thick. In a history about checksums, most are.
pub fn is_next_thin(life: &Life, thick_one_in: u64) -> bool {
    match life.plan.is_about_checksums() {
        true => life.rarely(3),
        false => !life.rarely(thick_one_in),
    }
}

fn request(life: &Life, number: u32, sectors: u64, thin: bool) -> CreateVolume {
    CreateVolume {
        name: name_of(number),
        size_bytes: life.bytes_at(sectors),
        mirrors: copies(life),
        writes: if life.rarely(3) {
            Writes::Durable
        } else {
            Writes::Cached
        },
        thin,
        checksums: Some(life.plan.has_checksums && !life.rarely(8)),
        block_size: if life.plan.block_sectors == 8 {
            BlockSize::B4096
        } else {
            BlockSize::B512
        },
        ..CreateVolume::default()
    }
}

fn copies(life: &Life) -> usize {
    match life.plan.hardship {
        Hardship::FailingDisks => 2,
        Hardship::None if life.plan.is_about_checksums() => life
            .plan
            .disks
            .min([1, 2, 2, 3][life.chance(0..4) as usize]),
        Hardship::None if life.plan.disks > 1 && life.rarely(3) => 2,
        Hardship::FullPool if life.plan.disks == 3 => 2,
        _ => 1,
    }
}

/// Creates an empty volume. Its last chunk may be a partial one.
pub async fn create(life: &Life, thin: bool) {
    let sectors = life.plan.chunk_sectors * life.chance(10..28) + 8 * life.chance(0..2);
    let new = Operator::of_new_volume(life, &vec![0; sectors as usize]);
    let create = life
        .pool
        .volume_create(request(life, new.number, sectors, thin));
    new.command(if thin { "create thin" } else { "create thick" }, create)
        .await;
}

impl<'a> Operator<'a> {
    pub fn of(life: &'a Life, number: u32) -> Option<Self> {
        let is_free = life.taken.borrow_mut().insert(number);
        is_free.then(|| Operator {
            life,
            number,
            name: name_of(number),
        })
    }

    pub fn of_any_volume(life: &'a Life) -> Option<Self> {
        Self::of(life, life.any_of(life.numbers())?)
    }

    fn of_new_volume(life: &'a Life, content: &[Value]) -> Self {
        let volumes = &life.history.counters.volumes;
        volumes.update(|count| count + 1);
        let number = volumes.get();
        life.model
            .borrow_mut()
            .volumes
            .insert(number, Shadow::new(content));
        life.taken.borrow_mut().insert(number);
        Operator {
            life,
            number,
            name: name_of(number),
        }
    }

    /// Runs a command, which the pool may refuse. Returns whether it was done.
    async fn try_command<T>(
        &self,
        kind: &'static str,
        command: impl Future<Output = Result<T, PoolError>>,
    ) -> bool {
        let had_trouble = self.life.has_trouble();
        let Err(error) = self.life.attempt((kind, self.number), command).await else {
            return true;
        };
        // Every command needs the configuration, which is on all disks.
        let has_failed = error.kind() == PoolErrorKind::Failed
            && !had_trouble
            && !self.life.has_trouble()
            && !self.life.auditor.has_busy_disk()
            && !self.life.auditor.has_just_refused();
        let lacks_space = matches!(error, PoolError::NoSpace { .. }) && kind.starts_with("delete");
        if has_failed || lacks_space {
            violation(&format!("{kind} of {} fails: {error}", self.name));
        }
        false
    }

    /// Runs a command whose outcome the volume's record shows.
    async fn command<T>(
        &self,
        kind: &'static str,
        command: impl Future<Output = Result<T, PoolError>>,
    ) -> bool {
        let is_done = self.try_command(kind, command).await;
        check::follow_record(self.life, self.number);
        is_done
    }

    /// The name and the content of a snapshot that can be read.
    fn any_snapshot(&self) -> Option<(String, Rc<[Value]>)> {
        let shadow = self.life.shadow(self.number)?;
        let known = shadow
            .snapshots
            .iter()
            .filter_map(|(name, it)| Some((name.clone(), it.known()?)));
        self.life.any_of(known)
    }

    fn begin_snapshot(&self, name: &str, id: u64) {
        self.life.note(self.number, |shadow, now| {
            shadow.begin_snapshot(name, now);
            shadow.ownership.threaten(id, ALL_CHUNKS);
        });
    }

    /// Takes a snapshot of this volume, and sometimes of another one at the same instant.
    pub async fn take_snapshot(&self) {
        let life = self.life;
        let other = life.rarely(4).then(|| Self::of_any_volume(life)).flatten();
        let group: Vec<&Self> = [self].into_iter().chain(&other).collect();
        let (id, since) = (life.id(), life.now());
        let new = NewSnapshot {
            name: format!("s{id}"),
            ..NewSnapshot::default()
        };
        group
            .iter()
            .for_each(|member| member.begin_snapshot(&new.name, id));
        let names: Vec<String> = group.iter().map(|member| member.name.clone()).collect();
        let is_taken = self
            .try_command("snapshot", snapshots::create(&life.pool, &names, &new))
            .await;
        for member in &group {
            life.note(member.number, |shadow, now| {
                shadow.ownership.end_threat(id, now);
                if let Some(snapshot) = shadow.snapshots.get_mut(&new.name).filter(|_| is_taken) {
                    snapshot.must_exist = true;
                    shadow.flushed(&(0..shadow.sectors()), since);
                }
            });
            check::follow_record(life, member.number);
        }
        if !is_taken {
            return;
        }
        for member in &group {
            check::snapshot(life, member.number, &new.name).await;
        }
        if life.may_be_full() && life.rarely(3) {
            self.hold(&new.name).await;
        }
    }

    async fn hold(&self, snapshot: &str) {
        let (names, keep) = (
            [self.name.clone()],
            KeepSnapshot {
                held: Some(true),
                ..KeepSnapshot::default()
            },
        );
        if self
            .command(
                "hold",
                snapshots::keep(&self.life.pool, &names, snapshot, &keep),
            )
            .await
        {
            // It may have been lost just before.
            check::snapshot(self.life, self.number, snapshot).await;
            self.life.note(self.number, |shadow, _| {
                shadow
                    .snapshots
                    .get_mut(snapshot)
                    .map(|it| it.is_held = true)
            });
        }
    }

    fn snapshot_names(&self) -> Vec<String> {
        let names = self.life.note(self.number, |shadow, _| {
            shadow.snapshots.keys().cloned().collect()
        });
        names.unwrap_or_default()
    }

    async fn delete_any_snapshot(&self) {
        if let Some(name) = self.life.any_of(self.snapshot_names()) {
            self.delete_snapshot(&name).await;
        }
    }

    async fn delete_snapshot(&self, name: &str) -> bool {
        let (life, names) = (self.life, [self.name.clone()]);
        check::snapshot(life, self.number, name).await;
        life.note(self.number, |shadow, _| {
            shadow
                .snapshots
                .get_mut(name)
                .map(|it| (it.must_exist, it.is_held) = (false, false))
        });
        let delete = async {
            if snapshots::get(&life.pool, &self.name, name)?.1.held {
                let release = KeepSnapshot {
                    held: Some(false),
                    ..KeepSnapshot::default()
                };
                snapshots::keep(&life.pool, &names, name, &release).await?;
            }
            snapshots::delete(&life.pool, &names, name, false).await
        };
        let is_deleted = self.try_command("delete snapshot", delete).await;
        life.note(self.number, |shadow, _| {
            shadow
                .snapshots
                .retain(|other, _| !is_deleted || other != name)
        });
        check::follow_record(life, self.number);
        is_deleted
    }

    /// Returns whether all are gone.
    pub async fn delete_snapshots(&self) -> bool {
        while let Some(name) = self.life.any_of(self.snapshot_names()) {
            if !self.delete_snapshot(&name).await {
                return false;
            }
        }
        true
    }

    pub async fn delete(&self) {
        if !self.delete_snapshots().await {
            return;
        }
        self.life
            .note(self.number, |shadow, _| shadow.must_exist = false);
        if self
            .try_command("delete volume", self.life.pool.volume_delete(&self.name))
            .await
        {
            self.life.model.borrow_mut().volumes.remove(&self.number);
        }
        check::follow_record(self.life, self.number);
    }

    /// Most clones share the chunks of their source. The others are thick, or have other copies, and are filled.
    pub async fn create_clone(&self) -> Option<Operator<'a>> {
        let life = self.life;
        let (snapshot, content) = self.any_snapshot()?;
        let source = life.volume(self.number)?;
        let mut content = content.to_vec();
        content.resize(content.len() + if life.rarely(4) { 40 } else { 0 }, 0);
        let clone = Self::of_new_volume(life, &content);
        let mut request = request(
            life,
            clone.number,
            content.len() as u64,
            is_next_thin(life, 8),
        );
        if life.plan.hardship == Hardship::None && !life.rarely(8) {
            request.mirrors = source.record().plexes.len().min(2);
        }
        let new = NewClone {
            volume: self.name.clone(),
            snapshot,
            reader: Reader::Clone,
        };
        let is_created = clone
            .command("clone", snapshots::create_clone(&life.pool, request, &new))
            .await;
        if is_created
            && life
                .volume(clone.number)
                .is_some_and(|it| it.record().thin.is_some() && it.thin().shares_chunks())
        {
            life.count("clone that shares");
        }
        is_created.then_some(clone)
    }

    async fn roll_back(&self) {
        let (life, number) = (self.life, self.number);
        let Some((snapshot, content)) = self.any_snapshot() else {
            return;
        };
        let id = life.id();
        let undo = life.rarely(3).then(|| NewSnapshot {
            name: format!("s{id}"),
            ..NewSnapshot::default()
        });
        if let Some(undo) = &undo {
            self.begin_snapshot(&undo.name, id);
        }
        life.note(number, |shadow, now| {
            shadow.ownership.threaten(id, ALL_CHUNKS);
            shadow.begin_rollback(&content, id, now);
        });
        let names = [self.name.clone()];
        let is_done = self
            .command(
                "rollback",
                snapshots::roll_back(&life.pool, &names, &snapshot, undo.as_ref()),
            )
            .await;
        let is_used = || {
            life.requests
                .borrow()
                .values()
                .any(|request| request.volume == number)
        };
        life.wait_for_rollback(number, is_used).await;
        life.note(number, |shadow, now| {
            shadow.end_rollback(is_done, now);
            shadow.ownership.end_threat(id, now);
        });
        if let Some(undo) = undo.filter(|_| is_done) {
            check::snapshot(life, number, &undo.name).await;
        }
    }

    async fn grow(&self) {
        let life = self.life;
        let Some(sectors) = life
            .shadow(self.number)
            .map(|it| it.sectors() + 8 * life.chance(1..6))
        else {
            return;
        };
        life.note(self.number, |shadow, _| shadow.growing_to = Some(sectors));
        if self
            .command(
                "grow",
                life.pool.volume_grow(&self.name, life.bytes_at(sectors)),
            )
            .await
            && life
                .shadow(self.number)
                .is_some_and(|shadow| shadow.sectors() != sectors)
        {
            violation(&format!("{} has not grown", self.name));
        }
    }

    /// Turns checksums on or off, or runs a job that reads all data.
    async fn tend_checksums(&self) {
        let (life, name) = (self.life, &self.name);
        let Some(record) = life.volume(self.number).map(|volume| volume.record()) else {
            return;
        };
        let has_choice = life.plan.hardship == Hardship::None && life.plan.disks > 1;
        let device = format!("d{}", life.chance(0..life.plan.disks as u64));
        match life.chance(0..12) {
            _ if record.checksums.is_none() => {
                self.command("checksums on", block_checksums::set(&life.pool, name, true))
                    .await
            }
            0 => {
                self.command(
                    "checksums off",
                    block_checksums::set(&life.pool, name, false),
                )
                .await
            }
            1..=2 if has_choice && life.plan.is_about_checksums() => {
                life.model.borrow_mut().has_evacuated = true;
                self.command("evacuate", jobs::evacuate(&life.pool, &device, None))
                    .await
            }
            3..=4 if has_choice => {
                self.command(
                    "add copy",
                    jobs::add_mirror(&self.life.pool, name, &[], None),
                )
                .await
            }
            5..=6 if has_choice => {
                self.command(
                    "remove copy",
                    jobs::remove_mirror_with(&self.life.pool, name, WhichPlex::Any, true),
                )
                .await
            }
            _ => self.verify(!life.rarely(4)).await,
        };
    }

    /// Returns whether the verification has ended.
    pub async fn verify(&self, repair: bool) -> bool {
        self.command("verify", jobs::verify(&self.life.pool, &self.name, repair))
            .await
    }

    /// Jobs change no data, so the model only learns that chunks may move.
    async fn start_job(&self) {
        let (life, name) = (self.life, &self.name);
        let Some(record) = life.volume(self.number).map(|volume| volume.record()) else {
            return;
        };
        let disks = life.plan.disks as u64;
        let first = life.chance(0..disks);
        let devices = |count: usize| {
            (first..)
                .take(count)
                .map(|disk| format!("d{}", disk % disks))
                .collect::<Vec<_>>()
        };
        let may_change_copies = life.plan.hardship == Hardship::None;
        match life.chance(0..8) {
            0 if record.origin.is_none() => {
                self.command(
                    "cancel",
                    jobs::control(&self.life.pool, name, JobControl::Cancel),
                )
                .await
            }
            1 if may_change_copies
                && (record.plexes.len() == 1
                    || life.plan.is_about_checksums() && life.rarely(2)) =>
            {
                self.command(
                    "add copy",
                    jobs::add_mirror(&self.life.pool, name, &[], None),
                )
                .await
            }
            1 if may_change_copies => {
                self.command(
                    "remove copy",
                    jobs::remove_mirror_with(&self.life.pool, name, WhichPlex::Any, true),
                )
                .await
            }
            1..=3 => {
                let keys_to = if life.plan.hardship == Hardship::FailingDisks {
                    devices(3)
                } else {
                    Vec::new()
                };
                let request = Migrate {
                    to: devices(record.plexes.len()),
                    keys_to,
                    ..Migrate::default()
                };
                self.command("migrate", jobs::migrate(&self.life.pool, name, request))
                    .await
            }
            _ => {
                let (id, thin) = (life.id(), record.thin.is_none());
                if !thin && !life.rarely(3) || !self.delete_snapshots().await {
                    return;
                }
                life.note(self.number, |shadow, _| {
                    shadow.ownership.threaten(id, ALL_CHUNKS)
                });
                let kind = if thin {
                    "convert to thin"
                } else {
                    "convert to thick"
                };
                let to = if thin {
                    Convert::Thin { chunk_bytes: None }
                } else {
                    Convert::Thick
                };
                let is_started = self
                    .command(kind, moves::convert(&life.pool, name, to, None))
                    .await;
                life.note(self.number, |shadow, now| {
                    shadow.ownership.end_threat(id, now)
                });
                is_started
            }
        };
    }
}
