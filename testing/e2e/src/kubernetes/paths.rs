//! The node service with two paths over iSCSI and NVMe/TCP, with LUKS and CHAP, and with file systems that need a check.

use std::os::unix::fs::PermissionsExt;

use anyhow::{Context as _, Result, ensure};
use tools::process::wait_for;

use super::driver::{
    Controller, DETACH, EXPAND, MANY_WRITERS, MIB, ONE_WRITER, at, block, file_system, of, program,
    size, volume,
};
use super::grpc::{FAILED_PRECONDITION, INVALID_ARGUMENT, Message, Server, message};
use super::node::{Attached, PUBLISH, STAGE, ends_without_leftovers, restart};
use crate::guests::Lab;
use crate::vm::guest::Guest;
use crate::vm::network::{Network, portal};

const OPTIONS: &str = "--needs iscsi,multipath,nvme --path-timeout 12 --http :9864";
const PASSPHRASE: &str = "open sesame";
const CHAP_SECRET: &str = "correct-horse-battery";
const MULTIPATH: &str = include_str!("../../../../proxmox/etc/multipath.conf");

/// Each program that gets a secret first notes its arguments.
const NOTE_ARGUMENTS: &str = r#"for program in iscsiadm cryptsetup; do
    printf '#!/bin/sh\necho "$0 $*" >> /tmp/arguments\nexec %s "$@"\n' $(command -v $program) > /tmp/new
    install /tmp/new /usr/local/sbin/$program
done"#;

struct Rig<'a> {
    csi: Controller,
    guest: &'a mut Guest,
    network: &'a Network,
}

/// Runs the scenario in the first guest. It leaves a tenant in the pool.
///
/// # Errors
/// The driver does something wrong.
pub fn run(lab: &mut Lab) -> Result<()> {
    lab.install(0, &program()?)?;
    let daemon = lab
        .target
        .ringfence()
        .context("the driver needs ringfence")?;
    daemon.add_device("csi-paths", "1G")?;
    let secret = daemon.path("secret");
    std::fs::write(&secret, CHAP_SECRET)?;
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600))?;
    daemon.cli_ok(&["tenant", "create", "chap", "--quota", "1G"])?;
    daemon.cli_ok(&[
        "--tenant",
        "chap",
        "chap",
        "add",
        "node",
        "--secret-file",
        &secret.to_string_lossy(),
    ])?;
    let csi = Controller::with_tenant(daemon, &lab.network, Some("chap"))?;
    let mut rig = Rig {
        csi,
        guest: &mut lab.guests[0],
        network: &lab.network,
    };
    rig.waits_for_multipathd().context("the start")?;
    for (protocol, pool) in [("iscsi", "chap"), ("nvme", "default")] {
        rig.two_paths(protocol, pool).context(protocol)?;
    }
    rig.pods_share_no_map().context("two pods")?;
    rig.checks_file_systems().context("checks")?;
    rig.removes_abandoned().context("an abandoned volume")?;
    let arguments = rig.guest.ok("cat /tmp/arguments")?;
    ensure!(
        arguments.contains("luksFormat") && arguments.contains("auth.password"),
        "{arguments}"
    );
    ensure!(
        !arguments.contains(PASSPHRASE) && !arguments.contains(CHAP_SECRET),
        "{arguments}"
    );
    let metrics = rig.guest.ok("curl -sf localhost:9864/metrics")?;
    ensure!(
        metrics.contains(r#"ringfence_csi_calls_total{method="NodeStageVolume",code="Ok"}"#),
        "{metrics}"
    );
    ends_without_leftovers(rig.guest)
}

impl Rig<'_> {
    fn waits_for_multipathd(&mut self) -> Result<()> {
        self.guest.ok(NOTE_ARGUMENTS)?;
        restart(self.guest, OPTIONS)?;
        self.guest.wait_until(
            "curl -s localhost:9864/readyz | grep 'multipathd is not'",
            20,
            "cat /tmp/csi.log",
        )?;
        ensure!(
            self.guest
                .twice("Identity/Probe", &message())?
                .get(1)
                .number(1)
                == 0
        );
        // Debian's defaults, with which multipathd takes no disk by itself.
        self.guest.ok("mv /etc/multipath.conf /tmp && multipathd")?;
        self.guest
            .wait_until("curl -sf localhost:9864/readyz", 60, "cat /tmp/csi.log")?;
        let request = volume("impatient", 8, &file_system("ext4", ONE_WRITER))
            .with_map(4, &[("multipath", "true")]);
        let disk = Attached::new(&mut self.csi, self.guest, &request)?;
        self.guest.refuses(
            STAGE,
            &disk.stage(),
            FAILED_PRECONDITION,
            "during a failover",
        )?;
        self.guest.put("/etc/multipath.conf", "644", MULTIPATH)?;
        self.guest.ok("multipathd reconfigure")?;
        self.guest.wait_until(
            "multipathd show maps raw format %Q | grep chk",
            60,
            "multipath -ll",
        )?;
        self.guest.twice(STAGE, &disk.stage())?;
        disk.remove(self.guest, &[])
    }

    /// Waits until the condition of the volume at `/run/pod` has these words.
    fn await_condition(&mut self, disk: &Attached, words: &str) -> Result<Message> {
        let mut last = message();
        let found = wait_for(words, std::time::Duration::from_secs(180), || {
            last = self
                .guest
                .call("Node/NodeGetVolumeStats", &at(&disk.id, "/run/pod"))
                .ok()?
                .ok()?;
            last.get(2).text(2).contains(words).then_some(())
        });
        found.with_context(|| last.get(2).text(2)).map(|()| last)
    }

    fn two_paths(&mut self, protocol: &str, pool: &str) -> Result<()> {
        let class = [
            ("protocol", protocol),
            ("pool", pool),
            ("multipath", "true"),
            ("encrypted", "true"),
            ("mkfsOptions", "-L  chosen"),
        ];
        let request = |name: &str, mib| {
            volume(
                &format!("{protocol}-{name}"),
                mib,
                &file_system("ext4", ONE_WRITER),
            )
            .with_map(4, &class)
        };
        let stage = |disk: &Attached, passphrase| {
            let secrets = [
                ("passphrase", passphrase),
                ("username", "node"),
                ("password", CHAP_SECRET),
            ];
            disk.stage()
                .with_map(5, &secrets[..if pool == "chap" { 3 } else { 1 }])
        };
        let disk = Attached::new(&mut self.csi, self.guest, &request("disk", 48))?;
        self.guest
            .refuses(STAGE, &disk.stage(), INVALID_ARGUMENT, "passphrase")?;

        self.network.set_link(1, 0, false)?;
        self.guest.twice(STAGE, &stage(&disk, PASSPHRASE))?;
        self.guest.twice(PUBLISH, &disk.publish("/run/pod"))?;
        self.await_condition(&disk, &format!("paths are down: {}", portal(0).ip()))?;
        self.network.set_link(1, 0, true)?;
        // The driver has no secret after a restart.
        restart(self.guest, OPTIONS)?;
        self.await_condition(&disk, "healthy")?;
        self.network.set_link(1, 1, false)?;
        self.guest
            .ok("echo plain-marker > /run/pod/file && sync /run/pod/file /run/pod")?;
        self.await_condition(&disk, &format!("paths are down: {}", portal(1).ip()))?;
        self.network.set_link(1, 1, true)?;
        self.await_condition(&disk, "healthy")?;
        self.guest.ok(
            "set -e; top=$(findmnt -no SOURCE /run/pod); raw=/dev/$(ls /sys/block/$(basename $(realpath $top))/slaves); \
             [ $(e2label $top) = chosen ]; grep -qa plain-marker $top; [ $(grep -ca plain-marker $raw) = 0 ]",
        )?;

        self.csi.twice(EXPAND, &of(&disk.id).with(2, &size(96)))?;
        self.guest.twice(
            "Node/NodeExpandVolume",
            &at(&disk.id, "/run/pod").with(3, &size(96)),
        )?;
        let total = self.await_condition(&disk, "healthy")?.all(1)[0].number(2);
        ensure!(
            (60 * MIB..80 * MIB).contains(&total),
            "the file system has {total} bytes"
        );

        let request = request("clone", 96).with(6, &message().with(2, &of(&disk.id)));
        let clone = Attached::new(&mut self.csi, self.guest, &request)?;
        self.guest.refuses(
            STAGE,
            &stage(&clone, "wrong"),
            FAILED_PRECONDITION,
            "does not open",
        )?;
        self.guest.twice(STAGE, &stage(&clone, PASSPHRASE))?;
        // The node is fenced with a write in its cache, and gets the volume again.
        self.guest
            .ok(&format!("echo late > {}/late", clone.staging()))?;
        self.csi
            .twice(DETACH, &at(&clone.id, &self.guest.initiator))?;
        let clone = Attached::new(&mut self.csi, self.guest, &request)?;
        self.guest.twice(STAGE, &stage(&clone, PASSPHRASE))?;
        self.guest.ok(&format!(
            "cd {} && grep plain-marker file && touch new && sync new",
            clone.staging()
        ))?;
        clone.remove(self.guest, &[])?;
        disk.remove(self.guest, &["/run/pod"])
    }

    /// multipathd joins the disks of two pods, because they have one identifier. The driver must separate them again.
    fn pods_share_no_map(&mut self) -> Result<()> {
        let request =
            volume("pods", 8, &block(MANY_WRITERS)).with_map(4, &[("reservations", "true")]);
        let disk = Attached::new(&mut self.csi, self.guest, &request)?;
        self.guest.twice(STAGE, &disk.stage())?;
        for pod in [1, 2] {
            let uid = [(
                "csi.storage.k8s.io/pod.uid",
                uuid::Uuid::from_u128(pod).to_string(),
            )];
            let publish = disk.publish(&format!("/run/vm{pod}")).with_map(8, &uid);
            self.guest.twice(PUBLISH, &publish)?;
        }
        // The driver is stopped until the map is there.
        self.guest.ok("killall -STOP ringfence-csi")?;
        self.guest.wait_until(
            "for it in $(lsblk -ndo NAME /run/vm1 /run/vm2); do multipath -a /dev/$it; multipathd add path $it; done; \
             [ $(ls /sys/block/dm-*/slaves | wc -l) = 2 ]",
            30,
            "multipath -ll; lsblk",
        )?;
        self.guest.ok("killall -CONT ringfence-csi")?;
        self.guest.wait_until(
            "! ls /sys/block | grep dm-",
            30,
            "multipath -ll; cat /tmp/csi.log",
        )?;
        let timeouts = "cat /sys/class/iscsi_session/*/recovery_tmo";
        let configured = "sed -n 's/^node.session.timeo.replacement_timeout = //p' /etc/iscsi/nodes/*/*/ringfence-*";
        self.guest.wait_until(
            &format!("[ \"$({timeouts})\" = \"$({configured})\" ]"),
            30,
            timeouts,
        )?;
        ensure!(self.guest.can_write("/run/vm1")? && self.guest.can_write("/run/vm2")?);
        disk.remove(self.guest, &["/run/vm1", "/run/vm2"])
    }

    /// kubelet unstages no volume whose staging has failed. A volume that was staged before must stay.
    fn removes_abandoned(&mut self) -> Result<()> {
        const RECORDS: &str = "/run/csi/attachments";
        let mut attach = |name, capability: &Message| {
            Attached::new(&mut self.csi, self.guest, &volume(name, 16, capability))
        };
        let ext4 = file_system("ext4", ONE_WRITER);
        let (used, raw, failed) = (
            attach("used", &ext4)?,
            attach("used-raw", &block(ONE_WRITER))?,
            attach("failed", &ext4)?,
        );
        self.guest.twice(STAGE, &raw.stage())?;
        self.guest.twice(STAGE, &used.stage())?;
        self.guest.twice(STAGE, &failed.stage())?;
        let damage = |disk: &Attached| {
            let path = disk.staging();
            format!(
                "device=$(findmnt -no SOURCE {path}); umount {path}; dd if=/dev/zero of=$device bs=2k count=1 conv=fsync"
            )
        };
        self.guest.ok(&damage(&used))?;
        self.guest.ok(&damage(&failed))?;
        failed.remove(self.guest, &[])?;
        self.guest.ok("ls /sys/block > /tmp/before")?;
        for disk in [&used, &failed] {
            self.guest
                .refuses(STAGE, &disk.stage(), FAILED_PRECONDITION, "no file system")?;
        }
        let count = |wanted| {
            format!(
                "[ $(ls {RECORDS} | wc -l) = {wanted} ] && [ $(ls /sys/class/iscsi_session | wc -l) = {wanted} ]"
            )
        };
        // The disk is open for two rounds of the driver's upkeep, as during a repair.
        self.guest.ok(&format!(
            "(touch -d '1 hour ago' {RECORDS}/*; sleep 12; {}) < /dev/$(ls /sys/block | grep -vxFf /tmp/before)",
            count(3)
        ))?;
        self.guest.wait_until(&count(2), 60, "cat /tmp/csi.log")?;
        self.guest
            .ok(&format!("! grep -r {} {RECORDS}", failed.id))?;
        used.remove(self.guest, &[])?;
        raw.remove(self.guest, &[])
    }

    fn checks_file_systems(&mut self) -> Result<()> {
        let disk = Attached::new(
            &mut self.csi,
            self.guest,
            &volume("checked", 16, &file_system("ext4", ONE_WRITER)),
        )?;
        let damage = |request: &str| {
            let (path, change) = (
                disk.staging(),
                format!("debugfs -w -R '{request}' $device; debugfs -w -R 'ssv state 2' $device"),
            );
            format!(
                "set -e; device=$(findmnt -no SOURCE {path}); touch {path}/file; umount {path}; {change}"
            )
        };
        self.guest.twice(STAGE, &disk.stage())?;
        self.guest.ok(&damage("sif file links_count 5"))?;
        self.guest.twice(STAGE, &disk.stage())?;
        self.guest
            .ok(&format!("[ $(stat -c %h {}/file) = 1 ]", disk.staging()))?;
        self.guest.ok(&damage("clri <2>"))?;
        self.guest
            .refuses(STAGE, &disk.stage(), FAILED_PRECONDITION, "e2fsck -f")?;
        disk.remove(self.guest, &[])
    }
}
