//! The commands that the web UI shows for Linux and NVMe guests, run as they are.

use anyhow::{Context as _, Result};
use tools::checkout::root;
use tools::process::{command, run as output};

use super::lab::Lab;

/// Prints the commands. Its arguments are the module, the kind of guest, and the volume's connection.
const PRINT: &str = "const [module, guest, text] = process.argv.slice(1), connection = JSON.parse(text);
    const portals = connection[guest === 'NVMe' ? 'nvme' : 'iscsi'].portals
        .map((address) => ({ address, host: address.split(':')[0], port: address.split(':')[1] }));
    import(module).then(({ GUESTS }) => console.log(GUESTS[guest]({ connection, portals }).lines.filter(Boolean).join('\\n')));";

/// One guest writes through the device that its commands name, and the other reads that.
///
/// # Errors
/// A command fails, or does not lead to the volume.
pub(super) fn commands(lab: &mut Lab) -> Result<()> {
    lab.volume("web", 16)?;
    let daemon = lab
        .target
        .ringfence()
        .context("only ringfence has a web UI")?;
    let connection = daemon.cli_json(&["volume", "connection", "web"])?;
    let module = lab.folder.join("shell.mjs");
    std::fs::copy(
        root().join("crates/management/server/src/web/page/files/shell.js"),
        &module,
    )?;
    let uses = [
        ("NVMe", "nvme", "echo pasted | dd of=DEVICE conv=fsync"),
        (
            "Linux",
            "iscsi",
            "dd if=DEVICE count=1 iflag=direct | grep -a pasted",
        ),
    ];
    for (guest, (kind, protocol, io)) in lab.guests.iter_mut().zip(uses) {
        let lines = output(&mut command(
            "node",
            [
                "-e",
                PRINT,
                &module.to_string_lossy(),
                kind,
                &connection.to_string(),
            ],
        ))?;
        guest.ok(&format!("set -e\n{lines}")).context(kind)?;
        let device = connection[protocol]["device"]
            .as_str()
            .context("a device")?;
        guest.ok(&format!(
            "[ -b {device} ] && {}",
            io.replace("DEVICE", device)
        ))?;
    }
    Ok(())
}
