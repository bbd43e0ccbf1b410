//! New space that is zeroed in the background, and how much I/O and time the filler needs to zero a volume or to fill a clone.

mod failures;
mod places;

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use super::*;
use pool_config::{Reader, StoreKind};
use volume_manager::pool::jobs::{JobControl, JobName, JobState};
use volume_manager::pool::{Feature, NewClone, ZeroAgain, ZeroedFirst, ZeroingSizes};
use volume_manager::pool::{filling, jobs, snapshots, tenants};

/// The number that a deleted volume has left on the disks.
const OLD: u64 = 0xdead;
const GIB: u64 = 1 << 30;
const SIZES: ZeroingSizes = ZeroingSizes {
    at_once_bytes: 0,
    chunk_bytes: CHUNK as u32,
};

/// Leaves old data in the first `mib` MiB of free space on each hard disk of `on`. It fills a volume there with [`OLD`] or a
/// slightly higher number, and deletes that volume.
pub(super) async fn leave_old_data(pool: &TestPool, mib: u64, on: &[&str]) {
    for (number, device) in on.iter().enumerate() {
        let old = pool
            .volume_create(request(&format!("old{number}"), mib, 1, &[device]))
            .await
            .unwrap();
        // Each disk gets a different number. So the copies of a later volume differ wherever they are not zeroed.
        overwrite(&old, OLD + number as u64).await;
        old.flush().await.unwrap();
    }
    for number in 0..on.len() {
        pool.volume_delete(&format!("old{number}")).await.unwrap();
    }
}

/// Runs `test` on three hard disks whose free space has old data. The volume `v` is not zeroed yet, and its zeroing job is
/// paused.
fn unzeroed(size_bytes: u64, on: &[&str], test: impl AsyncFnOnce(Case)) {
    let world = SimWorld::seeded(7);
    world.run(async {
        let (pool, events) = pool(&world, &[48; 3]).await;
        Disks::Hard.apply(&world);
        leave_old_data(&pool, 12, &["d0", "d1", "d2"]).await;
        pool.store_sizes().step_bytes = MIB;
        filling::set_sizes(&pool, SIZES);
        pool.engine().set_closed(true);
        let v = pool
            .volume_create(CreateVolume {
                size_bytes,
                ..request("v", 0, on.len(), on)
            })
            .await
            .unwrap();
        jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
        pool.engine().set_closed(false);
        v.wake_layers();
        assert_eq!(pool.origin_status(&v).unwrap().filled_bytes, 0);
        let (read, raw) = volume::Layer::read(
            v.mirror(),
            0,
            aligned_buffer(BLOCK as usize),
            Writer::Patient,
        )
        .await;
        assert!(
            read.is_ok() && number_of(&raw) >= OLD,
            "the case needs earlier data"
        );
        test(Case {
            world: world.clone(),
            pool,
            events,
            v,
        })
        .await;
    });
}

/// The sectors that are not zero, with their numbers. A sector that is not filled with a single number gets `u64::MAX`.
async fn written(volume: &TestVolume) -> Vec<(u64, u64)> {
    let (read, data) = volume
        .read(0, aligned_buffer(volume.size_bytes() as usize))
        .await;
    read.unwrap();
    let number = |sector: &[u8]| {
        if sector[8..] == sector[..sector.len() - 8] {
            number_of(sector)
        } else {
            u64::MAX
        }
    };
    let sectors = (0..)
        .step_by(BLOCK as usize)
        .zip(data.chunks(BLOCK as usize).map(number));
    sectors.filter(|(_, number)| *number != 0).collect()
}

async fn put(volume: &TestVolume, at: u64, number: u64) {
    volume.write(at, numbered(number, BLOCK)).await.unwrap();
}

impl Case {
    async fn finish_zeroing(&self) {
        let _ = jobs::control(&self.pool, "v", JobControl::Resume).await;
        let is_done = || self.v.record().origin.is_none() && self.pool.volume("v:zeroing").is_err();
        until(
            &self.world,
            60,
            "the volume is zeroed and its map is gone",
            is_done,
        )
        .await;
        assert!(
            !self
                .pool
                .features_in_use()
                .await
                .contains(&Feature::Zeroing)
        );
    }

    async fn assert_copies_agree(&self) {
        let verified = jobs::verify(&self.pool, "v", false).await.unwrap();
        assert_eq!(verified.mismatches, []);
    }

    /// Destroys the first sector of the map that says which chunks of `v` are zeroed, and that sector's duplicate. It does so in
    /// the copies `plexes` of the map.
    async fn damage_map(&self, plexes: std::ops::Range<usize>) {
        let map = self.pool.store_of(&self.v, StoreKind::Zeroing).unwrap();
        until(&self.world, 20, "the map is clean", || {
            map.mirror().dirty().is_empty()
        })
        .await;
        for plex in plexes {
            let at =
                map.map().translate(Area::Public { plex }, 0, 1).unwrap()[0].device_offset_bytes;
            damage::destroy(&self.world, plex, at, &[9; 512]);
            damage::destroy(
                &self.world,
                plex,
                at + map.mirror().duplicate().unwrap().offset_bytes,
                &[9; 512],
            );
        }
    }

    async fn assert_undecided(&self, at: u64) {
        let (read, _) = self.v.read(at, aligned_buffer(BLOCK as usize)).await;
        assert!(
            matches!(read, Err(VolumeError::OriginLost { .. })),
            "{read:?}"
        );
        assert!(self.v.write(at, numbered(3, BLOCK)).await.is_err());
        assert!(self.pool.origin_status(&self.v).unwrap().trouble.is_some());
    }
}

#[test]
fn no_command_waits_for_a_tebibyte_of_a_hard_disk() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let (pool, events) = pool(&world, &[2100 << 10]).await;
        world.hard_disk(0, 150_000_000);
        let began = Cell::new(world.time());
        let was_quick = |what: &str| {
            let took = world.time() - began.replace(world.time());
            assert!(took < Duration::from_secs(1), "{what} took {took:?}");
        };
        let v = pool
            .volume_create(request("v", 1 << 20, 1, &[]))
            .await
            .unwrap();
        was_quick("create");
        put(&v, 1023 * GIB, 5).await;
        was_quick("a first write");
        pool.volume_grow("v", 2048 * GIB).await.unwrap();
        was_quick("grow");
        put(&v, 2047 * GIB, 6).await;
        v.write_zeroes(1024 * GIB, 1024 * GIB, false).await.unwrap();
        was_quick("zeroing by a guest");
        assert_eq!(
            jobs::list(&pool)
                .await
                .iter()
                .map(|job| (job.kind, job.total_bytes))
                .collect::<Vec<_>>(),
            [(JobName::Zero, 2048 * GIB)]
        );
        assert!(events.all().iter().any(|event| matches!(
            event,
            PoolEvent::JobStarted {
                job: JobName::Zero,
                ..
            }
        )));
        assert!(
            pool.features_in_use().await.contains(&Feature::Zeroing) && v.sanitize_turn().is_some()
        );
        snapshots::create(&pool, &names(&["v"]), &new("s"))
            .await
            .unwrap();
        was_quick("a snapshot");
        snapshots::delete(&pool, &names(&["v"]), "s", false)
            .await
            .unwrap();
        pool.volume_delete("v").await.unwrap();
        was_quick("delete");
        world.clock().sleep(Duration::from_secs(1)).await;
        assert!(pool.volumes_and_stores().is_empty() && pool.engine().jobs().is_empty());
    });
}

#[test]
fn earlier_data_never_shows_while_a_mirror_grows_moves_and_has_snapshots() {
    unzeroed(MIB + 4096, &["d0", "d1"], async |case| {
        let (pool, v) = (&case.pool, &case.v);
        assert_eq!(written(v).await, []);
        assert!(!v.allocation(0, MIB).await.unwrap().allocated);
        put(v, MIB, 1).await;
        v.write_atomic(CHUNK, numbered(2, BLOCK)).await.unwrap();
        case.take("s").await;
        // The write at 1 MiB has initialized the volume's last chunk, which is partial. The growth extends that chunk, and adds
        // more.
        pool.volume_grow("v", 3 * MIB + 8192).await.unwrap();
        put(v, 3 * CHUNK, 3).await;
        put(v, 2 * MIB, 4).await;
        v.write_zeroes(2 * CHUNK, 4 * CHUNK, true).await.unwrap();
        case.assert_copies_agree().await;
        jobs::add_mirror(pool, "v", &names(&["d2"]), None)
            .await
            .unwrap();
        until(&case.world, 60, "the copy is added", || {
            v.record().job.is_none()
        })
        .await;
        let expected = [(CHUNK, 2), (MIB, 1), (2 * MIB, 4)];
        assert_eq!(written(v).await, expected);
        assert!(v.record().zeroing().is_some());
        case.finish_zeroing().await;
        assert_eq!(written(v).await, expected);
        case.assert_copies_agree().await;
        let old = content(v, "s").await.unwrap();
        assert_eq!(
            old.iter().filter(|it| **it != 0).collect::<Vec<_>>(),
            [&2, &1]
        );

        pool.volume_grow("v", 6 * MIB).await.unwrap();
        assert_eq!(
            v.record().zeroing().unwrap().zeroes_from,
            Some(3 * MIB + CHUNK)
        );
        assert_eq!(written(v).await, expected);
        case.finish_zeroing().await;
        assert_eq!(written(v).await, expected);
        case.assert_copies_agree().await;
    });
}

#[test]
fn a_clone_that_is_being_filled_grows_without_zeroing() {
    unzeroed(MIB, &["d0"], async |case| {
        overwrite(&case.v, 1).await;
        case.take("s").await;
        case.pool.engine().set_closed(true);
        let source = NewClone {
            volume: "v".into(),
            snapshot: "s".into(),
            reader: Reader::UnreservedClone,
        };
        let clone = snapshots::create_clone(&case.pool, request("c", 0, 1, &["d1"]), &source)
            .await
            .unwrap();
        case.pool.volume_grow("c", 8 * MIB).await.unwrap();
        assert_eq!(clone.record().filling().unwrap().size_bytes, 8 * MIB);
        case.pool.engine().set_closed(false);
        for _ in 0..2 {
            assert_eq!(written(&clone).await.len() as u64, MIB / BLOCK);
            until(&case.world, 60, "the clone is filled", || {
                clone.record().origin.is_none()
            })
            .await;
        }
    });
}

#[test]
fn space_is_zeroed_first_where_that_is_quick_or_necessary() {
    case(&[48], 1, &["d0"], async |case| {
        filling::set_sizes(&case.pool, SIZES);
        let (volume, reason) = filling::create(&case.pool, request("sparse", 8, 1, &[]))
            .await
            .unwrap();
        assert_eq!(
            filling::grow(&case.pool, "sparse", 16 * MIB).await.unwrap(),
            None
        );
        assert!(reason.is_none() && volume.record().origin.is_none());
    });
    unzeroed(MIB, &["d0"], async |case| {
        case.pool.withhold([Feature::Zeroing].into());
        let (older, reason) = filling::create(&case.pool, request("older", 2, 1, &["d1"]))
            .await
            .unwrap();
        let reasons = [
            reason,
            filling::grow(&case.pool, "older", 4 * MIB).await.unwrap(),
        ];
        assert_eq!(reasons, [Some(ZeroedFirst::OlderServer); 2]);
        assert!(older.record().origin.is_none() && written(&older).await.is_empty());
        case.pool.withhold(BTreeSet::new());

        let largest = async || {
            for mib in (1..48).rev() {
                if let Ok(created) =
                    filling::create(&case.pool, request("whole", mib, 1, &["d2"])).await
                {
                    return created;
                }
            }
            panic!("nothing fits");
        };
        let (whole, reason) = largest().await;
        assert_eq!(reason, Some(ZeroedFirst::NoRoom));
        assert!(whole.record().origin.is_none() && written(&whole).await.is_empty());
    });
}

#[test]
fn an_older_server_that_joins_during_a_creation_can_still_take_over() {
    let world = SimWorld::seeded(7);
    world.run(async {
        let (pool, _events) = pool(&world, &[48]).await;
        // The pool calls this closure after it has chosen to zero the volume in the background, and before it commits the volume.
        // Simulate that a server without that feature joins just then.
        let origin_of = |record: &pool_config::VolumeRecord| {
            pool.withhold([Feature::Zeroing].into());
            Some(pool_config::OriginRecord::zeroes(
                record.uuid,
                0..record.size_bytes,
            ))
        };
        let refused = pool
            .create_with_origin(request("v", 2, 1, &[]), origin_of)
            .await;
        assert!(matches!(refused, Err(PoolError::ServerTooOld { .. })));
        assert!(!pool.features_in_use().await.contains(&Feature::Zeroing));
        pool.volume_create(request("v", 2, 1, &[])).await.unwrap();
    });
}

#[test]
fn a_sequential_writer_shares_the_flushes_of_several_chunks() {
    unzeroed(4 * MIB, &["d0"], async |case| {
        let (marks, map) = (
            Arc::new(AtomicU64::new(0)),
            case.pool.store_of(&case.v, StoreKind::Zeroing).unwrap(),
        );
        let (counter, at) = (
            marks.clone(),
            map.record().plexes[0].columns[0].extents[0].offset_bytes,
        );
        case.world.observe(move |landing| {
            _ = counter.fetch_add(
                u64::from(landing.disk == 0 && landing.offset_bytes == at),
                SeqCst,
            )
        });
        for chunk in 0..37 {
            case.v
                .write(chunk * CHUNK, numbered(1, CHUNK))
                .await
                .unwrap();
        }
        assert_eq!(marks.load(SeqCst), 5);
    });
}

#[test]
fn a_sparse_clone_of_four_tebibytes_takes_few_operations() {
    let world = SimWorld::seeded(2);
    world.run(async {
        let (pool, _) = pool(&world, &[8300 << 10]).await;
        let v = pool
            .volume_create(request("v", 4 << 20, 1, &[]))
            .await
            .unwrap();
        for at in [GIB, 3000 * GIB] {
            v.write(at, numbered(1, MIB)).await.unwrap();
        }
        snapshots::create(&pool, &names(&["v"]), &new("s"))
            .await
            .unwrap();
        let source = NewClone {
            volume: "v".into(),
            snapshot: "s".into(),
            reader: Reader::UnreservedClone,
        };
        let clone = snapshots::create_clone(&pool, request("c", 0, 1, &[]), &source)
            .await
            .unwrap();
        // The simulation numbers all operations, also reads, flushes and timers. So the range of the numbers seen here counts
        // them all. A job that walked through the 4 TiB in steps of 512 MiB would need 8,192 steps.
        let operations = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let seen = operations.clone();
        world.observe(move |landing| seen.lock().push(landing.operation));
        until(&world, 2, "the clone is filled", || {
            clone.record().origin.is_none()
        })
        .await;
        let operations = operations.lock().clone();
        let count = operations.iter().max().unwrap() - operations.iter().min().unwrap();
        assert!(count < 2000, "{count} operations");
        let (read, data) = clone
            .read(3000 * GIB + MIB - BLOCK, aligned_buffer(2 * BLOCK as usize))
            .await;
        assert_eq!((read.is_ok(), numbers(&data)), (true, vec![1, 0]));
    });
}

#[test]
fn queued_clones_rest_and_still_serve_their_guests() {
    case(&[96], 1, &["d0"], async |case| {
        case.take("s").await;
        case.pool.engine().set_limit(2);
        case.pool.engine().set_closed(true);
        let (source, mut clones) = (
            NewClone {
                volume: "v".into(),
                snapshot: "s".into(),
                reader: Reader::UnreservedClone,
            },
            Vec::new(),
        );
        for name in ["c0", "c1", "c2", "c3", "c4", "c5"] {
            clones.push(
                snapshots::create_clone(&case.pool, request(name, 0, 1, &[]), &source)
                    .await
                    .unwrap(),
            );
            jobs::control(&case.pool, name, JobControl::Rate(Some(150 << 10)))
                .await
                .unwrap();
        }
        case.pool.engine().set_closed(false);
        clones.iter().for_each(|clone| clone.wake_layers());
        case.world.clock().sleep(Duration::from_secs(3)).await;
        let jobs = jobs::list(&case.pool).await;
        let queued = Vec::from_iter(
            jobs.iter()
                .filter(|job| matches!(job.state, JobState::Queued { .. })),
        );
        assert_eq!(queued.len(), 4, "{jobs:?}");
        // The keeper stops scanning an idle volume only after the next check of its keys. That check may come 3 s after the
        // volume's last commit, so wait a little longer.
        case.world.clock().sleep(Duration::from_secs(1)).await;
        let (clone, began) = (
            case.pool.volume(&queued[3].volume).unwrap(),
            case.world.time(),
        );
        assert!(
            case.pool
                .awake_volumes()
                .iter()
                .all(|awake| awake.uuid() != clone.uuid())
        );
        put(&clone, MIB - BLOCK, 2).await;
        assert!(case.world.time() < began + Duration::from_millis(100));
        until(&case.world, 60, "all are filled", || {
            clones.iter().all(|clone| clone.record().origin.is_none())
        })
        .await;
    });
}

#[test]
fn an_erase_leaves_no_earlier_data_on_the_disk() {
    unzeroed(8 * MIB, &["d0"], async |case| {
        put(&case.v, MIB, 7).await;
        case.v.erase(0, 8 * MIB, Writer::Patient).await.unwrap();
        let buffer = aligned_buffer(8 * MIB as usize);
        let (read, raw) = volume::Layer::read(case.v.mirror(), 0, buffer, Writer::Patient).await;
        assert!(read.is_ok() && raw.iter().all(|byte| *byte == 0));
    });
}

#[test]
fn a_tenant_at_its_quota_gets_a_map() {
    unzeroed(MIB, &["d0"], async |Case { pool, .. }| {
        let tenant = pool_config::TenantRecord {
            volumes_max: 1,
            quota_bytes: 4 * MIB,
            ..Default::default()
        };
        tenants::create(&pool, "acme", &tenant).await.unwrap();
        pool.engine().set_closed(true);
        let wanted = request("acme/v", 4, 1, &["d1"]);
        let (v, reason) = filling::create(&pool, wanted).await.unwrap();
        assert!(reason.is_none() && pool.store_of(&v, StoreKind::Zeroing).is_some());
        assert_eq!(tenants::usage_of(&pool, "acme").bytes, 4 * MIB);
    });
}
