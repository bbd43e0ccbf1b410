//! HTTPS with the pool's own CA. The clients are set up only by the commands that `ringfence client` prints.
//!
//! `pvesm`, `kubectl`, `helm` and `pcs` have stand-ins, which pass their arguments on to the real plugin, driver and agent.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tools::checkout::root;
use tools::process::{command, run as run_command, write_program};

use super::{POOL_ADDRESS, Rig, cli};
use crate::context::Context;
use crate::kubernetes::driver::{Controller, ONE_WRITER, block, program, volume};
use crate::servers::lab::eventually;

/// It writes each value to a file, as a mounted Secret has it.
const KUBECTL: &str = r#"#!/bin/sh
mkdir -p /etc/secret
while [ $# -gt 0 ]; do
    if [ "$1" = --from-literal ]; then printf %s "${2#*=}" > "/etc/secret/${2%%=*}"; fi
    shift
done
"#;
/// It keeps the agent's options in the form in which Pacemaker passes them.
const PCS: &str =
    "#!/bin/sh\nprintf '%s\\n' \"$@\" | grep = | grep -v '^pcmk_\\|^provides' > /etc/agent\n";

/// A computer in the lab's hub, with an `/etc` of its own.
struct Client(PathBuf);

impl Client {
    fn new(context: &Context) -> Result<Self> {
        let folder = context.folder("client")?;
        for below in ["bin", "etc/pve", "etc/iscsi"] {
            fs::create_dir_all(folder.join(below))?;
        }
        fs::write(
            folder.join("etc/iscsi/initiatorname.iscsi"),
            "InitiatorName=iqn.1993-08.org.debian:01:a\n",
        )?;
        for (name, script) in [("kubectl", KUBECTL), ("helm", "#!/bin/sh\n"), ("pcs", PCS)] {
            write_program(&folder.join("bin").join(name), script)?;
        }
        std::os::unix::fs::symlink(
            program()?.with_file_name("fence_ringfence"),
            folder.join("bin/fence_ringfence"),
        )?;
        Ok(Self(folder))
    }

    fn shell(&self, rig: &Rig, script: &str) -> Command {
        let enter = r#"mount -t tmpfs none /opt; mount -t tmpfs none /run; ln -s "$2" /opt/proxmox; mount --bind "$1/etc" /etc
            PATH="$1/bin:/opt/proxmox/t/bin:$PATH" exec sh -ec "$3""#;
        let mut shell = command("unshare", ["--mount", "sh", "-ec", enter, "sh"]);
        shell.arg(&self.0).arg(root().join("proxmox")).arg(script);
        rig.lab.network.hub().inside(&shell)
    }

    fn run(&self, rig: &Rig, script: &str) -> Result<String> {
        run_command(&mut self.shell(rig, script))
    }

    /// Asks with curl, which trusts only the CA that Proxmox was given.
    fn visits(&self, rig: &Rig, host: &str) -> Result<String> {
        self.run(rig, &format!("curl -fsS -m 10 --noproxy '*' --cacert /etc/pve/ringfence-san.pem https://{host}:3263/"))
    }

    fn fence(&self, rig: &Rig, options: &str) -> Result<String> {
        self.run(
            rig,
            &format!("{{ cat /etc/agent; printf '%s\\n' {options}; }} | fence_ringfence"),
        )
    }
}

/// Runs the scenario.
///
/// # Errors
/// It fails.
pub fn run(context: &Context) -> Result<String> {
    let mut rig = Rig::new(context, None)?;
    let client = Client::new(context)?;
    scenario(&mut rig, &client).with_context(|| rig.lab.logs())?;
    Ok("Proxmox, Kubernetes and Pacemaker through a power cut".to_owned())
}

fn scenario(rig: &mut Rig, client: &Client) -> Result<()> {
    // The standby and the pool address come after it.
    rig.follow_page(|rig, line| match line.contains("device add a1") {
        true => cli(rig.active(), "pool https on").map(drop),
        false => Ok(()),
    })?;
    rig.lab.wait_until_well()?;
    for domain in ["prod", "test"] {
        cli(rig.active(), &format!("volume create {domain} --size 8M"))?;
        cli(
            rig.active(),
            &format!("domain create {domain} --volumes {domain}"),
        )?;
        for node in ["n1", "n2"] {
            cli(
                rig.active(),
                &format!(
                    "domain member add {domain} {node} --initiator iqn.2026-11.com.example:{domain}-{node}"
                ),
            )?;
        }
    }
    // A standby passes the command on.
    for kind in ["proxmox san", "kubernetes", "pacemaker n1 --domain prod"] {
        let printed = cli(&rig.lab.computers[1], &format!("client {kind}"))?;
        client.run(rig, &printed.replace("\n#   pcs ", "\npcs "))?;
    }
    cli(rig.active(), "client pacemaker n2 --domain prod")?;
    only_servers_have_the_key(rig)?;
    for host in [POOL_ADDRESS, "10.0.1.11", "10.0.1.12"] {
        client.visits(rig, host)?;
    }
    ensure!(
        client.visits(rig, "10.0.1.13").is_err(),
        "the witness serves HTTPS"
    );
    let socket = client.0.join("csi.sock");
    let driver = format!(
        "exec {} controller --pool-folder default=/etc/secret --endpoint {}",
        program()?.display(),
        socket.display()
    );
    let mut csi = Controller::launch(
        &client.shell(rig, &driver),
        socket,
        &client.0.join("csi.log"),
    )?;
    client.run(rig, "pvesm alloc san 100 vm-100-disk-0 1024")?;
    csi.create(&volume("pvc-before", 8, &block(ONE_WRITER)))?;
    let other = client.fence(rig, "action=off plug=n2 domain=test");
    ensure!(
        other.is_err_and(|it| it.to_string().contains("is for the domain prod")),
        "it fences in another domain"
    );
    rig.lab.wait_until_well()?;

    rig.cut_power()?;
    client.fence(rig, "action=off plug=n2")?;
    let domain = rig.active().cli_json(&["domain", "show", "prod"])?;
    ensure!(domain["members"][1]["state"] == "fenced", "{domain}");
    rig.restore_power()?;
    client.run(rig, "pvesm alloc san 100 vm-100-disk-1 1024")?;
    csi.create(&volume("pvc-after", 8, &block(ONE_WRITER)))?;

    cli(rig.active(), "pool https off")?;
    eventually("closed ports", || {
        let open =
            [POOL_ADDRESS, "10.0.1.11", "10.0.1.12"].map(|it| client.visits(rig, it).is_ok());
        ensure!(open == [false; 3], "{open:?}");
        Ok(())
    })?;
    cli(rig.active(), "pool https on")?;
    client.visits(rig, "10.0.1.11")?;
    client.fence(rig, "action=monitor").map(drop)
}

/// Neither the witness, nor a disk, a backup or a support file has the CA's key.
fn only_servers_have_the_key(rig: &Rig) -> Result<()> {
    let stored = |server: usize| -> Result<String> {
        let file = fs::read(rig.lab.computers[server].state().join("https.json"))?;
        let stored: serde_json::Value = serde_json::from_slice(&file)?;
        let line = stored["keys"][0].as_str().and_then(|it| it.lines().nth(2));
        Ok(line.context("a key")?.to_owned())
    };
    let key = stored(0)?;
    ensure!(stored(1)? == key, "the servers have different keys");
    for command in [
        "support -",
        "pool backup - --secrets",
        "pool https show --json",
    ] {
        ensure!(
            !cli(rig.active(), command)?.contains(&key),
            "{command} has the key"
        );
    }
    // tar leaves the holes out. The witness has a copy of all that the disks have of the pool.
    let mut search = command(
        "sh",
        [
            "-c",
            r#"tar -cS -C "$0" . 2>/dev/null | grep -acF -e "$1" || true"#,
        ],
    );
    let found = run_command(search.arg(rig.lab.computers[2].state()).arg(&key))?;
    ensure!(found.trim() == "0", "the witness has the key");
    Ok(())
}
