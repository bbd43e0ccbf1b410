//! A pool whose record of servers and addresses cannot be read.

use std::sync::Arc;

use block::BlockDevice;
use serde_json::Value;
use uuid::Uuid;
use volume_manager::pool::documents;
use volume_manager::{DeviceSource, Pool};

use crate::common::{Daemon, wait_for};
use crate::snapshots::PORTAL;

const DAMAGED: &[u8] = br#"{"heads":"hunter2"}"#;

/// Replaces the document of a pool that nobody serves. Returns what it was before.
async fn replace<D: BlockDevice>(sources: Vec<DeviceSource<D>>, body: &[u8]) -> Option<Vec<u8>> {
    let pool = Pool::open(sources, Uuid::from_u128(1), reactor::clock())
        .await
        .unwrap();
    let before = documents::get(&pool, "heads", "heads").await;
    documents::keep(&pool, "heads", "heads", body.to_vec())
        .await
        .unwrap();
    pool.close().await.unwrap();
    before.map(|document| document.body)
}

fn replace_in(daemon: &Daemon, body: &'static [u8]) -> Option<Vec<u8>> {
    let path = daemon.path("d1.img");
    let replacing = async move {
        let device = Arc::new(reactor::FileDevice::open(&path, Default::default()).unwrap());
        let path = path.display().to_string();
        replace(vec![DeviceSource { path, device }], body).await
    };
    reactor::block_on(&reactor::Config::default(), replacing).unwrap()
}

/// The problem that has these words.
pub(crate) fn problem(daemon: &Daemon, words: &str) -> Value {
    wait_for("the problem", || {
        let health: Value =
            serde_json::from_slice(&daemon.run(&["health", "--json"]).stdout).ok()?;
        assert!(!health.to_string().contains("hunter2"), "{health}");
        health["problems"]
            .as_array()?
            .iter()
            .find(|it| it.to_string().contains(words))
            .cloned()
    })
}

#[test]
fn a_single_server_reports_it_and_does_not_overwrite_it() {
    let mut daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.json(&["volume", "create", "v", "--size", "1M"]);
    assert_eq!(daemon.terminate(), 0);
    replace_in(&daemon, DAMAGED);
    daemon.restart(&PORTAL);
    assert_eq!(problem(&daemon, "servers-record")["level"], "critical");
    assert_eq!(daemon.json(&["volume", "show", "v"])["health"], "good");
    let address = crate::common::held_address(41);
    let (ip, port) = address.split_once(':').unwrap();
    let refused = daemon.fails(1, &["pool", "address", "add", ip, "--tcp-port", port]);
    assert!(refused.contains("record of its servers"), "{refused}");
    assert_eq!(daemon.terminate(), 0);
    assert_eq!(replace_in(&daemon, DAMAGED).as_deref(), Some(DAMAGED));
}

#[test]
fn no_server_takes_a_shared_pool_over() {
    let (_storage, disks) = crate::shared_disks::storage();
    let [mut a, mut b] = crate::shared_disks::servers(&disks, [42, 43]);
    assert_eq!((b.daemon.terminate(), a.daemon.terminate()), (0, 0));
    let damaging = async move {
        let mut sources = Vec::new();
        for path in disks {
            let options = iscsi_disk::Options {
                initiator_name: "iqn.x:damage".to_owned(),
                port: "damage".to_owned(),
                secret: None,
            };
            let home = reactor::Handle::current().unwrap();
            let disk = iscsi_disk::IscsiDisk::open(path.parse().unwrap(), options, &home)
                .await
                .unwrap();
            disk.take(99).await.unwrap();
            sources.push(DeviceSource {
                path,
                device: Arc::new(disk),
            });
        }
        replace(sources, DAMAGED).await
    };
    assert!(
        reactor::block_on(&reactor::Config::default(), damaging)
            .unwrap()
            .is_some()
    );
    a.restart();
    problem(&a.daemon, "record of its servers");
    assert!(!a.serves());
}
