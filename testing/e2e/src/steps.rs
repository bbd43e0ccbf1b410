//! The scenarios as steps of `cargo xtask test`.

use anyhow::{Context as _, Result};

use crate::context::{Context, gate_or_long};
use crate::targets::layout::Layout;
use crate::{
    cli, cluster, devices, domains, downgrade, guests, hostile, installed, kill9, libiscsi,
    metrics, page, power_cut, qemu, qemu_reconnect, servers, shared_disks, storage,
};

/// A step: what it returns is shown beside its result.
pub type Step = fn(&Context) -> Result<String>;

/// No scenario by name: all of them.
const NONE: &[&str] = &[];

/// Steps that are about the protocol, and would mostly wait for a disk to make their many small writes durable. Their twins of
/// the long runs do. The simulated hard disks must not be slowed down by the real one.
pub const IN_MEMORY: &[&str] = &["jobs", "libiscsi", "qemu", "servers-hard-disks", "thin"];

/// The steps by name.
///
/// `steps.txt` lists them for the runner, the longest first. Each line has a name, a load and a description, separated by tabs.
/// The load is the step's average use of processors in tenths, or `long` for a step that only `--long` runs.
pub const STEPS: &[(&str, Step)] = &[
    ("cli", cli::run),
    ("libiscsi", libiscsi::run_short),
    ("libiscsi-rest", |context| {
        libiscsi::run(context, libiscsi::REST)
    }),
    ("qemu", |context| {
        qemu::run_scenario(context, Layout::Linear)
    }),
    ("qemu-mirrors", |context| {
        qemu::run_scenario(context, Layout::StripedMirror)
    }),
    ("qemu-reconnect", qemu_reconnect::run),
    ("stuck", storage::stuck::run),
    ("tenants", crate::tenants::run),
    ("thin", crate::thin::run),
    ("hostile", |context| hostile::run(context, Layout::Linear)),
    ("metrics", metrics::run),
    ("kill9", |context| {
        kill9::run(context, Layout::Linear, gate_or_long(12, 200))
    }),
    ("layouts", |context| {
        let layout = Layout::StripedMirror;
        let words = [
            hostile::run(context, layout).context("hostile")?,
            kill9::run(context, layout, 60).context("kill9")?,
        ];
        Ok(words.join("; "))
    }),
    ("kill9-moves", storage::kill9::run),
    ("jobs", crate::jobs::run),
    ("failing", storage::failing::run),
    ("devices", devices::run),
    ("devices-lio", devices::run_on_lio),
    ("devices-ceph", devices::run_on_ceph),
    ("checksums", crate::checksums::run),
    ("damaged", storage::damaged::run),
    ("operations", storage::operations::run),
    ("elsewhere", storage::elsewhere::run),
    ("renamed", storage::renamed::run),
    ("downgrade", downgrade::run),
    ("sites-upgrade", crate::sites_upgrade::run),
    ("encryption", crate::encryption::run),
    ("page", page::run),
    ("proxy", page::proxy::run),
    ("logrotate", crate::logrotate::run),
    ("proxmox", crate::proxmox::run),
    ("proxmox-nodes", crate::proxmox::nodes::run),
    ("csi", crate::kubernetes::controller::run),
    ("kubernetes", crate::kubernetes::cluster::run),
    ("recovery", storage::recovery::run),
    ("domains", domains::run),
    ("nodes", domains::nodes),
    ("shared", shared_disks::run),
    ("shared-health", shared_disks::run_prediction),
    ("shared-setup", shared_disks::run_setup),
    ("shared-off", shared_disks::run_switched_off),
    ("shared-ceph", shared_disks::run_on_ceph),
    ("shared-lio", shared_disks::run_on_lio),
    ("start", servers::run_first_page),
    ("servers", servers::run),
    ("servers-back", servers::run_ways_back),
    ("servers-backups", servers::run_backups),
    ("servers-hard-disks", servers::run_on_hard_disks),
    ("smart", crate::smart::run),
    ("power-cut", power_cut::run),
    ("guests", |context| guests::run(context, guests::SHORT)),
    ("guests-all", |context| guests::run(context, NONE)),
    ("clusters", |context| {
        let all: Vec<String> = cluster::names().map(str::to_owned).collect();
        cluster::run(context, &all).map(|()| all.join(", "))
    }),
    ("shared-many", shared_disks::run_many),
    ("platforms", servers::platforms::run),
    ("clients", servers::platforms::clients::run),
    ("servers-many", servers::run_many),
    ("servers-upgrade", servers::run_upgrade),
    ("servers-downgrade", servers::run_downgrade),
    ("servers-linux", servers::run_linux),
    ("servers-paths", servers::run_paths),
    ("servers-multipath", servers::run_multipath),
    ("node-check", servers::software::check::run),
    ("node-multipath", servers::software::node::run),
    ("postgres", servers::software::postgres::run),
    ("overload", servers::software::overload::run),
    ("sbd", servers::software::sbd::run),
    ("mpath-watchdog", servers::software::watchdog::run),
    (
        "split-fence-scsi",
        servers::software::split::with_fence_scsi,
    ),
    (
        "split-fence-mpath",
        servers::software::split::with_fence_mpath,
    ),
    ("gfs2-nvme", servers::software::gfs2::run),
    ("sanlock", servers::software::sanlock::run),
    ("ocfs2", servers::software::ocfs2::run),
    ("pr-helper", servers::software::pr_helper::run),
    ("libiscsi-new", servers::software::conformance::run),
    ("servers-installed", servers::run_installed),
    ("servers-hypervisors", servers::run_hypervisors),
    ("servers-drbd", servers::compare_with_drbd),
    ("shared-kernel", shared_disks::run_computers),
    ("shared-linux", shared_disks::run_linux),
    ("shared-nvme", shared_disks::run_nvme),
    ("arm64", crate::arm64::run),
    ("installed", |context| {
        installed::run(context).map(|()| "the packages are sound".to_owned())
    }),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_step_is_listed_once_with_its_load() {
        let mut listed = BTreeSet::new();
        for line in include_str!("../steps.txt").lines() {
            let fields: Vec<&str> = line.split('\t').collect();
            let [name, load, _description] = fields[..] else {
                panic!("this line does not have three fields: {line}");
            };
            assert!(
                load == "long" || matches!(load.parse::<u8>(), Ok(1..)),
                "{line}"
            );
            assert!(listed.insert(name), "{name} is listed twice");
        }
        assert_eq!(listed, STEPS.iter().map(|(name, _)| *name).collect());
    }
}
