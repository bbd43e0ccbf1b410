//! The controller against a daemon. What it grants and takes away is checked with iSCSI sessions.

use anyhow::{Context as _, Result, ensure};
use tools::daemon::TARGET_NAME;

use super::driver::{
    API, ATTACH, CREATE, Controller, DELETE, DETACH, EXPAND, MANY_WRITERS, MIB, ONE_WRITER, at,
    block, file_system, of, size, volume,
};
use super::grpc::{
    ALREADY_EXISTS, FAILED_PRECONDITION, INVALID_ARGUMENT, Message, NOT_FOUND, RESOURCE_EXHAUSTED,
    Server, UNAVAILABLE, message,
};
use crate::context::Context;
use crate::servers::lab::eventually;
use crate::targets::Target;
use crate::targets::ringfence::Ringfence;
use crate::vm::network::{Network, portal};
use crate::wire::{Identity, Session, read16, write16};

pub(crate) const NODES: [&str; 2] = [
    "iqn.2026-11.dev.ringfence.test:n1",
    "iqn.2026-11.dev.ringfence.test:n10",
];

/// A volume as an initiator has it.
pub(crate) struct Disk {
    session: Session,
    lun: u16,
}

impl Disk {
    /// `pod` is what a pod adds to the name of the attachment.
    fn open(pod: &str, context: &[(String, String)]) -> Result<Self> {
        Self::open_at(portal(0), TARGET_NAME, pod, context)
    }

    /// The same for an attachment that must name this portal and this target.
    pub(crate) fn open_at(
        address: std::net::SocketAddr,
        target: &str,
        pod: &str,
        context: &[(String, String)],
    ) -> Result<Self> {
        let value = |key: &str| {
            context
                .iter()
                .find(|entry| entry.0 == key)
                .map(|entry| &entry.1)
                .context(key.to_owned())
        };
        let lun: u16 = value("lun")?.parse()?;
        ensure!(
            *value("portal")? == address.to_string() && value("target")? == target,
            "{context:?}"
        );
        let identity = Identity {
            initiator: format!("{}{pod}", value("initiator")?),
            isid: [0x80, 0, 0, 0, 0, lun.to_le_bytes()[0]],
        };
        let mut session = Session::login(address, &identity, target)?;
        session.clear_attentions(lun)?;
        Ok(Self { session, lun })
    }

    /// Whether the write succeeds, after any unit attentions.
    pub(crate) fn writes(&mut self, byte: u8) -> Result<bool> {
        loop {
            let reply = self
                .session
                .command(self.lun, &write16(0, 1), &[byte; 512], 0)?;
            if reply.sense_codes().0 != 6 {
                return Ok(reply.status == 0);
            }
        }
    }

    pub(crate) fn has(&mut self, byte: u8) -> Result<bool> {
        Ok(self
            .session
            .command(self.lun, &read16(0, 1), &[], 512)?
            .data
            == [byte; 512])
    }

    /// Registers, and reserves for registrants only.
    fn reserve(&mut self) -> Result<()> {
        for (action, key_at) in [(0, 15), (1, 7)] {
            let mut keys = [0; 24];
            keys[key_at] = 7;
            let reply = self.session.command(
                self.lun,
                &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0],
                &keys,
                0,
            )?;
            ensure!(reply.status == 0, "{reply:?}");
        }
        Ok(())
    }
}

/// Runs the scenarios.
///
/// # Errors
/// One of them fails.
pub fn run(context: &Context) -> Result<String> {
    let network = Network::create()?;
    network.enter()?;
    let mut daemon = Ringfence::new(
        context.ringfence()?,
        &context.folder("csi")?,
        vec![portal(0)],
    )?
    .with_arguments(&["--http", API]);
    daemon.start()?;
    daemon.add_device("disk", "2G")?;
    let mut csi = Controller::start(&daemon, &network)?;
    creates_and_deletes(&mut csi, &daemon).context("volumes")?;
    detaching_is_a_fence(&mut csi, &mut daemon).context("detaching")?;
    pods_are_registrants(&mut csi).context("reservations")?;
    snapshots_and_clones(&mut csi).context("snapshots")?;
    scheduled_snapshots_go_with_their_claim(&mut csi, &daemon).context("a schedule")?;
    thin_volumes_share_space(&mut csi, &daemon).context("thin volumes")?;
    a_reinstalled_node_is_detached(&mut csi).context("a new initiator name")?;
    small_claims_hold_their_file_system(&mut csi).context("small claims")?;
    nothing_is_gone_without_the_pool(&mut csi, &daemon).context("an exported pool")?;
    daemon.cli_ok(&["tenant", "create", "acme", "--quota", "1G"])?;
    let planted = daemon.cli_json(&[
        "volume",
        "create",
        "acme/bait",
        "--size",
        "8M",
        "--label",
        "csi/name=pvc-new",
    ])?;
    ensure!(
        planted["uuid"] != csi.create(&volume("pvc-new", 8, &block(ONE_WRITER)))?,
        "the provider's driver uses a tenant's volume"
    );
    daemon.add_device("second", "256M")?;
    super::pools::run(&daemon, &network).context("two pools")?;
    Ok(
        "volumes, fences, reservations, snapshots, clones, thin volumes, limits and two pools"
            .to_owned(),
    )
}

fn creates_and_deletes(csi: &mut Controller, daemon: &Ringfence) -> Result<()> {
    let one = block(ONE_WRITER);
    let id = csi.create(&volume("a claim/ü", 8, &one))?;
    for (request, status, words) in [
        (
            volume("a claim/ü", 16, &one),
            ALREADY_EXISTS,
            "another size",
        ),
        (
            volume("a claim/ü", 8, &one).with_map(4, &[("mirrors", "3")]),
            ALREADY_EXISTS,
            "class",
        ),
        (volume("large", 1 << 20, &one), RESOURCE_EXHAUSTED, ""),
        (
            volume("typo", 8, &one).with_map(4, &[("mirors", "2")]),
            INVALID_ARGUMENT,
            "mirors",
        ),
        (
            volume("shared", 8, &file_system("ext4", MANY_WRITERS)),
            INVALID_ARGUMENT,
            "corrupt",
        ),
    ] {
        csi.refuses(CREATE, &request, status, words)?;
    }
    ensure!(csi.twice(EXPAND, &of(&id).with(2, &size(24)))?.number(1) == 24 * MIB);
    let foreign = daemon.cli_json(&["volume", "create", "foreign", "--size", "8M"])?;
    csi.refuses(
        DELETE,
        &of(foreign["uuid"].as_str().context("a UUID")?),
        FAILED_PRECONDITION,
        "does not belong",
    )?;
    let listed = csi.twice("Controller/ListVolumes", &message())?.all(1);
    ensure!(
        listed.len() == 1 && listed[0].get(1).text(2) == id,
        "{listed:?}"
    );
    csi.twice(DELETE, &of(&id))?;
    ensure!(
        daemon
            .cli_json(&["volume", "list"])?
            .as_array()
            .map(Vec::len)
            == Some(1)
    );
    csi.refuses(
        ATTACH,
        &at(&id, NODES[0]).with(3, &one),
        NOT_FOUND,
        "no volume",
    )
}

fn detaching_is_a_fence(csi: &mut Controller, daemon: &mut Ringfence) -> Result<()> {
    let one = file_system("", ONE_WRITER);
    let id = csi.create(&volume("pvc-one", 8, &one))?;
    let context = csi.attach(&id, NODES[0], &one)?;
    let mut first = Disk::open("", &context)?;
    ensure!(first.writes(1)?);
    csi.refuses(
        ATTACH,
        &at(&id, NODES[1]).with(3, &one),
        FAILED_PRECONDITION,
        NODES[0],
    )?;
    csi.refuses(
        ATTACH,
        &at(&id, "*").with(3, &one),
        NOT_FOUND,
        "initiator name",
    )?;
    csi.refuses(DELETE, &of(&id), FAILED_PRECONDITION, "still granted")?;
    daemon.cli_ok(&["volume", "set", "pvc-one", "--protected"])?;
    csi.refuses(DELETE, &of(&id), FAILED_PRECONDITION, "protection")?;
    daemon.cli_ok(&["volume", "set", "pvc-one", "--protected", "off"])?;
    daemon.cli_ok(&["grant", "pvc-one", "iqn.2026-11.dev.*", "rw"])?;
    csi.refuses(DETACH, &at(&id, NODES[0]), FAILED_PRECONDITION, "may apply")?;
    daemon.cli_ok(&["grant", "pvc-one", "iqn.2026-11.dev.*", "--remove"])?;
    csi.twice(DETACH, &at(&id, NODES[0]))?;
    ensure!(!first.writes(2)?, "a detached node can write");
    let again = csi.attach(&id, NODES[0], &one)?;
    ensure!(
        !first.writes(2)? && Disk::open("", &again)?.has(1)?,
        "the old mount of a node that is attached again can write"
    );
    csi.twice(DETACH, &at(&id, NODES[0]))?;
    let context = csi.attach(&id, NODES[1], &one)?;
    // The late call of the first node, whose name is the start of the second one's.
    csi.twice(DETACH, &at(&id, NODES[0]))?;
    let mut second = Disk::open("", &context)?;
    ensure!(second.has(1)? && second.writes(3)?);
    daemon.kill()?;
    csi.refuses(DETACH, &at(&id, NODES[1]), UNAVAILABLE, "")?;
    daemon.start()
}

/// Any other snapshot keeps the volume with all its snapshots, and health names it.
pub(crate) fn scheduled_snapshots_go_with_their_claim(
    csi: &mut Controller,
    daemon: &Ringfence,
) -> Result<()> {
    let id = csi.create(&volume("planned", 8, &block(ONE_WRITER)))?;
    let cli = |line: &str| daemon.cli_ok(&Vec::from_iter(line.split(' ')));
    let shows = |text: String, wanted: &str| {
        ensure!(text.contains(wanted), "{wanted} is not in {text}");
        anyhow::Ok(())
    };
    cli("snapshot create planned@mine")?;
    cli("snapshot schedule planned --every daily --keep 2 --name nightly")?;
    eventually("a snapshot", || {
        shows(cli("snapshot list planned")?, "nightly-")
    })?;
    csi.refuses(DELETE, &of(&id), FAILED_PRECONDITION, "snapshot mine")?;
    shows(cli("snapshot list planned")?, "nightly-")?;
    eventually("a warning", || {
        shows(daemon.health()?.to_string(), "claim-deleted")
    })?;
    cli("snapshot delete planned@mine")?;
    csi.twice(DELETE, &of(&id))?;
    ensure!(!cli("volume list")?.contains("planned"));
    cli("snapshot unschedule nightly").map(drop)
}

/// Kubernetes detaches with the ID that the node has now.
fn a_reinstalled_node_is_detached(csi: &mut Controller) -> Result<()> {
    let one = block(ONE_WRITER);
    let id = csi.create(&volume("pvc-reinstalled", 8, &one))?;
    let mut old = Disk::open("", &csi.attach(&id, &format!("{},worker", NODES[0]), &one)?)?;
    csi.twice(DETACH, &at(&id, &format!("{},clone", NODES[0])))?;
    ensure!(
        old.writes(1)?,
        "a node with the same initiator name has fenced this one"
    );
    csi.twice(DETACH, &at(&id, &format!("{},worker", NODES[1])))?;
    ensure!(
        !old.writes(2)?,
        "the grant to the old initiator name has stayed"
    );
    // An attachment from before the node knew its name in Kubernetes.
    let mut older = Disk::open("", &csi.attach(&id, NODES[1], &one)?)?;
    csi.twice(DETACH, &at(&id, &format!("{},other", NODES[1])))?;
    ensure!(!older.writes(3)?, "the grant of an older driver has stayed");
    csi.twice(DELETE, &of(&id)).map(drop)
}

fn small_claims_hold_their_file_system(csi: &mut Controller) -> Result<()> {
    for (kind, claimed_mib, wanted_mib) in [("xfs", 100, 300), ("ext4", 1, 2), ("ext4", 100, 100)] {
        let request = volume("pvc-small", claimed_mib, &file_system(kind, ONE_WRITER));
        let created = csi.twice(CREATE, &request)?.get(1);
        ensure!(created.number(1) == wanted_mib * MIB, "{kind}: {created:?}");
        csi.twice(DELETE, &of(&created.text(2)))?;
    }
    Ok(())
}

fn nothing_is_gone_without_the_pool(csi: &mut Controller, daemon: &Ringfence) -> Result<()> {
    let one = block(ONE_WRITER);
    let id = csi.create(&volume("pvc-exported", 8, &one))?;
    let context = csi.attach(&id, NODES[0], &one)?;
    let calls = [
        (DETACH, at(&id, NODES[0])),
        (DELETE, of(&id)),
        ("Controller/DeleteSnapshot", of(&format!("{id}@snapshot"))),
        ("GroupController/DeleteVolumeGroupSnapshot", of("group")),
        ("Controller/ListVolumes", message()),
        (CREATE, volume("pvc-exported", 8, &one)),
    ];
    for words in ["has no pool", "has the pool"] {
        if words == "has the pool" {
            daemon.add_device("stranger", "64M")?;
        } else {
            daemon.cli_ok(&["pool", "export", "--force"])?;
        }
        for (method, request) in &calls {
            csi.refuses(method, request, UNAVAILABLE, words)?;
        }
    }
    daemon.cli_ok(&["pool", "export"])?;
    daemon.cli_ok(&["pool", "import", &daemon.path("disk.img").to_string_lossy()])?;
    let mut disk = Disk::open("", &context)?;
    ensure!(disk.writes(1)?);
    csi.twice(DETACH, &at(&id, NODES[0]))?;
    ensure!(!disk.writes(2)?, "a detached node can write");
    csi.twice(DELETE, &of(&id)).map(drop)
}

fn pods_are_registrants(csi: &mut Controller) -> Result<()> {
    let many = block(MANY_WRITERS);
    let id =
        csi.create(&volume("pvc-shared", 8, &many).with_map(4, &[("reservations", "true")]))?;
    let contexts = [
        csi.attach(&id, NODES[0], &many)?,
        csi.attach(&id, NODES[1], &many)?,
    ];
    let pod = |node: usize, uid: &str| Disk::open(&format!(":pod-{uid}"), &contexts[node]);
    let (mut holder, mut neighbour, mut other) = (pod(0, "a")?, pod(0, "b")?, pod(1, "c")?);
    ensure!(neighbour.writes(1)? && other.writes(1)?);
    holder.reserve()?;
    ensure!(
        holder.writes(2)? && !neighbour.writes(3)?,
        "two pods are one registrant"
    );
    csi.twice(DETACH, &at(&id, NODES[0]))?;
    ensure!(!holder.writes(4)?, "a pod of a detached node can write");
    ensure!(
        !other.writes(5)? && other.has(2)?,
        "detaching has ended the reservation"
    );
    csi.twice(DETACH, &at(&id, NODES[1]))?;
    csi.twice(DELETE, &of(&id)).map(drop)
}

fn thin_volumes_share_space(csi: &mut Controller, daemon: &Ringfence) -> Result<()> {
    const THIN: [(&str, &str); 1] = [("thin", "true")];
    let one = block(ONE_WRITER);
    let thin = |name: &str, mib| volume(name, mib, &one).with_map(4, &THIN);
    let from = |request: Message, field, id: &str| request.with(6, &message().with(field, &of(id)));
    let is_thin = |name| anyhow::Ok(daemon.cli_json(&["volume", "show", name])?["thin"] == true);
    // The available bytes, and the size of the largest volume.
    let capacity = |csi: &mut Controller, parameters: &[(&str, &str)]| {
        let answer = csi.call("Controller/GetCapacity", &message().with_map(2, parameters))?;
        let answer = answer.ok().context("a capacity")?;
        anyhow::Ok((answer.number(1), answer.get(2).number(1)))
    };
    csi.refuses(
        CREATE,
        &thin("pvc-thin", 4096),
        RESOURCE_EXHAUSTED,
        "overcommit",
    )?;
    daemon.cli_ok(&["pool", "set", "--overcommit", "2000%"])?;
    let (available, largest) = capacity(csi, &THIN)?;
    ensure!(
        (1024 * MIB..2048 * MIB).contains(&available) && largest > 32_768 * MIB,
        "{available}, {largest}"
    );
    ensure!(capacity(csi, &[])?.1 < 2048 * MIB && capacity(csi, &[("copies", "2")])? == (0, 0));
    // Only a claim that the scheduler lets through gets an event with the mistake.
    for (key, words) in [
        ("thinn", "thinn"),
        ("true", "in quotes"),
        ("pool", "no pool"),
    ] {
        let class = [(key, "disk")];
        ensure!(capacity(csi, &class)?.0 > largest);
        let request = volume("mistake", 8, &one).with_map(4, &class);
        csi.refuses(CREATE, &request, INVALID_ARGUMENT, words)?;
    }

    let original = csi.create(&thin("pvc-thin", 4096))?;
    csi.refuses(
        CREATE,
        &volume("pvc-thin", 4096, &one),
        ALREADY_EXISTS,
        "class",
    )?;
    ensure!(Disk::open("", &csi.attach(&original, NODES[0], &one)?)?.writes(7)?);
    csi.twice(DETACH, &at(&original, NODES[0]))?;
    let snapshot = csi.twice(
        "Controller/CreateSnapshot",
        &of(&original).with_text(2, "thin-1"),
    )?;
    let snapshot = snapshot.get(1).text(2);
    let restored = csi.create(&from(thin("pvc-restored", 8192), 1, &snapshot))?;
    let clone = csi.create(&from(thin("pvc-cloned", 8192), 2, &restored))?;
    let space = daemon.cli_json(&["pool", "space"])?;
    ensure!(
        space["thin_bytes"] == 64 << 10,
        "three volumes do not share one chunk: {space}"
    );
    // Each source goes before its clone, and nothing has to be waited for.
    csi.twice("Controller/DeleteSnapshot", &of(&snapshot))?;
    csi.twice(DELETE, &of(&original))?;
    csi.twice(DELETE, &of(&restored))?;
    ensure!(Disk::open("", &csi.attach(&clone, NODES[0], &one)?)?.has(7)?);
    csi.twice(DETACH, &at(&clone, NODES[0]))?;
    csi.twice(DELETE, &of(&clone))?;

    let small = csi.create(&thin("pvc-thin-small", 8))?;
    csi.create(&from(volume("pvc-thick", 8, &one), 2, &small))?;
    ensure!(
        is_thin("pvc-thin-small")? && !is_thin("pvc-thick")?,
        "the class does not decide"
    );
    Ok(())
}

fn snapshots_and_clones(csi: &mut Controller) -> Result<()> {
    let one = block(ONE_WRITER);
    let open = |csi: &mut Controller, id: &str| Disk::open("", &csi.attach(id, NODES[0], &one)?);
    let ids = [
        csi.create(&volume("pvc-data", 8, &one))?,
        csi.create(&volume("pvc-log", 8, &one))?,
    ];
    let mut disk = open(csi, &ids[0])?;
    ensure!(disk.writes(1)?);
    let single = csi
        .twice(
            "Controller/CreateSnapshot",
            &of(&ids[0]).with_text(2, "snapshot-1"),
        )?
        .get(1);
    ensure!(
        single.number(5) == 1 && single.text(3) == ids[0],
        "{single:?}"
    );
    csi.refuses(
        "Controller/CreateSnapshot",
        &of(&ids[1]).with_text(2, "snapshot-1"),
        ALREADY_EXISTS,
        "other volumes",
    )?;
    ensure!(disk.writes(2)?);
    let request = of("group-1").with_text(2, &ids[0]).with_text(2, &ids[1]);
    let group = csi
        .call("GroupController/CreateVolumeGroupSnapshot", &request)?
        .ok()
        .context("a group")?
        .get(1);
    let members = group.all(2);
    ensure!(
        members.len() == 2 && members[0].get(4) == members[1].get(4),
        "{members:?}"
    );
    let member = members
        .iter()
        .find(|it| it.text(3) == ids[0])
        .context("the first volume")?;
    csi.refuses(
        "Controller/DeleteSnapshot",
        &of(&member.text(2)),
        INVALID_ARGUMENT,
        "group",
    )?;
    ensure!(disk.writes(3)?);
    for (byte, field, source) in [
        (1, 1, single.text(2)),
        (2, 1, member.text(2)),
        (3, 2, ids[0].clone()),
    ] {
        let request = volume(&format!("pvc-clone-{byte}"), 16, &one)
            .with(6, &message().with(field, &of(&source)));
        let clone = csi.create(&request)?;
        ensure!(
            open(csi, &clone)?.has(byte)?,
            "the clone of {source} has other data"
        );
    }
    csi.refuses(DELETE, &of(&ids[1]), FAILED_PRECONDITION, "snapshot")?;
    // It is refused until the clone is filled.
    tools::process::wait_for(
        "the deletion of the group",
        std::time::Duration::from_secs(120),
        || {
            csi.twice(
                "GroupController/DeleteVolumeGroupSnapshot",
                &of(&group.text(1)),
            )
            .ok()
        },
    )?;
    csi.twice(DELETE, &of(&ids[1])).map(drop)
}
