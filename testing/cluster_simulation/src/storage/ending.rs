//! What the pool must reach by itself when the faults have ended.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::pool::{Pool, text};
use crate::world::{eventually, items};

/// Whether a job waits for room that this pool may really lack.
pub fn lacks_room(pool: &Pool, job: &Value) -> bool {
    let is_for_room = ["room", "space", "free"]
        .iter()
        .any(|it| text(&job["reason"]).contains(it));
    pool.is_small() && job["state"] == "stalled" && is_for_room
}

pub async fn jobs_end(pool: &Pool) -> Result<()> {
    eventually("every job has ended and every copy is complete", async || {
        let jobs = pool.jobs().await?;
        pool.try_devices().await?;
        for job in items(&jobs).filter(|it| it["limit_bytes_per_second"].is_u64()) {
            let unlimited = json!({"rate": null});
            _ = pool.ask(json!({"op": "job-control", "volume": job["volume"], "job": job["id"], "action": unlimited})).await;
        }
        for job in items(&jobs).filter(|it| lacks_room(pool, it)) {
            pool.change(json!({"op": "job-control", "volume": job["volume"], "job": job["id"], "action": "cancel"})).await?;
        }
        for volume in items(&pool.volumes().await?) {
            ensure!(items(&volume["plexes"]).all(|it| it["state"] == "attached"), "{volume}; the jobs are {jobs}");
        }
        // Replication begins a new transfer whenever it is due.
        ensure!(items(&jobs).all(|it| it["job"] == "send" || it["job"] == "receive"), "{jobs}");
        Ok(())
    })
    .await
}

/// No crash may leave copies that differ, or a block that fails its checksum.
pub async fn copies_agree(pool: &Pool) -> Result<()> {
    let verified = eventually("a verification reads all copies", async || {
        let verified = pool.ask(json!({"op": "volume-verify-all"})).await?;
        ensure!(
            items(&verified["volumes"]).all(|it| it["skipped_bytes"] == 0),
            "{verified}"
        );
        Ok(verified)
    })
    .await?;
    for volume in items(&verified["volumes"]) {
        let differs = volume["mismatched_bytes"] != volume["repaired_bytes"];
        ensure!(
            !differs && items(&volume["damaged"]).next().is_none(),
            "the verification has found {volume}"
        );
    }
    Ok(())
}

/// Only volumes that still exist, such as a mailbox or replicated ones, may take space.
pub async fn space_returns(pool: &Pool) -> Result<()> {
    eventually("the space of the deleted volumes is free", async || {
        let volumes = pool.volumes().await?;
        let devices = pool.ask(json!({"op": "device-list"})).await?;
        for user in
            items(&devices).flat_map(|it| items(&it["volumes"]).chain(items(&it["keys_of"])))
        {
            let has_owner = items(&volumes).any(|it| match text(user).split_once(':') {
                Some(("slab", _)) => it["thin"] == true,
                Some((owner, _)) => it["name"] == owner,
                None => it["name"] == *user,
            });
            ensure!(has_owner, "{user} is still on a device");
        }
        let space = pool.ask(json!({"op": "pool-space"})).await?;
        ensure!(
            items(&space["groups"]).all(|it| it["volumes"] != 0),
            "{space}"
        );
        ensure!(volumes != json!([]) || space["used_bytes"] == 0, "{space}");
        Ok(())
    })
    .await
}
