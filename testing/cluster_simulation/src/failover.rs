//! A fence survives a failover. A short random history may have neither, so this script makes them meet.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use simulated_kernel::{sleep, timeout};

use crate::crash_images;
use crate::forecast::wait_until_served;
use crate::guests::{self, Content, Place};
use crate::world::{Fault, World};

/// The active server fails during a fence, or just after it. A server that has only stood still resumes after the takeover,
/// with the victim's writes in its memory.
pub async fn fence_in_a_failover(world: Rc<World>) -> Result<()> {
    let (site, random) = (world.site(), &mut world.random());
    let active = &site.servers[0];
    site.request(json!({"op": "volume-create", "name": "shared", "size_bytes": 1 << 20, "thin": random.one_in(2)})).await?;
    let disk = guests::attach_paused(&world, Place::new(0, "shared"), Content::default()).await;
    // Otherwise the victim's writes would only wait for the first slab.
    disk.write(0, 4096).await?;
    site.wait_for_standby().await?;
    crash_images::start(&world).await?;
    disk.resume();
    guests::fence_under_way(&world).await;
    timeout(
        Duration::from_millis(50),
        active.host.after_disk_operations(random.within(1..=16)),
    )
    .await;
    if random.one_in(2) {
        let _fault = world.fault(Fault::PowerCut);
        active.cut_power();
        wait_until_served(&world).await?;
        active.start();
    } else {
        let _fault = world.fault(Fault::Freeze);
        let daemon = active.daemon().context("the active server has stopped")?;
        daemon.pause();
        site.wait_until_open().await?;
        // The guests give their paths up, and write through the new server.
        sleep(Duration::from_secs(4)).await;
        daemon.resume();
    }
    guests::finish(&world).await;
    Ok(())
}
