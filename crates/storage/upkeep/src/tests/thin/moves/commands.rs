//! Commands that wait for another job, and the checksums that come with a second copy.

use super::*;
use volume_manager::pool::jobs::CommandKind::{AddCopy, Migrate as Move};
use volume_manager::pool::jobs::{Command, CommandKind, JobName};
use volume_manager::pool::{devices, jobs};

async fn submit(
    pool: &TestPool,
    kind: CommandKind,
    devices: &[&str],
) -> Result<JobInfo, PoolError> {
    let command = Command {
        kind,
        request: to(devices, Some(MIB)),
        checksums: true,
        may_wait: true,
    };
    Ok(jobs::submit(pool, "v", command).await?.job)
}

async fn create(pool: &TestPool, thin: bool) -> Arc<Volume<SimDevice>> {
    let wanted = CreateVolume {
        thin,
        ..request("v", 2, 1, &["d0"])
    };
    let v = pool.volume_create(wanted).await.unwrap();
    put(&v, 0..20, 1).await;
    v
}

#[test]
fn commands_run_in_their_order_also_after_a_restart() {
    for is_thin in [false, true] {
        let world = SimWorld::seeded(6440);
        let (world, ids) = world.run(async {
            let (pool, _) = thin_pool(&world, &[64; 3]).await;
            let (v, mut ids) = (create(&pool, is_thin).await, Vec::new());
            submit(&pool, Move, &["d1"]).await.unwrap();
            jobs::control(&pool, "v", JobControl::Pause).await.unwrap();
            let confined = submit(&pool, AddCopy, &[]).await;
            assert!(
                matches!(confined, Err(PoolError::TooFewDevices { .. })),
                "{confined:?}"
            );
            assert!(submit(&pool, Move, &["unknown"]).await.is_err());
            for (kind, device) in [(Move, "d2"), (AddCopy, "d0"), (AddCopy, "d1")] {
                let job = submit(&pool, kind, &[device]).await.unwrap();
                assert!(
                    matches!(job.state, JobState::Queued { .. }) && job.to == [device],
                    "{job:?}"
                );
                ids.push(job.id);
            }
            jobs::control_of(&pool, "v", ids.pop(), JobControl::Cancel)
                .await
                .unwrap();
            let removed = devices::remove(&pool, "d2").await.unwrap_err();
            let repeated = submit(&pool, AddCopy, &["d0"]).await.unwrap_err();
            for (refusal, id) in [removed, repeated].iter().zip(&ids) {
                let advice = format!("job cancel v --job {id}");
                assert!(refusal.to_string().contains(&advice), "{refusal}");
            }
            assert!(v.record().checksums.is_none());
            (world.after(block::simulation::Stop::PowerCut, 1), ids)
        });
        world.run(async {
            let (pool, events) = restart(&world, &[0, 1, 2]).await;
            jobs::control(&pool, "v", JobControl::Resume).await.unwrap();
            jobs_end(&world, &pool).await;
            for job in &ids {
                assert!(events.any(|it| matches!(it, PoolEvent::JobDone { id, .. } if id == job)));
            }
            assert_eq!(copies_of(&pool, "v").await, ["d0", "d2"]);
            let v = pool.volume("v").unwrap();
            assert!(v.record().checksums.is_some() && v.record().resume.is_empty());
            assert_holds(&v, 0..20, 1).await;
        });
    }
}

#[test]
fn a_refused_copy_never_turns_checksums_on() {
    for is_thin in [false, true] {
        let world = SimWorld::seeded(6450);
        world.run(async {
            let (pool, _) = thin_pool(&world, &[64; 2]).await;
            let v = create(&pool, is_thin).await;
            let before = v.record();
            assert!(submit(&pool, AddCopy, &[]).await.is_err());
            // A commit would have replaced the `Arc` of the record, so nothing was committed.
            assert!(Arc::ptr_eq(&before, &v.record()));
            let job = submit(&pool, AddCopy, &["d1"]).await.unwrap();
            assert!(job.kind == JobName::AddMirror && v.record().checksums.is_some());
        });
    }
}
