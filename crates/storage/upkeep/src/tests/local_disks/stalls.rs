//! A computer is silent for a moment, too short to be disconnected, and another one dies meanwhile.

use super::*;
use volume_manager::pool::repair::RepairAfter;
use volume_manager::pool::{jobs, repair};

#[test]
fn a_write_waits_for_a_silent_witness_when_the_other_server_dies() {
    let world = SimWorld::seeded(1);
    world.run(async {
        let site = Site::new(&world, "a1 b1 w1", 64, "a1").await;
        let (server, net) = (site.server().await, site.net.clone());
        server.add("b1").await.unwrap();
        server.add("w1").await.unwrap();
        jobs::add_mirror(&server.pool, "v", &[], None)
            .await
            .unwrap();
        site.until("the pool is protected", is_protected).await;
        // Commit a setting while the witness is unreachable, so that the witness's copy of the configuration is out of date.
        net.cut('a', 'w');
        let after = RepairAfter::Seconds(5);
        repair::set_after(&server.pool, after).await.unwrap();
        net.kill('b');
        spawn(async move {
            net.sleep(ms(100)).await;
            net.mend('a', 'w');
        });
        let volume = server.pool.volume("v").unwrap();
        let written = server.answer(volume.write(0, filled(1))).await;
        assert!(
            matches!(written, Some(Ok(()))),
            "{written:?}\n{}",
            site.story()
        );
    });
}
