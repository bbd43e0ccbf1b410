//! Which crate may depend on which. Dependencies that only tests have are not restricted.

use super::{Graph, Product, assert_none, products, reachable};

/// The folders in `crates`, from the bottom. No crate depends on one in a higher layer.
const LAYERS: [&str; 6] = [
    "core",
    "devices",
    "storage",
    "management",
    "service",
    "programs",
];

/// Each product crate, and the workspace crates that it may depend on.
#[rustfmt::skip]
const ALLOWED: &[(&str, &str)] = &[
    // core
    ("advice", ""),
    ("buffers", ""),
    ("diagnosis", ""),
    ("fencing", "iscsi_name"),
    ("figures", ""),
    ("iscsi", "buffers iscsi_name scsi"),
    ("iscsi_name", ""),
    ("nvme", "buffers iscsi_name reservation scsi"),
    ("planted", ""),
    ("pool_model", ""),
    ("reservation", ""),
    ("scsi", "iscsi_name"),
    ("thin_table", ""),
    // devices
    ("block", "buffers random"),
    ("initiator", "iscsi nvme reservation scsi"),
    ("iscsi_disk", "block iscsi iscsi_name reactor scsi scsi_client"),
    ("rbd_disk", "block reactor"),
    ("reactor", "block"),
    ("scsi_client", "block scsi"),
    // storage
    ("job_engine", "block pool_device pool_model"),
    ("logical_unit", "block buffers figures iscsi_name reservation scsi volume_manager"),
    ("mirror", "block buffers job_engine page_store pool_config pool_device"),
    ("page_store", "block pool_device"),
    ("pool_config", "block iscsi_name page_store pool_device pool_model"),
    ("pool_device", "block diagnosis figures pool_model"),
    ("private_region", "block page_store pool_config pool_device reservation"),
    ("replication", "block fencing iscsi_name pool_device reservation volume_manager"),
    ("upkeep", "block job_engine page_store pool_config pool_device pool_model private_region volume volume_manager"),
    ("volume", "block buffers job_engine mirror page_store pool_config pool_device private_region thin_table"),
    ("volume_manager", "block diagnosis figures iscsi_name job_engine page_store pool_config pool_device pool_model private_region \
        reservation thin_table volume"),
    // management
    ("api", "fencing iscsi_name nvme pool_model reservation"),
    ("client", "api host tls"),
    ("event_log", "api host"),
    ("host", "api iscsi iscsi_name"),
    ("monitoring", "api block event_log figures host logical_unit tls volume_manager"),
    ("server", "api host tls"),
    ("tls", "api host"),
    // service
    ("cluster", "api block credentials daemon_process data_path diagnosis disks event_log fencing host iscsi_name links \
        logical_unit monitoring portals reactor reservation stonith tls volume_manager"),
    ("credentials", "api host iscsi monitoring"),
    ("daemon", "api block buffers client cluster credentials daemon_process disks event_log fencing host iscsi iscsi_name portals links \
        logical_unit monitoring reactor receipts replication reservation server sites stonith tenants tls upkeep volume_manager"),
    ("daemon_process", "api host reactor"),
    ("data_path", "disks links portals reactor"),
    ("disks", "api block host iscsi_disk iscsi_name links rbd_disk reactor scsi scsi_client volume_manager"),
    ("portals", "api block buffers host iscsi iscsi_name links logical_unit nvme reactor reservation scsi volume_manager"),
    ("links", "api block buffers diagnosis host reactor"),
    ("receipts", "api"),
    ("sites", "api host job_engine links replication"),
    ("stonith", "host"),
    ("tenants", "api credentials disks event_log host logical_unit monitoring portals reactor volume_manager"),
    // programs
    ("cli", "api client event_log fencing host images node pool_model tls"),
    ("csi", "api client scsi"),
    ("fence_agent", "api client fencing node tls"),
    ("images", "initiator iscsi iscsi_disk scsi"),
    ("node", "fencing scsi"),
    ("ringfence", "api cli daemon disks fence_agent host initiator iscsi nvme scsi test_features volume_manager"),
];

/// Every crate may depend on these.
const FOR_ALL: [&str; 2] = ["advice", "planted"];

/// Programs that only talk to a daemon.
const CLIENTS: [&str; 3] = ["cli", "csi", "fence_agent"];
/// What they never depend on, not even indirectly.
const NOT_FOR_CLIENTS: [&str; 4] = ["daemon", "server", "disks", "pool_device"];

fn faults(products: &[Product], table: &[(&str, &str)]) -> Vec<String> {
    let here = file!();
    let find = |name: &str| products.iter().find(|product| product.name == name);
    let height = |product: &Product| LAYERS.iter().position(|layer| *layer == product.layer);
    let graph = products.iter().map(|it| (it.name.clone(), it.uses.clone()));
    let graph: Graph = graph.collect();
    let mut faults = Vec::new();
    for (name, _) in table.iter().filter(|(name, _)| find(name).is_none()) {
        faults.push(format!(
            "{name} does not exist: remove its row from ALLOWED in {here}"
        ));
    }
    for product in products {
        let name = product.name.as_str();
        if height(product).is_none() {
            faults.push(format!(
                "{name} is in no layer: move it into one of {LAYERS:?}"
            ));
            continue;
        }
        let Some((_, allowed)) = table.iter().find(|(row, _)| *row == name) else {
            faults.push(format!(
                "{name} is new: add a row to ALLOWED in {here} with the crates that it may depend on, and describe it in \
                 ARCHITECTURE.md"
            ));
            continue;
        };
        for used in &product.uses {
            if find(used).and_then(height) > height(product) {
                faults.push(format!(
                    "{name} depends on {used}, which is in a higher layer: move what it needs into a lower crate"
                ));
            } else if !FOR_ALL.contains(&used.as_str()) && !allowed.split(' ').any(|it| it == used)
            {
                faults.push(format!(
                    "{name} may not depend on {used}: if the dependency is intended, add it to ALLOWED in {here}"
                ));
            }
        }
        for used in reachable(&graph, name) {
            if CLIENTS.contains(&name) && NOT_FOR_CLIENTS.contains(&used) {
                faults.push(format!(
                    "{name} must never reach {used}: `cargo tree -p {name} -e normal -i {used}` shows how it does"
                ));
            }
        }
    }
    faults
}

#[test]
fn crates_depend_only_on_what_they_may() {
    assert_none(&faults(&products(), ALLOWED));
}

#[test]
fn each_rule_is_enforced() {
    let product = |layer: &str, name: &str, uses: &[&str]| Product {
        name: name.into(),
        layer: layer.into(),
        folder: name.into(),
        uses: uses.iter().map(|&used| used.into()).collect(),
    };
    let products = [
        product("elsewhere", "stray", &[]),
        product("core", "fresh", &[]),
        product("core", "low", &["disks"]),
        product("service", "disks", &["fresh"]),
        product("programs", "cli", &["low"]),
    ];
    let table = [
        ("gone", ""),
        ("low", "disks"),
        ("disks", ""),
        ("cli", "low"),
    ];
    let faults = faults(&products, &table);
    let found: Vec<_> = faults.iter().flat_map(|it| it.split(':').next()).collect();
    let expected = [
        "gone does not exist",
        "stray is in no layer",
        "fresh is new",
        "low depends on disks, which is in a higher layer",
        "disks may not depend on fresh",
        "cli must never reach disks",
    ];
    assert_eq!(found, expected);
}
