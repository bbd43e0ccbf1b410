//! The end of a history: a block goes bad on all its copies, and a guest overwrites it. Each snapshot loses at most that block.

use damage::Damage;

use super::*;

const PAGE: u64 = 4096;
const SECTORS: usize = (PAGE / BLOCK) as usize;

impl History {
    /// Damages a random written block on all its copies, and overwrites it. Checks that the snapshots lose only that block, or
    /// without checksums its chunk. The tasks of the writers must still run, and the task that simulates crashes must be stopped.
    pub(super) async fn lose_a_block(&self, events: &Arc<EventList>, chunk_bytes: u64) {
        self.is_paused.set(true);
        until(&self.world, 60, "the writes end", || {
            let oracle = self.oracle.borrow();
            oracle.begun() == oracle.acknowledged
        })
        .await;
        let case = Case {
            world: self.world.clone(),
            pool: self.pool.clone(),
            events: events.clone(),
            v: self.volume("x"),
        };
        drop(jobs::control(&self.pool, "y", JobControl::Resume).await);
        case.until_idle().await;
        assert!(self.take("last", &VOLUMES, false, None).await);
        self.check_snapshots().await;

        let name = VOLUMES[self.world.chance(0..2) as usize];
        let volume = self.volume(name);
        let numbers = live(&volume).await.unwrap();
        let written = Vec::from_iter((0..numbers.len()).filter(|at| numbers[*at] != 0));
        let sector = written[self.world.chance(0..written.len() as u64) as usize];
        let at = sector as u64 * BLOCK / PAGE * PAGE;
        let (part, in_part) = match volume.record().thin {
            Some(_) => case.in_slab(&volume, at),
            None => (volume.clone(), at),
        };
        // Silent corruption is the first of `Damage::KINDS`. Choose it only if the volume has checksums, because nothing else
        // detects it.
        let has_checksums = part.record().has_checksum_areas();
        let kind = Damage::KINDS[self.world.chance(u64::from(!has_checksums)..3) as usize];
        for plex in 0..part.record().plexes.len() {
            let (disk, at) = case.place(&part, Area::Public { plex }, in_part);
            self.world.damage(disk, at, kind);
        }
        let lost_bytes = if has_checksums { PAGE } else { chunk_bytes };
        let first = at / lost_bytes * lost_bytes;
        self.oracle.borrow_mut().excused = Some((name, first..first + lost_bytes));

        let what = format!("seed {}: {kind:?} at {at} of {name}", self.seed);
        let healed = volume.write(at, numbered(1, PAGE)).await;
        healed.unwrap_or_else(|error| panic!("{what}: {error}"));
        volume.flush().await.unwrap();
        let check = async |pool: &TestPool| {
            let lost = self.lost_blocks(pool, &what).await;
            assert!(lost.contains(&("last".into(), at)), "{what}: {lost:?}");
        };
        check(&self.pool).await;
        let world = self.world.after(Stop::PowerCut, self.seed);
        world.run(async {
            let (pool, _) = open(&world, &Vec::from_iter(0..DISKS)).await;
            keep(&pool);
            check(&pool).await;
        });
    }

    /// Compares each block of each snapshot with the oracle. Returns the blocks that cannot be read, with their snapshots.
    async fn lost_blocks(&self, pool: &TestPool, what: &str) -> Vec<(String, u64)> {
        let (oracle, mut lost) = (self.oracle.borrow().clone(), Vec::new());
        for (name, group) in &oracle.groups {
            for (owner, shadow) in group.shadow.as_ref().unwrap() {
                let volume = pool.volume(owner).unwrap();
                let uuid = volume.record().snapshot(name).unwrap().uuid;
                for (at, expected) in (0..).step_by(PAGE as usize).zip(shadow.chunks(SECTORS)) {
                    match volume.read_snapshot(uuid, at, PAGE as usize).await {
                        Ok(data) => assert_eq!(numbers(&data), expected, "{what}: {name} at {at}"),
                        Err(SnapshotReadError::FailsChecksum { .. })
                            if oracle.excuses(owner, at) =>
                        {
                            lost.push((name.clone(), at));
                        }
                        Err(error) => panic!("{what}: {owner}@{name} at {at}: {error}"),
                    }
                }
            }
        }
        lost
    }
}
