//! When writes are answered, and what initiators are told of it: the Caching mode page.

use std::sync::atomic::Ordering::SeqCst;

use block::simulation::SimWorld;
use scsi::cdb::{ModeSelect, ModeSense, ModeSize, PageControl};
use scsi::sam::TaskManagementFunction;
use volume_manager::{VolumeSettings, Writes};

use super::sanitize_crashes::{create, good, open, ready, serve};
use super::*;

/// WCE of the Caching mode page.
async fn write_cache(by: &Initiator, page_control: PageControl) -> bool {
    by.good(sense_write_cache(page_control), &[]).await[6] & 0x04 != 0
}

fn sense_write_cache(page_control: PageControl) -> Cdb {
    Cdb::ModeSense(ModeSense {
        size: ModeSize::Six,
        disable_block_descriptors: true,
        long_lba_accepted: false,
        page_control,
        page_code: 0x08,
        subpage_code: 0,
        allocation_length: 255,
    })
}

/// A MODE SELECT(6) that sets WCE.
fn select(write_cache: bool) -> (Cdb, Vec<u8>) {
    let mut list = vec![0, 0, 0, 0, 0x08, 0x12, u8::from(write_cache) << 2];
    list.resize(24, 0);
    let cdb = Cdb::ModeSelect(ModeSelect {
        size: ModeSize::Six,
        page_format: true,
        save_pages: false,
        parameter_list_length: 24,
    });
    (cdb, list)
}

async fn set(world: &World, writes: Writes) {
    let settings = VolumeSettings {
        writes: Some(writes),
        verify_every_s: None,
        bytes_per_second: None,
        iops: None,
    };
    world.pool.volume_set("v0", settings).await.unwrap();
    assert!(!world.target.logical_unit(0).unwrap().is_current());
    world.target.writes_changed(0).await.unwrap();
    assert!(world.target.logical_unit(0).unwrap().is_current());
}

/// Whether a write is flushed before it is answered.
async fn flushes(world: &World, by: &Initiator) -> bool {
    let before = world.device.flush_count();
    by.good(write(0, 1), &[7; 512]).await;
    world.device.flush_count() > before
}

#[test]
fn initiators_are_told_when_an_operator_changes_the_write_mode() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        assert!(write_cache(&a, PageControl::Current).await);
        assert!(!flushes(&world, &a).await);
        let before = world.device.flush_count();
        set(&world, Writes::Durable).await;
        assert!(world.device.flush_count() > before, "for what was answered");
        for who in [&a, &b] {
            let told = who.settle().await;
            assert_eq!(told, [AdditionalSense::MODE_PARAMETERS_CHANGED]);
            for page_control in [
                PageControl::Current,
                PageControl::Default,
                PageControl::Changeable,
            ] {
                assert!(!write_cache(who, page_control).await);
            }
        }
        assert!(flushes(&world, &a).await);
        let (cdb, list) = select(true);
        assert_eq!(
            a.fails(cdb, &list).await,
            AdditionalSense::INVALID_FIELD_IN_PARAMETER_LIST,
            "not against the operator"
        );
        set(&world, Writes::Cached).await;
        assert_eq!(a.settle().await, [AdditionalSense::MODE_PARAMETERS_CHANGED]);
        assert!(write_cache(&a, PageControl::Current).await);
        assert!(!flushes(&world, &a).await);
    });
}

#[test]
fn an_initiator_turns_the_cache_off_and_on() {
    run(async {
        let world = World::new().await;
        let (a, b) = (world.initiator("a").await, world.initiator("b").await);
        let before = world.device.flush_count();
        let (cdb, list) = select(false);
        a.good(cdb, &list).await;
        assert!(world.device.flush_count() > before, "for what was answered");
        assert_eq!(b.settle().await, [AdditionalSense::MODE_PARAMETERS_CHANGED]);
        assert!(a.settle().await.is_empty());
        assert!(!write_cache(&b, PageControl::Current).await);
        assert!(write_cache(&b, PageControl::Default).await);
        assert!(flushes(&world, &a).await && flushes(&world, &b).await);
        // The cache stays off, because the initiator would not check it after another one's reset.
        let reset = TaskManagementFunction::LogicalUnitReset;
        b.session.task_management(reset, lun_field(0), 0).await;
        a.settle().await;
        b.settle().await;
        assert!(!write_cache(&a, PageControl::Current).await);
        assert!(flushes(&world, &a).await);
        let (cdb, list) = select(true);
        a.good(cdb, &list).await;
        assert!(!flushes(&world, &a).await);
    });
}

/// An initiator that has turned the cache off no longer flushes, and does not notice the server's crash.
#[test]
fn a_cache_that_is_off_is_off_after_a_crash() {
    let world = SimWorld::default();
    let wce = |response: Vec<u8>| response[6] & 0x04 != 0;
    run(async {
        let pool = create(&world).await;
        let a = serve(&pool).await;
        ready(&a).await;
        world.record();
        let (off, list) = select(false);
        good(&a, off, &list).await;
        world.mark(1);
        good(&a, write(7, 1), &[7; 512]).await;
        world.mark(2);
        let (on, list) = select(true);
        good(&a, on, &list).await;
        world.mark(3);
    });
    let mut found = [[0; 2]; 4];
    world.crashes(3, 5, |crash| {
        let mark = crash.mark.unwrap_or(0) as usize;
        let world = world.with_images(crash.images);
        run(async {
            let pool = open(&world).await;
            let a = serve(&pool).await;
            ready(&a).await;
            let cached = wce(good(&a, sense_write_cache(PageControl::Current), &[]).await);
            found[mark][usize::from(cached)] += 1;
            assert_ne!(pool.volume("v").unwrap().is_durable(), cached);
            let block = good(&a, read(7, 1), &[]).await;
            assert!(
                mark < 2 || block == [7; 512],
                "it was answered without a cache"
            );
        });
    });
    let [before, off, turning_on, on] = found;
    assert!(before[0] > 0 && before[1] > 0, "{before:?}");
    assert!(off[0] > 0 && off[1] == 0, "{off:?}");
    assert!(turning_on[0] > 0, "{turning_on:?}");
    assert!(on[0] == 0 && on[1] > 0, "{on:?}");
}

/// After a commit with an unknown outcome, writes are durable if any initiator may rely on that.
#[test]
fn a_failed_mode_select_never_leaves_a_cache_that_the_initiator_believes_off() {
    for was_off in [false, true] {
        for lands in [false, true] {
            run(async {
                let world = World::new().await;
                let (a, b) = (world.initiator("a").await, world.initiator("b").await);
                if was_off {
                    let (cdb, list) = select(false);
                    a.good(cdb, &list).await;
                    b.settle().await;
                }
                let fail = |fails| {
                    let device = &world.device;
                    device.fail_reads.store(fails, SeqCst);
                    let writes = match lands {
                        true => &device.lie_about_writes,
                        false => &device.fail_writes,
                    };
                    writes.store(fails, SeqCst);
                };
                fail(true);
                let (cdb, list) = select(was_off);
                let failure = AdditionalSense::INTERNAL_TARGET_FAILURE;
                assert_eq!(a.fails(cdb, &list).await, failure);
                fail(false);
                world.target.retry(0).await;
                let is_off = was_off || lands;
                let told = match is_off && !was_off {
                    true => &[AdditionalSense::MODE_PARAMETERS_CHANGED][..],
                    false => &[],
                };
                assert_eq!(b.settle().await, told, "{was_off} {lands}");
                a.settle().await;
                assert_eq!(write_cache(&a, PageControl::Current).await, !is_off);
                assert!(!is_off || flushes(&world, &a).await);
                let volume = world.pool.volume("v0").unwrap();
                let kept = volume.private_region().unwrap().medium().await.unwrap();
                assert_eq!(kept.write_cache_off, is_off, "{was_off} {lands}");
            });
        }
    }
}

#[test]
fn an_operators_setting_overrides_an_initiators() {
    run(async {
        let world = World::new().await;
        let a = world.initiator("a").await;
        let (cdb, list) = select(false);
        a.good(cdb, &list).await;
        let volume = world.pool.volume("v0").unwrap();
        let region = volume.private_region().unwrap();
        assert!(region.medium().await.unwrap().write_cache_off);
        set(&world, Writes::Durable).await;
        assert!(!region.medium().await.unwrap().write_cache_off);
        set(&world, Writes::Cached).await;
        a.settle().await;
        assert!(write_cache(&a, PageControl::Current).await);
        assert!(!flushes(&world, &a).await);
    });
}
