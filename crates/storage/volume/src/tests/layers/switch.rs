//! What the layer of conversions notes, and when it lets writes wait.

use std::cell::Cell;

use super::*;
use crate::switch::{BACKLOG_BYTES, PATIENCE, Switch};

const UNIT: u64 = 1 << 20;

/// Runs `test` on a volume of 8 units, all of which a job has copied.
fn converting(test: impl AsyncFnOnce(&Clock, Arc<Volume<SimDevice>>)) {
    let lab = Lab::new(1, &[1], &[&[0]], 8 * UNIT);
    lab.world.run(async {
        let volume = lab.volume(true).await.1;
        assert_eq!(volume.changes().begin(UNIT), UNIT);
        assert_eq!(
            volume.changes().take(0, u64::MAX),
            Vec::from_iter(Some(0..8 * UNIT))
        );
        test(&lab.world.clock(), volume).await;
    });
}

/// Starts a write, and returns whether it has ended.
fn write(volume: &Arc<Volume<SimDevice>>, unit: u64) -> Rc<Cell<bool>> {
    let (volume, has_ended) = (volume.clone(), Rc::new(Cell::new(false)));
    let result = has_ended.clone();
    spawn(async move {
        volume
            .write(unit * UNIT, aligned_buffer(512).freeze())
            .await
            .unwrap();
        has_ended.set(true);
    });
    result
}

#[test]
fn it_conforms_while_it_notes_writes() {
    struct Noting(Lab);

    impl Subject for Noting {
        type Top = Switch<Mirror<SimDevice>>;

        async fn open(&self, world: &SimWorld, is_new: bool) -> Rc<Self::Top> {
            let (mirror, context) = mirror(&self.0, world, is_new).await;
            let layer = Switch::new(mirror, context);
            layer.changes().begin(CHUNK_BYTES);
            Rc::new(layer)
        }

        fn initial(&self) -> Vec<u8> {
            pattern()
        }
    }

    let lab = lab(ONE_COPY);
    conforms(&Noting(lab.clone()), &lab.world);
}

#[test]
fn each_kind_of_change_is_noted() {
    converting(async |_, volume| {
        let data = || aligned_buffer(4096).freeze();
        volume.write(0, data()).await.unwrap();
        volume.write_atomic(2 * UNIT, data()).await.unwrap();
        volume.write_zeroes(4 * UNIT, 4096, false).await.unwrap();
        volume
            .write_zeroes(7 * UNIT - 4096, 8192, true)
            .await
            .unwrap();
        volume.read(UNIT, aligned_buffer(4096)).await.0.unwrap();
        let noted = [0..1, 2..3, 4..5, 6..8].map(|units| units.start * UNIT..units.end * UNIT);
        assert_eq!(volume.changes().take(0, u64::MAX), noted);
    });
}

#[test]
fn a_job_that_hangs_holds_writes_only_until_it_commits() {
    converting(async |clock, volume| {
        let changes = volume.changes();
        changes.hold();
        let written = write(&volume, 0);
        clock.sleep(PATIENCE / 2).await;
        assert!(!written.get());
        clock.sleep(PATIENCE).await;
        changes.take(0, u64::MAX);
        assert!(written.get() && !changes.hold_firmly());

        changes.hold();
        assert!(changes.hold_firmly());
        let written = write(&volume, 0);
        let withdrawn = volume
            .write_waiting(0, aligned_buffer(512).freeze(), Writer::Unless(&|| true))
            .await;
        assert!(matches!(withdrawn, Err(VolumeError::Withdrawn)));
        clock.sleep(10 * PATIENCE).await;
        assert!(!written.get() && changes.left_bytes() == 0);
        changes.release();
        clock.sleep(PATIENCE).await;
        changes.hold();
        assert!(written.get() && !changes.hold_firmly());
    });
}

#[test]
fn throttled_writes_wait_for_the_job_but_not_for_ever() {
    converting(async |clock, volume| {
        let changes = volume.changes();
        changes.throttle(true);
        for is_taken in [true, false] {
            changes.take(0, u64::MAX);
            let written = Vec::from_iter((0..5).map(|unit| write(&volume, unit)));
            clock.sleep(PATIENCE / 2).await;
            assert_eq!(
                written.iter().filter(|it| it.get()).count() as u64,
                BACKLOG_BYTES / UNIT
            );
            if is_taken {
                changes.backlog_is_full().await;
                assert_eq!(
                    changes
                        .take_backlog()
                        .iter()
                        .map(|it| it.end - it.start)
                        .sum::<u64>(),
                    BACKLOG_BYTES
                );
            }
            clock
                .sleep(if is_taken { PATIENCE / 10 } else { PATIENCE })
                .await;
            assert!(written.iter().all(|it| it.get()));
            changes.take_backlog();
        }
    });
}
