//! A crash at any moment of a SANITIZE: nobody ever sees a medium that is sanitized in part.

use block::simulation::SimWorld;
use volume_manager::pool::devices;

use scsi::cdb::{Sanitize, SanitizeAction};
use scsi::sanitize::OverwriteParameters;

use super::*;

const OLD: u8 = 0x77;
const NEW: u8 = 0xa5;
const AFTERWARDS: u8 = 0x3c;
const BLOCKS: u64 = 2048;
const BOOT: uuid::Uuid = uuid::Uuid::from_u128(1);

/// A disk with the volume `v` of [`BLOCKS`] blocks that everybody may write.
pub async fn create(world: &SimWorld) -> Pool<TestDevice> {
    world.add(48 << 20, 4096);
    let pool = Pool::open(Vec::new(), BOOT, world.clock()).await.unwrap();
    devices::add(&pool, "d", disk(world)).await.unwrap();
    let request = CreateVolume {
        name: "v".into(),
        size_bytes: BLOCKS * 512,
        ..CreateVolume::default()
    };
    pool.volume_create(request).await.unwrap();
    pool.grant("v", "*", Access::Rw).await.unwrap();
    pool
}

/// The pool that is on the disk.
pub async fn open(world: &SimWorld) -> Pool<TestDevice> {
    Pool::open(vec![disk(world)], BOOT, world.clock())
        .await
        .unwrap()
}

fn disk(world: &SimWorld) -> DeviceSource<TestDevice> {
    DeviceSource {
        path: "/disk".into(),
        device: TestDevice::simulated(world, 0),
    }
}

pub async fn serve(pool: &Pool<TestDevice>) -> Arc<NexusSession<TestDevice>> {
    let config = TargetConfig {
        name: "iqn.2026-11.dev.ringfence:test".into(),
        ports: vec![1],
        sanitize_bytes_per_second: None,
    };
    let target = Target::new(config, Arc::new(TestRuntime), Arc::new(NoEvents));
    let volume = pool.volume("v").unwrap();
    target.add_logical_unit(volume).await.unwrap();
    target
        .node(None)
        .attach(nexus("a"), "192.0.2.1:40000")
        .unwrap()
}

async fn send(by: &NexusSession<TestDevice>, cdb: Cdb, data: &[u8]) -> Response {
    let request = Request {
        tag: 1,
        lun: lun_field(0),
        cdb: &cdb.encode(),
        attribute: TaskAttribute::Simple,
        data_out_bytes: data.len() as u64,
        data_in_bytes: 1 << 20,
    };
    match by.submit(request) {
        Ok(task) => match task.execute(BytesMut::from(data), NOW.get()).await {
            Outcome::Response(response) => response,
            Outcome::Aborted => panic!("{cdb:?} was aborted"),
        },
        Err(response) => response,
    }
}

/// Waits until the medium is ready; returns whether it had to be sanitized first.
pub async fn ready(by: &NexusSession<TestDevice>) -> bool {
    let mut sanitized = false;
    loop {
        let response = send(by, Cdb::TestUnitReady, &[]).await;
        match sense(&response).map(|sense| sense.additional) {
            None => return sanitized,
            Some(AdditionalSense::SANITIZE_IN_PROGRESS) => sanitized = true,
            Some(AdditionalSense::POWER_ON_RESET_OR_BUS_DEVICE_RESET) => {}
            Some(other) => panic!("{other}"),
        }
        yield_now().await;
    }
}

pub async fn good(by: &NexusSession<TestDevice>, cdb: Cdb, data: &[u8]) -> Vec<u8> {
    let response = send(by, cdb, data).await;
    assert_eq!(response.status, Status::Good, "{cdb:?}");
    response.data_in.to_vec()
}

fn flush() -> Cdb {
    Cdb::SynchronizeCache(scsi::cdb::SynchronizeCache {
        size: scsi::cdb::TransferSize::Ten,
        lba: 0,
        length_blocks: 0,
        immediate: false,
    })
}

#[test]
fn no_crash_exposes_a_partly_sanitized_medium() {
    let world = SimWorld::default();
    run(async {
        let pool = create(&world).await;
        let a = serve(&pool).await;
        ready(&a).await;
        let old = vec![OLD; BLOCKS as usize * 512];
        good(&a, write(0, BLOCKS as u32), &old).await;
        good(&a, flush(), &[]).await;
        world.record();
        let list = OverwriteParameters {
            invert: false,
            passes: 2,
            pattern: vec![NEW],
        }
        .encode();
        let overwrite = Cdb::Sanitize(Sanitize {
            action: SanitizeAction::Overwrite,
            immediate: false,
            allow_unrestricted_exit: false,
            parameter_list_length: list.len() as u16,
        });
        good(&a, overwrite, &list).await;
        world.mark(1);
        good(&a, write(7, 1), &[AFTERWARDS; 512]).await;
        good(&a, flush(), &[]).await;
        world.mark(2);
    });
    let (mut went_on, mut untouched) = (0, 0);
    world.crashes(2, 3, |crash| {
        let mark = crash.mark.unwrap_or(0);
        let world = world.with_images(crash.images);
        run(async {
            let pool = open(&world).await;
            let a = serve(&pool).await;
            let sanitized = ready(&a).await;
            went_on += u32::from(sanitized);
            let found = good(&a, read(0, BLOCKS as u32), &[]).await;
            if mark == 0 && found[0] == OLD {
                untouched += 1;
                assert!(!sanitized && found.iter().all(|byte| *byte == OLD));
                return;
            }
            assert!(!sanitized || mark == 0, "it had ended, and begins again");
            for (lba, block) in found.chunks(512).enumerate() {
                let is_new = block.iter().all(|byte| *byte == NEW);
                let is_written = lba == 7 && block.iter().all(|byte| *byte == AFTERWARDS);
                assert!(is_written || is_new && (lba != 7 || mark < 2), "{lba}");
            }
        });
    });
    assert!(went_on > 5 && untouched > 0, "{went_on} {untouched}");
}
