//! Linux's initiator with its default settings, in a guest, while servers change. No error reaches the program that writes there.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::guest::TARGET;
use super::network::{Network, POOL_ADDRESS};
use super::{Blow, Cluster};
use crate::context::Context;
use crate::guests::nvme;
use crate::targets::Target;
use crate::vm::accelerator;
use crate::vm::guest::Guest;
use crate::vm::writer::{Pauses, Writer};
use tools::guest_image::Image;

/// The name of the scenario.
pub const NAME: &str = "takeover";
/// How often each blow is struck.
const ROUNDS: u32 = 4;
const BLOWS: [Blow; 5] = [
    Blow::RestartInPlace,
    Blow::Kill,
    Blow::CutOff,
    Blow::Freeze,
    Blow::Switch,
];

/// The scenario.
///
/// # Errors
/// The guest saw an error, or something that was answered is not there.
pub fn run(context: &Context) -> Result<String> {
    run_with(context, |image, cluster, folder| {
        writing_guest(image, &cluster.network, folder)
    })
}

/// The same with an NVMe host, which holds a reservation.
///
/// # Errors
/// As for [`run`].
pub fn run_nvme(context: &Context) -> Result<String> {
    run_with(context, |image, cluster, folder| {
        let server = cluster.server()?;
        server.cli_ok(&[
            "pool",
            "address",
            "add",
            &POOL_ADDRESS.to_string(),
            "--nvme",
        ])?;
        let mut guest = boot(
            &image.clone().with_newest_kernel(),
            &cluster.network,
            folder,
        )?;
        nvme::connect_all(&mut guest, server, "")?;
        let disk = nvme::namespace(&mut guest, server, "v")?;
        guest.ok(&format!("nvme resv-register {disk} --nrkey=7 --rrega=0 && nvme resv-acquire {disk} --crkey=7 --rtype=2 --racqa=0"))?;
        let writer = Writer::start(&mut guest, &disk)?;
        Ok((guest, writer))
    })
}

fn run_with(
    context: &Context,
    start: impl Fn(&Image, &Cluster, &Path) -> Result<(Guest, Writer)>,
) -> Result<String> {
    let image = Image::obtain()?;
    let folder = context.folder("takeover")?;
    let mut cluster = Cluster::start(context, &folder, &[])?;
    let (mut guest, mut writer) = start(&image, &cluster, &folder)?;
    let keys = |cluster: &Cluster| {
        anyhow::Ok(cluster.server()?.cli_json(&["keys", "v"])?["registrations"].clone())
    };
    let before = keys(&cluster)?;
    let mut pauses = Pauses::default();
    for _ in 0..context.rounds.unwrap_or(ROUNDS) {
        for blow in BLOWS {
            let done = cluster
                .strike(blow, || ())
                .and_then(|()| writer.longest_pause(&mut guest));
            let pause = done.with_context(|| {
                let logs = cluster.servers.iter().map(Target::log_tail);
                format!("{blow:?}\n{}", logs.collect::<Vec<_>>().join("\n"))
            })?;
            pauses.add(format!("{blow:?}"), pause);
        }
    }
    ensure!(
        keys(&cluster)? == before,
        "the keys have changed from {before}"
    );
    Ok(format!(
        "{} writes answered; {}",
        writer.written,
        pauses.report()
    ))
}

fn boot(image: &Image, network: &Network, folder: &Path) -> Result<Guest> {
    let accelerator = accelerator::choose(image, folder);
    let mut guest = Guest::start(
        image,
        accelerator,
        network.hub(),
        &network.seat(1)?,
        1,
        folder,
        &[],
    )?;
    guest.wait_ready()?;
    Ok(guest)
}

/// Boots a guest that logs in at the pool's address, and writes to LUN 0.
pub fn writing_guest(image: &Image, network: &Network, folder: &Path) -> Result<(Guest, Writer)> {
    let mut guest = boot(image, network, folder)?;
    // As the documents say: whoever asks at the address of the pool logs in to everything that it is told.
    guest.ok(&format!(
        "iscsiadm -m discovery -t sendtargets -p {POOL_ADDRESS} && iscsiadm -m node --login"
    ))?;
    let disk = format!("/dev/disk/by-path/ip-{POOL_ADDRESS}:3260-iscsi-{TARGET}-lun-0");
    guest.wait_for_path(&disk)?;
    let sessions = guest.ok("iscsiadm -m session")?;
    ensure!(
        sessions.lines().count() == 1,
        "the guest is to use the address of the pool alone:\n{sessions}"
    );
    let writer = Writer::start(&mut guest, &disk)?;
    Ok((guest, writer))
}
