//! The node service in a guest, with its kernel and open-iscsi. The scenario makes the calls of kubelet.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::driver::{
    ATTACH, CREATE, Controller, DELETE, DETACH, EXPAND, MANY_WRITERS, MIB, ONE_WRITER, at, block,
    file_system, of, program, size, volume,
};
use super::grpc::{FAILED_PRECONDITION, Message, Server, UNAVAILABLE, message};
use crate::guests::Lab;
use crate::vm::guest::Guest;

const SOCKET: &str = "/run/csi/csi.sock";
pub(super) const STAGE: &str = "Node/NodeStageVolume";
const UNSTAGE: &str = "Node/NodeUnstageVolume";
pub(super) const PUBLISH: &str = "Node/NodePublishVolume";
const UNPUBLISH: &str = "Node/NodeUnpublishVolume";
/// An emulated guest on a busy computer may take long for a login.
const PATIENT: &str = "--path-timeout 60";

impl Server for Guest {
    fn socket(&self) -> &Path {
        Path::new(SOCKET)
    }

    fn shell(&mut self, script: &str) -> Result<String> {
        self.ok(script)
    }
}

pub(super) fn restart(guest: &mut Guest, options: &str) -> Result<()> {
    guest.ok(&format!("killall -q -9 ringfence-csi; rm -f {SOCKET}; ringfence-csi node --endpoint unix://{SOCKET} {options} >> /tmp/csi.log 2>&1 &"))?;
    guest.wait_until(&format!("[ -S {SOCKET} ]"), 20, "cat /tmp/csi.log")
}

/// A volume that the controller has attached to the guest.
pub(super) struct Attached {
    pub(super) id: String,
    context: Vec<(String, String)>,
    capability: Message,
    attributes: Vec<(String, String)>,
}

impl Attached {
    pub(super) fn new(csi: &mut Controller, guest: &Guest, request: &Message) -> Result<Self> {
        let (created, capability) = (csi.twice(CREATE, request)?.get(1), request.get(3));
        let (id, attributes) = (created.text(2), created.map(3));
        let attach = at(&id, &guest.initiator)
            .with(3, &capability)
            .with_map(6, &attributes);
        Ok(Self {
            context: csi.twice(ATTACH, &attach)?.map(1),
            id,
            capability,
            attributes,
        })
    }

    pub(super) fn staging(&self) -> String {
        format!("/run/{}", self.id)
    }

    pub(super) fn stage(&self) -> Message {
        of(&self.id)
            .with_map(2, &self.context)
            .with_text(3, &self.staging())
            .with(4, &self.capability)
            .with_map(6, &self.attributes)
    }

    pub(super) fn publish(&self, path: &str) -> Message {
        of(&self.id)
            .with_map(2, &self.context)
            .with_text(3, &self.staging())
            .with_text(4, path)
            .with(5, &self.capability)
    }

    pub(super) fn remove(&self, guest: &mut Guest, paths: &[&str]) -> Result<()> {
        for path in paths {
            guest.twice(UNPUBLISH, &at(&self.id, path))?;
        }
        guest
            .twice(UNSTAGE, &at(&self.id, &self.staging()))
            .map(drop)
    }
}

/// Runs the scenario in the second guest.
///
/// # Errors
/// The driver does something wrong.
pub fn run(lab: &mut Lab) -> Result<()> {
    lab.install(1, &program()?)?;
    let daemon = lab
        .target
        .ringfence()
        .context("the driver needs ringfence")?;
    daemon.add_device("csi", "2G")?;
    let (mut csi, guest) = (Controller::start(daemon, &lab.network)?, &mut lab.guests[1]);
    restart(guest, PATIENT)?;
    ensure!(guest.twice("Node/NodeGetInfo", &message())?.text(1) == guest.initiator);
    mounts(&mut csi, guest, "ext4").context("ext4")?;
    if random::is_long() {
        mounts(&mut csi, guest, "xfs").context("xfs")?;
    }
    spares_data(&mut csi, guest)?;
    pods_fence_each_other(&mut csi, guest)?;
    a_hot_plugged_disk_outlasts_its_pod(&mut csi, guest)?;
    ends_without_leftovers(guest)
}

pub(super) fn ends_without_leftovers(guest: &mut Guest) -> Result<()> {
    let left = guest.run(
        "killall ringfence-csi; find /sys/class/iscsi_session /sys/class/nvme /run/csi/attachments -mindepth 1 2> /dev/null; \
         ls /sys/block | grep dm-; find /etc/iscsi -name 'ringfence-*'",
    )?;
    ensure!(
        left.text.trim().is_empty(),
        "the driver has left behind: {}",
        left.text
    );
    Ok(())
}

fn mounts(csi: &mut Controller, guest: &mut Guest, kind: &str) -> Result<()> {
    let capability = file_system(kind, ONE_WRITER);
    let disk = Attached::new(csi, guest, &volume(kind, 304, &capability))?;
    guest.twice(STAGE, &disk.stage())?;
    guest.twice(PUBLISH, &disk.publish("/run/pod"))?;
    guest.twice(PUBLISH, &disk.publish("/run/reader").with_number(6, 1))?;
    guest.ok("echo kept > /run/pod/file && sync && grep kept /run/reader/file && ! touch /run/reader/other")?;
    restart(guest, PATIENT)?;
    csi.twice(EXPAND, &of(&disk.id).with(2, &size(480)))?;
    guest.twice(
        "Node/NodeExpandVolume",
        &at(&disk.id, "/run/pod").with(3, &size(480)),
    )?;
    let total = guest
        .twice("Node/NodeGetVolumeStats", &at(&disk.id, "/run/pod"))?
        .all(1)[0]
        .number(2);
    ensure!(
        (400 * MIB..480 * MIB).contains(&total),
        "the file system has {total} bytes"
    );
    let request = volume(&format!("{kind}-clone"), 480, &capability)
        .with(6, &message().with(2, &of(&disk.id)));
    let clone = Attached::new(csi, guest, &request)?;
    guest.twice(STAGE, &clone.stage())?;
    // A discovery binds other storage to each interface that is listed.
    guest.ok("ls /etc/iscsi/ifaces/ringfence-* && ! iscsiadm -m iface | grep ^ringfence")?;
    // The node is detached and attached again, while it still has the old mount.
    csi.twice(DETACH, &at(&clone.id, &guest.initiator))?;
    let clone = Attached::new(csi, guest, &request)?;
    guest.twice(STAGE, &clone.stage())?;
    disk.remove(guest, &["/run/pod", "/run/reader"])?;
    guest.ok(&format!(
        "cd {} && grep kept file && touch new && sync",
        clone.staging()
    ))?;
    clone.remove(guest, &[])?;
    csi.twice(DETACH, &at(&clone.id, &guest.initiator))?;
    csi.twice(DELETE, &of(&clone.id)).map(drop)
}

/// Neither a disk with unknown data nor another volume at the same LUN is formatted.
fn spares_data(csi: &mut Controller, guest: &mut Guest) -> Result<()> {
    let mut disk = Attached::new(csi, guest, &volume("raw", 16, &block(ONE_WRITER)))?;
    guest.twice(STAGE, &disk.stage())?;
    guest.twice(PUBLISH, &disk.publish("/run/raw"))?;
    // A reader does not take the device from the writer. The step `kubernetes` shows that it cannot write itself.
    guest.twice(PUBLISH, &disk.publish("/run/reader").with_number(6, 1))?;
    ensure!(
        guest.can_write("/run/raw")?,
        "the writer has lost its device"
    );
    guest.twice(UNPUBLISH, &at(&disk.id, "/run/reader"))?;
    let for_one_pod = Attached {
        id: disk.id.clone(),
        context: disk.context.clone(),
        capability: block(6),
        attributes: Vec::new(),
    };
    guest.twice(PUBLISH, &for_one_pod.publish("/run/raw"))?;
    guest.refuses(
        PUBLISH,
        &for_one_pod.publish("/run/other"),
        FAILED_PRECONDITION,
        "for one pod",
    )?;
    guest.ok("echo database | dd of=/run/raw seek=9 conv=fsync,notrunc && [ -b /run/raw ]")?;
    disk.remove(guest, &["/run/raw"])?;
    disk.capability = file_system("ext4", ONE_WRITER);
    guest.refuses(STAGE, &disk.stage(), FAILED_PRECONDITION, "has data")?;
    guest.refuses(
        PUBLISH,
        &disk.publish("/run/pod"),
        FAILED_PRECONDITION,
        "not staged",
    )?;
    disk.remove(guest, &[])?;
    disk.context.retain(|(key, _)| key != "naa");
    disk.context.push(("naa".to_owned(), "6".repeat(32)));
    guest.refuses(STAGE, &disk.stage(), UNAVAILABLE, "instead of")?;
    disk.remove(guest, &[])
}

/// KubeVirt makes a device file of its own from the first attachment pod's, and replaces that pod at each hot-plug.
fn a_hot_plugged_disk_outlasts_its_pod(csi: &mut Controller, guest: &mut Guest) -> Result<()> {
    let request =
        volume("plugged", 16, &block(MANY_WRITERS)).with_map(4, &[("reservations", "true")]);
    let disk = Attached::new(csi, guest, &request)?;
    let publish = |number: u128| {
        let pod = [
            (
                "csi.storage.k8s.io/pod.uid",
                uuid::Uuid::from_u128(number).to_string(),
            ),
            ("csi.storage.k8s.io/pod.name", format!("hp-volume-{number}")),
        ];
        disk.publish(&format!("/run/hp{number}")).with_map(8, &pod)
    };
    guest.twice(STAGE, &disk.stage())?;
    guest.twice(PUBLISH, &publish(1))?;
    guest.ok("mknod /dev/plugged b $(printf '%d %d' $(stat -c '0x%t 0x%T' /run/hp1))")?;
    guest.ok("sleep 600 < /dev/plugged > /dev/null 2>&1 & echo $! > /run/plugged.pid")?;
    for number in [2, 3] {
        guest.twice(PUBLISH, &publish(number))?;
        guest.twice(UNPUBLISH, &at(&disk.id, &format!("/run/hp{}", number - 1)))?;
        ensure!(
            guest.can_write("/dev/plugged")?,
            "the device has gone with its pod"
        );
    }
    guest.ok("kill $(cat /run/plugged.pid); rm /dev/plugged")?;
    disk.remove(guest, &["/run/hp3"])
}

fn pods_fence_each_other(csi: &mut Controller, guest: &mut Guest) -> Result<()> {
    let disk = Attached::new(
        csi,
        guest,
        &volume("shared", 16, &block(MANY_WRITERS)).with_map(4, &[("reservations", "true")]),
    )?;
    guest.twice(STAGE, &disk.stage())?;
    for pod in [1, 2] {
        let uid = [(
            "csi.storage.k8s.io/pod.uid",
            uuid::Uuid::from_u128(pod).to_string(),
        )];
        guest.twice(
            PUBLISH,
            &disk.publish(&format!("/run/vm{pod}")).with_map(8, &uid),
        )?;
        guest.ok(&format!("sg_persist -o --register -S {pod} /run/vm{pod}"))?;
    }
    guest.ok("sg_persist -o --reserve -K 1 -T 5 /run/vm1 && sg_persist -o --preempt-abort -K 2 -S 1 -T 5 /run/vm2")?;
    ensure!(
        !guest.can_write("/run/vm1")? && guest.can_write("/run/vm2")?,
        "two pods on a node are one registrant"
    );
    disk.remove(guest, &["/run/vm1", "/run/vm2"])
}
