//! Pools with random histories are restored from a backup to new devices of the same sizes. The volumes fitted on the original
//! devices, so the restore must find a placement for them too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use block::simulation::{SimDevice, SimWorld, spawn};

use pool_config::DeviceRole;
use uuid::Uuid;
use volume_manager::pool::jobs::{Migrate, WhichPlex};
use volume_manager::pool::plan::*;
use volume_manager::pool::{CreateVolume, LayoutRequest, WITNESS_BYTES};
use volume_manager::pool::{DeviceSource, DisksBelow, Pool, testing};
use volume_manager::pool::{devices, jobs, quorum};

const MIB: u64 = 1 << 20;

type TestPool = Arc<Pool<SimDevice>>;

async fn new_pool(world: &SimWorld) -> TestPool {
    let pool = Pool::open(Vec::new(), Uuid::from_u128(1), world.clock()).await;
    let pool = Arc::new(pool.unwrap());
    let kept = pool.clone();
    spawn(async move { crate::keep(&kept).await });
    pool
}

fn new_disk(world: &SimWorld, size_bytes: u64) -> DeviceSource<SimDevice> {
    DeviceSource {
        path: format!("/disk{}", world.disks()),
        device: world.add(size_bytes, 512),
    }
}

/// Adds a tiebreaker if the pool needs one, as the daemon does.
async fn add_witness(world: &SimWorld, pool: &TestPool) {
    if devices::witness_needed(pool).await {
        let disk = new_disk(world, WITNESS_BYTES);
        devices::witness_add(pool, disk).await.unwrap();
    }
}

/// Does one thing that an operator might do. The pool refuses many of them.
async fn random_step(world: &SimWorld, pool: &TestPool, step: u64) {
    let mut devices = devices::list(pool).await;
    devices.retain(|device| device.role == DeviceRole::Data);
    let pick = |count: usize| world.chance(0..count as u64) as usize;
    let some = |one_in: u64| -> Vec<String> {
        let chosen = devices.iter().filter(|_| world.chance(0..one_in) == 0);
        chosen.map(|device| device.name.clone()).collect()
    };
    let volumes = pool.volumes();
    let kind = world.chance(0..20);
    if devices.is_empty() || (kind < 3 && devices.len() < 5) {
        let disk = new_disk(world, world.chance(16..48) * MIB);
        devices::add(pool, &format!("d{step}"), disk).await.unwrap();
        return add_witness(world, pool).await;
    }
    if volumes.is_empty() || kind < 11 {
        let request = CreateVolume {
            name: format!("v{step}"),
            size_bytes: world.chance(1..(6 << 10)) * 4096,
            mirrors: 1 + pick(3) / 2,
            layout: match world.chance(0..5) {
                0 => LayoutRequest::Striped {
                    columns: Some(2 + pick(2)),
                    stripe_unit_bytes: None,
                },
                _ => LayoutRequest::Linear,
            },
            on: some(3),
            keys_on: some(8),
            ..CreateVolume::default()
        };
        pool.volume_create(request).await.ok();
        return;
    }
    let record = volumes[pick(volumes.len())].record();
    let device = &devices[pick(devices.len())].name;
    // Some jobs are so slow that they still run when the backup is made.
    let rate = (world.chance(0..4) == 0).then_some(4096);
    let name = &record.name;
    match kind {
        11 => drop(pool.volume_delete(name).await),
        12 | 13 => {
            // Grow the volume as far as possible, which fills devices to the last MiB.
            for more in [16, 8, 4, 2, 1] {
                let size_bytes = pool.volume(name).unwrap().size_bytes() + more * MIB;
                pool.volume_grow(name, size_bytes).await.ok();
            }
        }
        14 | 15 => drop(jobs::add_mirror(pool, name, &some(3), rate).await),
        16 => drop(jobs::remove_mirror(pool, name, WhichPlex::Any).await),
        17 => {
            let request = Migrate {
                to: some(2),
                rate,
                ..Migrate::default()
            };
            jobs::migrate(pool, name, request).await.ok();
        }
        18 => drop(jobs::evacuate(pool, device, rate).await),
        _ => {
            devices::remove(pool, device).await.ok();
            add_witness(world, pool).await;
        }
    }
    world.clock().sleep(Duration::from_secs(3)).await;
}

/// Reserves the space of `plan`, and creates the volumes in it. The keeper runs between the creations, and must not use that
/// space.
async fn restore(world: &SimWorld, pool: &TestPool, wanted: Wanted<'_>, plan: &Plan) {
    pool.hold_plan(wanted, plan).await.unwrap();
    for request in wanted.volumes {
        pool.volume_create(request.clone()).await.unwrap();
        world.clock().sleep(Duration::from_millis(100)).await;
    }
    for device in wanted.quorum {
        let region = quorum::reserve(pool, device, Uuid::from_u128(7));
        region.await.unwrap();
    }
    pool.release_plan().await;
}

/// Builds a pool with random commands, and restores its volumes to new devices. Returns two flags: whether the search for a
/// placement succeeded without help, and whether the backup had to record where the volumes were.
async fn history(world: &SimWorld) -> (bool, bool) {
    let old = new_pool(world).await;
    for step in 0..world.chance(10..40) {
        random_step(world, &old, step).await;
    }
    let devices = devices::list(&old).await;
    let new_devices = NewDevices::like(&devices);
    let mut quorum = Vec::new();
    if let Some(device) = devices.iter().find(|d| d.role == DeviceRole::Data) {
        let region = quorum::reserve(&old, &device.name, Uuid::from_u128(7));
        quorum.extend(region.await.ok().map(|_| device.name.clone()));
    } else {
        return (true, false);
    }
    let records: Vec<_> = old.volumes().iter().map(|volume| volume.record()).collect();
    let requests = records.iter().map(|record| CreateVolume {
        identity: Some(testing::identity_of(record.uuid)),
        ..new_devices.request(record)
    });
    let requests: Vec<_> = requests.collect();
    let wanted = Wanted {
        volumes: &requests,
        quorum: &quorum,
    };
    let now = records
        .iter()
        .map(|r| (r.name.clone(), new_devices.places(r)));
    let now: Plan = now.collect();
    for request in &requests {
        check(request, now.get(&request.name)).unwrap();
    }
    let recorded = to_record(wanted, &new_devices.rooms, now);

    let new = new_pool(world).await;
    for device in devices.iter().filter(|d| d.role == DeviceRole::Data) {
        let disk = new_disk(world, device.size_bytes);
        devices::add(&new, &device.name, disk).await.unwrap();
    }
    add_witness(world, &new).await;
    let rooms = new.rooms().await.unwrap();
    let found = find(wanted, &rooms);
    if let Some(found) = &found {
        for request in &requests {
            let places = &found[&request.name];
            let columns = places.copies.iter().flat_map(|copy| &copy.columns);
            let mut used = columns.flat_map(BTreeMap::keys);
            assert!(request.on.is_empty() || used.all(|device| request.on.contains(device)));
        }
    }
    // Backups of older versions do not record where the volumes were. Check the plan that the search finds for such a backup.
    let without_record = found.clone().or_else(|| find_sharing(wanted, &rooms));
    for (request, plan) in requests.iter().zip(without_record.iter().cycle()) {
        check(request, plan.get(&request.name)).unwrap();
    }
    let is_found = without_record.is_some();
    let plan = follow(wanted, &recorded, &rooms).or(found);
    restore(
        world,
        &new,
        wanted,
        &plan.expect("a pool's own backup fits"),
    )
    .await;
    for request in &requests {
        let record = new.volume(&request.name).unwrap().record();
        let again = NewDevices::like(&devices::list(&new).await).request(&record);
        let shape = |it: &CreateVolume| (it.size_bytes, it.layout, it.mirrors, it.on.clone());
        assert_eq!(shape(&again), shape(request));
        let mut devices = BTreeSet::new();
        for plex in &record.plexes {
            let own: BTreeSet<Uuid> = plex.extents().map(|extent| extent.device).collect();
            assert!(own.into_iter().all(|device| devices.insert(device)));
        }
    }
    (is_found, !recorded.is_empty())
}

/// Set `RINGFENCE_HISTORIES` to run another number of histories.
#[test]
fn a_pools_own_backup_fits_devices_of_the_same_sizes() {
    let count = std::env::var("RINGFENCE_HISTORIES").map_or(40, |text| text.parse().unwrap());
    let (mut missed, mut recorded) = (Vec::new(), 0);
    for seed in 0..count {
        println!("seed {seed}");
        let world = SimWorld::seeded(seed);
        let (is_found, is_recorded) = world.run(history(&world));
        missed.extend((!is_found).then_some(seed));
        recorded += u64::from(is_recorded);
    }
    println!("of {count} histories, {recorded} needed a record; the search missed {missed:?}");
    // Both cases must be rare. If the search fails, a backup of an older version cannot be restored, because it does not record
    // the placement. If a backup needs that record, older versions cannot read it.
    assert!(missed.len() as u64 * 40 <= count, "{missed:?}");
    assert!(recorded * 5 <= count, "{recorded}");
}

fn rooms_of(free_mib: &[u64]) -> Vec<Room> {
    let rooms = free_mib.iter().enumerate().map(|(at, mib)| Room {
        name: format!("d{at}"),
        role: DeviceRole::Data,
        closed: false,
        disks: DisksBelow::default(),
        free_bytes: mib * MIB,
    });
    rooms.collect()
}

fn request(name: &str, mib: u64, mirrors: usize, on: &[&str]) -> CreateVolume {
    CreateVolume {
        name: name.into(),
        size_bytes: mib * MIB,
        mirrors,
        on: on.iter().map(|name| (*name).to_owned()).collect(),
        ..CreateVolume::default()
    }
}

fn plan_for(volumes: &[CreateVolume], free_mib: &[u64]) -> Option<Plan> {
    let quorum = &[];
    find(Wanted { volumes, quorum }, &rooms_of(free_mib))
}

#[test]
fn the_search_leaves_room_for_volumes_with_fewer_choices() {
    let volumes = [request("a", 600, 1, &[]), request("b", 1500, 1, &["d1"])];
    let plan = plan_for(&volumes, &[1007, 2015]).unwrap();
    let whole = |device: &str, mib| vec![BTreeMap::from([(device.to_owned(), mib * MIB)])];
    assert_eq!(plan["a"].copies[0].columns, whole("d0", 600));
    assert_eq!(plan["b"].copies[0].columns, whole("d1", 1500));
    // A copy of 116 MiB fits only on one device of 80 MiB together with one of 40 MiB.
    assert!(plan_for(&[request("m", 116, 2, &[])], &[80, 80, 40, 40]).is_some());
    assert!(plan_for(&[request("m", 120, 2, &[])], &[80, 80, 40, 40]).is_none());
}

#[test]
fn columns_share_a_device_only_as_the_last_resort() {
    let layout = LayoutRequest::Striped {
        columns: Some(3),
        stripe_unit_bytes: None,
    };
    let volumes = &[CreateVolume {
        layout,
        ..request("s", 12, 2, &[])
    }];
    let (quorum, rooms) = (&[], rooms_of(&[16, 16]));
    assert_eq!(find(Wanted { volumes, quorum }, &rooms), None);
    let plan = find_sharing(Wanted { volumes, quorum }, &rooms).unwrap();
    // Columns of one copy now share a device, but `check` confirms that the two copies do not.
    check(&volumes[0], plan.get("s")).unwrap();
}

#[test]
fn a_record_that_cannot_hold_its_volume_is_refused() {
    let volume = request("m", 8, 2, &[]);
    let good = plan_for(std::slice::from_ref(&volume), &[20, 20]).unwrap()["m"].clone();
    check(&volume, Some(&good)).unwrap();
    let refusal = |request: &CreateVolume, change: fn(&mut VolumePlan)| {
        let mut changed = good.clone();
        change(&mut changed);
        check(request, Some(&changed)).unwrap_err().to_string()
    };
    assert!(
        refusal(&volume, |plan| plan.copies[1] = plan.copies[0].clone()).contains("one device")
    );
    assert!(refusal(&volume, |plan| plan.copies.truncate(1)).contains("number of copies"));
    assert!(refusal(&volume, |plan| plan.copies[0].columns.clear()).contains("columns"));
    assert!(refusal(&request("m", 9, 2, &[]), |_| ()).contains("smaller"));
}

#[test]
fn a_device_that_has_grown_can_need_a_larger_successor() {
    // A device that has grown from 1 GiB to 2 GiB keeps its configuration area of 16 MiB. A new device of 2 GiB has one of
    // 32 MiB. So if the grown device is full, its successor must be 16 MiB larger.
    let used_bytes = (2048 - 17) * MIB;
    assert_eq!(size_for(used_bytes, 2048 * MIB), 2064 * MIB);
    assert_eq!(size_for(2015 * MIB, 2048 * MIB), 2048 * MIB);
}
