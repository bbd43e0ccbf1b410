//! Servers on disks that know no reservations: whoever takes over switches the other one off first. A computer is a network of
//! its own, and its switch a fence agent that kills everything there.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use tools::process::wait_paced;

use super::guest::Guest;
use super::network::{self, Network};
use super::storage::Storage;
use super::{Cluster, DEVICES, FROZEN, NAMES, PATIENCE, pool_portal};
use crate::context::Context;
use crate::targets::Target;
use crate::targets::ringfence::Ringfence;
use crate::wait::SLOWLY;
use tools::loops::LoopDevice;

const DISK_MIB: u64 = 256;

/// The switches of the computers.
struct Switches {
    folder: PathBuf,
}

impl Switches {
    /// As fence agents are: what is to be done comes by the standard input.
    fn make(folder: &Path, network: &Network) -> Result<Self> {
        let computers = network.of_server("$o_plug");
        let folder = folder.join("switches");
        std::fs::create_dir_all(&folder)?;
        let script = format!(
            "#!/bin/sh\n\
             while IFS== read -r key value; do eval \"o_$key=\\$value\"; done\n\
             cd {} || exit 1\n\
             [ \"$o_action\" = metadata ] && exit 0\n\
             [ -e broken ] && {{ echo 'no answer from the power strip' >&2; exit 1; }}\n\
             left() {{ ip netns pids \"{computers}\"; }}\n\
             case $o_action in\n\
             off) echo $o_plug >> log; while pids=$(left); [ -n \"$pids\" ]; do kill -9 $pids 2> /dev/null; done;;\n\
             status) [ -n \"$(left)\" ] || exit 2;;\n\
             *) exit 1;;\n\
             esac\n",
            folder.display()
        );
        let agent = folder.join("fence_test");
        tools::process::write_program(&agent, &script)?;
        Ok(Self { folder })
    }

    fn method(&self) -> String {
        format!("stonith:{}/fence_test", self.folder.display())
    }

    fn set_broken(&self, broken: bool) -> Result<()> {
        let file = self.folder.join("broken");
        match broken {
            true => std::fs::write(file, "")?,
            false => std::fs::remove_file(file)?,
        }
        Ok(())
    }

    /// Who was switched off, in this order.
    fn log(&self) -> Vec<String> {
        let log = std::fs::read_to_string(self.folder.join("log")).unwrap_or_default();
        log.lines().map(str::to_owned).collect()
    }
}

/// Two servers, each with loop devices of its own over the same files.
fn start(context: &Context, folder: &Path) -> Result<(Vec<LoopDevice>, Cluster)> {
    let binary = context.ringfence()?;
    let network = Network::create(&NAMES)?;
    let mut servers = Vec::new();
    let mut loops: Vec<LoopDevice> = Vec::new();
    let mut disks = [Vec::new(), Vec::new()];
    for device in DEVICES {
        let file = folder.join(device);
        let both = [
            LoopDevice::create(&file, DISK_MIB)?,
            LoopDevice::over(&file)?,
        ];
        for (disks, path) in disks.iter_mut().zip(both) {
            disks.push(path.path().display().to_string());
            loops.push(path);
        }
    }
    for (number, name) in NAMES.iter().enumerate() {
        let portals = vec![network.server_portal(number)];
        let mut server = Ringfence::new(binary, &folder.join(name), portals)?
            .in_namespace(&network.of_server(name))
            .with_arguments(&["--head", name]);
        server.start()?;
        servers.push(server);
    }
    let first = &servers[0];
    for (device, path) in DEVICES.iter().zip(&disks[0]) {
        first.cli_ok(&["device", "add", device, path])?;
    }
    first.cli_ok(&["volume", "create", "v", "--size", "32M", "--mirrors", "2"])?;
    first.cli_ok(&["grant", "v", "*", "rw"])?;
    let address = format!("{}/24", network::POOL_ADDRESS);
    first.cli_ok(&["pool", "address", "add", &address])?;
    let paths: Vec<&str> = disks[1].iter().map(String::as_str).collect();
    servers[1].cli_ok(&[&["pool", "join"], &paths[..]].concat())?;
    let cluster = Cluster {
        network,
        storage: Storage::Files,
        servers,
        portal: pool_portal(),
        frozen: FROZEN,
    };
    Ok((loops, cluster))
}

impl Cluster {
    /// Nobody says goodbye, as without power.
    fn lose_power(&mut self, server: usize) {
        // A switch may have done it already.
        let _ = self.servers[server].kill();
    }

    /// Waits until this server serves, though it may be alone.
    fn wait_until_serves(&self, server: usize) -> Result<()> {
        let what = format!("{} to serve", NAMES[server]);
        wait_paced(&what, PATIENCE, SLOWLY, || {
            self.servers[server].cli_ok(&["pool", "show"]).ok()
        })
        .map(drop)
    }

    /// Waits until this server says something like that of its problems.
    fn wait_until_says(&self, server: usize, words: &str) -> Result<()> {
        wait_paced(
            &format!("{}: {words}", NAMES[server]),
            PATIENCE,
            SLOWLY,
            || {
                let said = self.servers[server].cli_finish(&["health"]).ok()?;
                said.text().contains(words).then_some(())
            },
        )
    }
}

/// Each way in which the server that serves may change, while a guest writes.
///
/// # Errors
/// Something that was answered is not there, nobody serves, or somebody was switched off for nothing.
pub fn run(context: &Context) -> Result<String> {
    let folder = context.folder("shared-off")?;
    // The servers end before their disks go.
    let (_loops, mut cluster) = start(context, &folder)?;
    let switches = Switches::make(&folder, &cluster.network)?;
    // Without a switch nobody takes over, and that is known before it is needed.
    cluster.wait_until_says(1, "nothing would prove that a is off")?;
    for name in NAMES {
        cluster.servers[0].cli_ok(&["head", "fence-by", name, &switches.method()])?;
    }
    let serves = cluster.wait_until_well()?;
    let mut guest = Guest::start_at(cluster.network.hub().hub()?, vec![pool_portal()])?;
    guest.check()?;
    let story = tell(&mut cluster, &switches, serves, &mut guest);
    if let Err(error) = story {
        let logs = cluster.servers.iter().map(Target::log_tail);
        let logs = logs.collect::<Vec<_>>().join("\n");
        return Err(error.context(format!("switched off: {:?}\n{logs}", switches.log())));
    }
    let words = guest.end()?;
    Ok(format!(
        "{words}; switched off: {}",
        switches.log().join(" ")
    ))
}

fn tell(
    cluster: &mut Cluster,
    switches: &Switches,
    mut serves: usize,
    guest: &mut Guest,
) -> Result<()> {
    // Nobody has to be off when it starts again, or leaves in order.
    cluster.restart_in_place(serves)?;
    ensure!(cluster.wait_until_well()? == serves, "it starts again");
    guest.check()?;
    cluster.servers[serves].cli_ok(&["head", "switch", NAMES[1 - serves]])?;
    serves = 1 - serves;
    cluster.wait_until_serves(serves)?;
    ensure!(cluster.wait_until_well()? == serves, "it was told to serve");
    guest.check()?;
    cluster.servers[serves].terminate()?;
    serves = 1 - serves;
    cluster.wait_until_serves(serves)?;
    cluster.servers[1 - serves].start()?;
    ensure!(
        cluster.wait_until_well()? == serves,
        "the other one has left"
    );
    guest.check()?;
    let log = switches.log();
    ensure!(log.is_empty(), "switched off for nothing: {log:?}");

    // One that hangs could go on at any moment.
    cluster.servers[serves].pause(true)?;
    let hangs = NAMES[serves];
    serves = 1 - serves;
    cluster.wait_until_serves(serves)?;
    ensure!(switches.log() == [hangs], "{hangs} is to be off");
    cluster.lose_power(1 - serves);
    cluster.servers[1 - serves].start()?;
    ensure!(cluster.wait_until_well()? == serves, "{hangs} stands by");
    guest.check()?;

    // Where the switch does not answer, a person has to see that it is off.
    switches.set_broken(true)?;
    cluster.lose_power(serves);
    let (dead, other) = (NAMES[serves], 1 - serves);
    cluster.wait_until_says(other, &format!("nothing proves that {dead} is off"))?;
    let early = cluster.servers[other].cli_finish(&["pool", "show"])?;
    ensure!(early.code != 0, "it serves without a proof");
    cluster.servers[other].cli_ok(&["head", "take-over", "--dead", dead, "--yes"])?;
    cluster.wait_until_serves(other)?;
    guest.check()?;
    switches.set_broken(false)?;
    cluster.servers[serves].start()?;
    ensure!(cluster.wait_until_well()? == other, "{dead} stands by");
    guest.check().map(drop)
}
