//! The suite of libiscsi 1.20, with CHAP and a path to each server. It runs in a chroot of the Debian 13 image.

use std::io::Write as _;

use anyhow::Result;
use tools::guest_image::Image;
use tools::process::command;

use crate::context::{Context, SANITIZE_RATE};
use crate::libiscsi;
use crate::servers::lab::Lab;
use crate::shared_disks::guest::TARGET;

const SECRET: &str = "correct-horse-battery";
/// Its arguments are the image, an empty folder, and a command.
const IN_IMAGE: &str = r#"mount -o loop,ro "$0" "$1" && exec chroot "$@""#;

/// No test may fail or skip, except those that are listed for the suite of the gate.
pub fn run(context: &Context) -> Result<String> {
    let (image, root) = (Image::obtain_debian_13()?, context.folder("root")?);
    let mut lab = Lab::switched_off(context, "suite")?;
    lab.computers = Vec::from_iter(
        lab.computers
            .drain(..)
            .map(|it| it.with_sanitize_rate(SANITIZE_RATE)),
    );
    (0..3).try_for_each(|computer| lab.start_computer(computer))?;
    lab.set_up_without_address()?;
    let active = &lab.computers[0];
    let volume = active.cli_json(&[
        "volume",
        "create",
        "suite",
        "--size",
        &format!("{}M", libiscsi::SIZE_MIB),
    ])?;
    active.cli_ok(&["grant", "suite", "*", "rw"])?;
    lab.wait_until_well()?;
    let folder = context.folder("log")?;
    let mut secret = tempfile::NamedTempFile::new_in(&folder)?;
    write!(secret, "{SECRET}")?;
    active.cli_ok(&[
        "chap",
        "add",
        "suite",
        "--secret-file",
        &secret.path().to_string_lossy(),
    ])?;
    let urls = lab.servers.map(|it| {
        format!(
            "iscsi://suite%{SECRET}@{}/{TARGET}/{}",
            lab.network.server_portal(it),
            volume["lun"]
        )
    });
    let program = || {
        let mut chroot = command("unshare", ["--mount", "sh", "-c", IN_IMAGE]);
        lab.network
            .hub()
            .inside(chroot.args([&image.root, &root]).arg(libiscsi::PROGRAM))
    };
    // With two paths, this test is one of the listed faults of the suite.
    libiscsi::passes_alone(program(), &urls[0], &folder, "Sanitize.Reset")?;
    let protect = || active.cli_ok(&["grant", "suite", "*", "ro"]).map(drop);
    let report = libiscsi::run_whole(&program, &urls, 512, &folder, protect)?;
    lab.verify(0)?;
    Ok(report)
}
