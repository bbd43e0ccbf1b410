//! The packages and the image for arm64. Their programs run under QEMU's user mode, which keeps this computer's memory order.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tools::checkout::{CARGO_LIMIT, cargo};
use tools::process::{command, run as output, run_within, write_program};

use crate::context::Context;
use crate::targets::ringfence::Ringfence;
use crate::targets::{Target, loopback_portals};

const EMULATOR: &str = "qemu-aarch64-static";

/// Builds everything for arm64, and runs each program.
///
/// # Errors
/// Something does not build or start, or the two architectures do not agree on a pool.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("arm64")?;
    let package = "xtask package --profile dev --architecture arm64";
    let made = run_within(&mut cargo(&Vec::from_iter(package.split(' '))), CARGO_LIMIT)?;
    let ending_with = |end: &'static str| made.lines().filter(move |it| it.ends_with(end));
    let root = folder.join("root");
    for deb in ending_with("_arm64.deb") {
        output(command("dpkg-deb", ["-x", deb]).arg(&root))?;
        let depends = output(&mut command("dpkg-deb", ["-f", deb, "Depends"]))?;
        ensure!(!depends.contains("arm64"), "{deb} depends on {depends}");
    }
    ensure!(ending_with(".aarch64.rpm").count() == 2, "{made}");
    for program in ["usr/bin/ringfence-node", "usr/sbin/fence_ringfence"] {
        output(
            command(EMULATOR, ["--"])
                .arg(root.join(program))
                .arg("--version"),
        )?;
    }
    let image = ending_with("_aarch64.tar").next().context("no image")?;
    image_works(image, &folder).context("the image")?;
    let emulated = folder.join("ringfence");
    let script = format!(
        "#!/bin/sh\nexec {EMULATOR} -L /usr/aarch64-linux-gnu {}/usr/bin/ringfence \"$@\"\n",
        root.display()
    );
    write_program(&emulated, &script)?;
    pool_changes_sides([context.ringfence()?.to_owned(), emulated], &folder)?;
    Ok("the packages and the image run, and a pool moves between the architectures".to_owned())
}

/// The driver starts, and the image has the libraries of its tools.
fn image_works(image: &str, folder: &Path) -> Result<()> {
    let (layout, root) = (folder.join("layout"), folder.join("image"));
    let unpack = |archive: &Path, to: &Path| {
        fs::create_dir_all(to)?;
        output(command("tar", ["-xf"]).arg(archive).arg("-C").arg(to))
    };
    unpack(image.as_ref(), &layout)?;
    let manifest: Value = serde_json::from_slice(&fs::read(layout.join("manifest.json"))?)?;
    for layer in manifest[0]["Layers"].as_array().context("no layers")? {
        unpack(&layout.join(layer.as_str().context("a layer")?), &root)?;
    }
    fs::copy(Path::new("/usr/bin").join(EMULATOR), root.join(EMULATOR))?;
    for line in [
        "/ringfence-csi --version",
        "/sbin/cryptsetup --version",
        "/sbin/mkfs.xfs -V",
        "/sbin/mkfs.ext4 -q /disk 8M",
        "/sbin/e2fsck -fp /disk",
        "/sbin/blkid -p /disk",
    ] {
        let mut inside = command("chroot", ["--"]);
        output(
            inside
                .arg(&root)
                .arg(format!("/{EMULATOR}"))
                .args(line.split(' ')),
        )?;
    }
    Ok(())
}

/// Each program reads and verifies what the other one has written. The checksums use other instructions on each.
fn pool_changes_sides(programs: [PathBuf; 2], folder: &Path) -> Result<()> {
    let mut daemon = Ringfence::new(&programs[0], folder, loopback_portals(1)?)?;
    daemon.start()?;
    for disk in ["disk1", "disk2"] {
        daemon.add_device(disk, "256M")?;
    }
    for (name, option) in [("thick", "--checksums=on"), ("thin", "--thin")] {
        daemon.cli_ok(&["volume", "create", name, "--size=16M", "--copies=2", option])?;
        daemon.cli_ok(&["grant", name, "*", "rw"])?;
    }
    let (portal, target) = (daemon.portals()[0], daemon.name().to_owned());
    let io = |what: String| {
        (0..2).try_for_each(|lun| {
            let disk = format!(
                "driver=iscsi,transport=tcp,portal={portal},target={target},lun={lun},header-digest=crc32c"
            );
            output(&mut command("qemu-io", ["--image-opts", "-c", &what, &disk])).map(drop)
        })
    };
    for pattern in [1, 2] {
        io(format!("write -P {pattern} 512 5M"))?;
        daemon.cli_ok(&["snapshot", "create", &format!("thick,thin@s{pattern}")])?;
        // After a crash, the newest checksums would be computed again instead of being compared.
        ensure!(daemon.terminate()? == 0, "{}", daemon.log_tail());
        daemon.use_binary(&programs[pattern % 2]);
        daemon.start()?;
        io(format!("read -P {pattern} 512 5M"))?;
        daemon.cli_ok(&["volume", "verify", "thick"])?;
    }
    Ok(())
}
