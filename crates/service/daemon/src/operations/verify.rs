//! `volume verify`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::channel;

use api::events::{Event, Operator};
use api::failure::Failure;
use api::model::{NotVerified, Verified, VerifiedAll};
use api::protocol::Sink;

use super::{Operations, lock, telling};
use crate::explain::explain;

/// Differences that are listed of each volume when all are compared.
const LISTED_OF_EACH: usize = 10;

/// How far it is, shared with the reactor that does it.
#[derive(Default)]
struct Shared {
    done_bytes: AtomicU64,
    total_bytes: AtomicU64,
    stop: AtomicBool,
}

api::handles! { Operations (self, operator, sink):
    VolumeVerify { name, repair, believe } => self.volume_verify(&name, repair, believe, operator, sink),
    VolumeVerifyAll { repair } => self.volume_verify_all(repair, operator, sink),
}

impl Operations {
    /// Compares the copies; ends early when `sink` has gone.
    pub(super) fn volume_verify(
        &self,
        name: &str,
        repair: bool,
        believe: Option<String>,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Verified, Failure> {
        self.volume_or_store(name)?;
        if believe.is_some() && !repair {
            return Err(Failure::usage(
                "a device can be named as the trusted copy only for a repair",
            )
            .advise("request a repair as well"));
        }
        self.compare(name, repair, believe, operator, sink)?
    }

    /// Compares the copies of every volume. One that cannot be compared does not stop the others.
    pub(super) fn volume_verify_all(
        &self,
        repair: bool,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<VerifiedAll, Failure> {
        let mut all = VerifiedAll {
            volumes: Vec::new(),
            not_verified: Vec::new(),
        };
        for listed in self.pool.volumes_and_stores() {
            if sink.is_gone() {
                return Err(Failure::failed("the client is no longer waiting"));
            }
            // It may take hours: volumes are renamed and deleted meanwhile.
            let now = || self.pool.volume_with(listed.uuid());
            // A clone cannot be compared until it is filled, and is reported as not verified.
            let Some(volume) = now() else { continue };
            let name = volume.record().name.clone();
            match self.compare(&name, repair, None, operator, sink)? {
                Ok(mut found) => {
                    found.mismatches.truncate(LISTED_OF_EACH);
                    all.volumes.push(found);
                }
                Err(_) if now().is_none() => {}
                Err(failure) => all.not_verified.push(NotVerified {
                    volume: name,
                    reason: failure.message,
                }),
            }
        }
        Ok(all)
    }

    /// The outer error says that nobody waits for the answer any more; the inner one is the volume's.
    fn compare(
        &self,
        name: &str,
        repair: bool,
        believe: Option<String>,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Result<Verified, Failure>, Failure> {
        let (uuid, lun) = match self.volume_or_store(name) {
            Ok(volume) => (volume.uuid(), volume.lun()),
            Err(failure) => return Ok(Err(failure)),
        };
        let shared = Arc::new(Shared::default());
        let (report, result) = channel();
        let (pool, owned, seen) = (Arc::clone(&self.pool), name.to_owned(), Arc::clone(&shared));
        // Nobody waits for the task itself: what it has to say comes through the channel.
        drop(self.threads.background.spawn(move || async move {
            let progress = |done: u64, total: u64| {
                seen.done_bytes.store(done, Relaxed);
                seen.total_bytes.store(total, Relaxed);
                !seen.stop.load(Relaxed)
            };
            let verified = match believe {
                Some(device) => {
                    pool.volume_repair_believing(&owned, &device, progress)
                        .await
                }
                None => pool.volume_verify(&owned, repair, progress).await,
            };
            // Who asked may have gone.
            let _ = report.send(verified);
        }));
        let reached = || {
            let (done, total) = (&shared.done_bytes, &shared.total_bytes);
            (done.load(Relaxed), total.load(Relaxed))
        };
        let verified = telling::wait(&result, sink, (name, "verify"), reached)
            .inspect_err(|_| shared.stop.store(true, Relaxed))?
            .ok_or_else(|| Failure::failed("the comparison did not finish"))?;
        let verified = match verified {
            Ok(verified) => verified,
            Err(error) => return Ok(Err(explain(&error))),
        };
        let found = Verified {
            volume: name.to_owned(),
            checked_bytes: verified.checked_bytes,
            skipped_bytes: verified.skipped_bytes,
            mismatched_bytes: verified.mismatched_bytes,
            repaired_bytes: verified.repaired_bytes,
            undecided_bytes: verified.undecided_bytes,
            mismatches: verified.mismatches,
            no_checksums: verified.no_checksums,
            keys_repaired: verified.keys.iter().filter(|key| key.repaired).count(),
            keys_stale: verified
                .keys
                .into_iter()
                .map(|difference| format!("{} ({})", difference.device_name, difference.problem))
                .collect(),
        };
        lock(&self.watch.differences).note(uuid, lun, &found);
        self.health_may_have_changed();
        self.audit.log().record(Event::VolumeVerified {
            volume: name.to_owned(),
            mismatched_bytes: found.mismatched_bytes,
            repaired_bytes: found.repaired_bytes,
            by: operator.clone(),
        });
        Ok(Ok(found))
    }
}
