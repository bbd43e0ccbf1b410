//! libiscsi and QEMU as the initiators of two tenants that use the same names.

use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};

use tools::process::{command, run as output};

use crate::context::Context;
use crate::targets::ringfence::Ringfence;
use crate::targets::{Target, loopback_portals};

/// Each discovers only its own target, reads only its own data, and is refused at the other's.
///
/// # Errors
/// One of them gets more or less than that.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("tenants")?;
    let mut daemon = Ringfence::new(context.ringfence()?, &folder, loopback_portals(1)?)?;
    daemon.start()?;
    daemon.add_device("disk1", "256M")?;
    let (portal, target) = (daemon.portals()[0], daemon.name());
    let url = |user: &str, of: &str| format!("iscsi://{user}%secret-number-{of}@{portal}");
    let io = |url: &str, tenant: &str, what: &str| {
        output(&mut command(
            "qemu-io",
            [
                "-f",
                "raw",
                "-c",
                what,
                &format!("{url}/{target}:{tenant}/0"),
            ],
        ))
    };
    let tenants = [("acme", 1, "rival"), ("rival", 2, "acme")];
    for (name, pattern, _) in tenants {
        let secret = folder.join(name);
        std::fs::write(&secret, format!("secret-number-{name}"))?;
        std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600))?;
        daemon.cli_ok(&["tenant", "create", name, "--quota", "64M", "--rate", "20M"])?;
        daemon.cli_ok(&[
            "--tenant",
            name,
            "chap",
            "add",
            "vm",
            "--secret-file",
            &secret.to_string_lossy(),
        ])?;
        daemon.cli_ok(&["--tenant", name, "volume", "create", "db", "--size", "8M"])?;
        daemon.cli_ok(&["--tenant", name, "grant", "db", "*", "rw"])?;
        io(&url("vm", name), name, &format!("write -P {pattern} 0 8M"))?;
    }
    for (name, pattern, other) in tenants {
        io(&url("vm", name), name, &format!("read -P {pattern} 0 8M"))?;
        ensure!(
            io(&url("vm", name), other, "read 0 512").is_err(),
            "{name} reads the volume of {other}"
        );
        let mut list = command("iscsi-ls", ["-s", &format!("iscsi://{portal}")]);
        let found = output(
            list.env("LIBISCSI_CHAP_USERNAME", format!("{name}/vm"))
                .env("LIBISCSI_CHAP_PASSWORD", format!("secret-number-{name}")),
        )?;
        ensure!(
            found.matches("Target:").count() == 1
                && found.contains(&format!(":{name} "))
                && found.contains("Lun:0"),
            "{name} discovers {found}"
        );
    }
    // Commands that wait for a limit leave the command window, which libiscsi learns from NOP-In PDUs.
    daemon.cli_ok(&["volume", "set", "acme/db", "--iops", "1000"])?;
    let volume = format!("{}/{target}:acme/0", url("vm", "acme"));
    let deep = "bench -f raw -w -d 1500 -c 2048 -s 4096 --pattern 9".split(' ');
    output(&mut command("qemu-img", deep.chain([&*volume])))?;
    io(&url("vm", "acme"), "acme", "read -P 9 0 8M")?;
    Ok(
        "two tenants with the same names: discovery, CHAP, data, and a deep queue at a limit"
            .to_owned(),
    )
}
