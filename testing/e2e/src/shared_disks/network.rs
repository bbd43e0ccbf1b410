//! Computers on two networks: *front*, where guests are, and *san*, where the disks are. Each computer is a namespace; a hub has
//! a bridge for each network, and the guests.

use std::io::Write as _;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tools::process::{command, run, wait_for};

use crate::vm::network::{Network as Hub, Seat, enter};

/// The computer in the middle.
pub const HUB: &str = "hub";

/// The address that goes with the pool.
pub const POOL_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 100);
/// Another one, for guests that speak IPv6.
pub const POOL_ADDRESS_6: Ipv6Addr = Ipv6Addr::new(0xfd79, 0, 0, 0, 0, 0, 0, 0x100);

/// Both networks.
pub const NETWORKS: [&str; 2] = ["front", "san"];
/// A hardware address that no computer has.
const NOBODY: &str = "02:00:00:00:00:01";

/// The command of `ip` that ends the cuts of a server.
const RECONNECT: &str = "neighbour flush nud permanent\n";

/// The namespaces; dropped, they are gone.
#[derive(Debug)]
pub struct Network {
    /// Where guests are, also those of QEMU.
    hub: Hub,
    computers: Vec<String>,
}

impl Network {
    /// One computer for the disks and one for each server.
    pub fn create(servers: &[&str]) -> Result<Self> {
        Self::around(Hub::create()?, servers)
    }

    /// The same under a name of its own, so that several can exist at once.
    pub fn create_lab(name: &str, servers: &[&str]) -> Result<Self> {
        Self::around(Hub::create_beside(&format!("-{name}"))?, servers)
    }

    fn around(hub: Hub, servers: &[&str]) -> Result<Self> {
        let mut network = Network {
            hub,
            computers: Vec::new(),
        };
        for (bridge, address) in [("front", "10.79.0.1/24"), ("san", "10.79.1.1/24")] {
            network.ip(HUB, &["link", "add", bridge, "type", "bridge"])?;
            network.ip(HUB, &["address", "add", address, "dev", bridge])?;
            network.ip(HUB, &["link", "set", bridge, "up"])?;
            network.add_address_6(HUB, bridge, 1)?;
        }
        network.add("storage")?;
        network.join("storage", "san", 2)?;
        for (number, server) in servers.iter().enumerate() {
            network.add(server)?;
            network.join(server, "front", 11 + number)?;
            network.join(server, "san", 11 + number)?;
        }
        Ok(network)
    }

    fn name(&self, computer: &str) -> String {
        match computer {
            HUB => self.hub.name().to_owned(),
            computer => format!("{}-{computer}", self.hub.name()),
        }
    }

    fn add(&mut self, computer: &str) -> Result<()> {
        run(&mut command("ip", ["netns", "add", &self.name(computer)]))?;
        self.computers.push(computer.to_owned());
        self.ip(computer, &["link", "set", "lo", "up"])
    }

    /// Runs `ip` on a computer.
    pub fn ip(&self, computer: &str, arguments: &[&str]) -> Result<()> {
        let name = self.name(computer);
        run(&mut command("ip", [&["-n", &name], arguments].concat())).map(drop)
    }

    /// Puts a computer on a network, with this last part of its address.
    fn join(&self, computer: &str, network: &str, host: usize) -> Result<()> {
        let there = self.name(computer);
        let plug = plug(computer, network);
        let subnet = u8::from(network == "san");
        let link = [
            "link", "add", &plug, "type", "veth", "peer", "name", network, "netns", &there,
        ];
        self.ip(HUB, &link)?;
        self.ip(HUB, &["link", "set", &plug, "master", network, "up"])?;
        let address = format!("10.79.{subnet}.{host}/24");
        self.ip(computer, &["address", "add", &address, "dev", network])?;
        self.ip(computer, &["link", "set", network, "up"])?;
        self.add_address_6(computer, network, host)
    }

    /// The guests' network has IPv6 too.
    fn add_address_6(&self, computer: &str, network: &str, host: usize) -> Result<()> {
        if network != "front" {
            return Ok(());
        }
        let address = format!("fd79::{host}/64");
        self.ip(
            computer,
            &["address", "add", &address, "dev", network, "nodad"],
        )
    }

    /// Plugs a computer into networks, or pulls it out.
    pub fn plug(&self, computer: &str, networks: &[&str], is_in: bool) -> Result<()> {
        let state = if is_in { "up" } else { "down" };
        for network in networks {
            self.ip(HUB, &["link", "set", &plug(computer, network), state])?;
        }
        Ok(())
    }

    /// Whether the switch forwards a computer's packets on a network. Its carrier stays up either way.
    pub fn forward(&self, computer: &str, network: &str, forwards: bool) -> Result<()> {
        let port = plug(computer, network);
        match forwards {
            true => self.ip(HUB, &["link", "set", &port, "master", network, "arp", "on"]),
            // The hub itself would answer ARP at a port that is in no bridge.
            false => self.ip(HUB, &["link", "set", &port, "nomaster", "arp", "off"]),
        }
    }

    /// From now on, what the server `from` sends to the server with the number `to` on these networks is lost. Neither gets an
    /// error, and both still reach everybody else.
    pub fn cut(&self, from: &str, to: usize, networks: &[&str]) -> Result<()> {
        let mut batch = Batch::start(&self.name(from))?;
        batch.send(&self.cut_commands(to, networks))?;
        batch.end()
    }

    fn cut_commands(&self, to: usize, networks: &[&str]) -> String {
        let mut commands = String::new();
        for network in networks {
            let mut addresses = vec![self.server_address(to, network).to_string()];
            addresses.extend((*network == "front").then(|| format!("fd79::{}", 11 + to)));
            for address in addresses {
                commands += &format!("neighbour replace {address} lladdr {NOBODY} dev {network}\n");
            }
        }
        commands
    }

    /// [Cuts](Self::cut) these ways on both networks for a time. No program starts meanwhile, which would lengthen the cut.
    pub fn stall(&self, ways: &[(&str, usize)], time: Duration) -> Result<()> {
        let batches = ways.iter().map(|(from, _)| Batch::start(&self.name(from)));
        let mut batches = batches.collect::<Result<Vec<_>>>()?;
        for (batch, (_, to)) in batches.iter_mut().zip(ways) {
            batch.send(&self.cut_commands(*to, &NETWORKS))?;
        }
        std::thread::sleep(time);
        batches.iter_mut().try_for_each(|it| it.send(RECONNECT))?;
        batches.into_iter().try_for_each(Batch::end)
    }

    /// Ends all [cuts](Self::cut) of what a server sends.
    pub fn reconnect(&self, from: &str) -> Result<()> {
        self.ip(from, &Vec::from_iter(RECONNECT.split_whitespace()))
    }

    /// Does `work` where the guests are.
    pub fn as_guest<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let hub = self.hub.hub()?;
        let inside = || enter(&hub).and_then(|()| work());
        let ended = std::thread::scope(|scope| scope.spawn(inside).join());
        ended.ok().context("the guest panicked")?
    }

    /// The namespace of the disks.
    pub fn of_storage(&self) -> String {
        self.name("storage")
    }

    /// The namespace of a server.
    pub fn of_server(&self, server: &str) -> String {
        self.name(server)
    }

    /// Where the disks are.
    pub fn storage_portal(&self) -> SocketAddr {
        SocketAddr::from(([10, 79, 1, 2], 3260))
    }

    /// The own address of a server.
    pub fn server_portal(&self, number: usize) -> SocketAddr {
        SocketAddr::from((self.server_address(number, "front"), 3260))
    }

    /// The address of a server on a network.
    pub fn server_address(&self, number: usize, network: &str) -> Ipv4Addr {
        Ipv4Addr::new(10, 79, u8::from(network == "san"), 11 + number as u8) // a few servers
    }

    /// The namespace of the guests.
    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// The place of a guest of QEMU that has the disks.
    pub fn storage_seat(&self) -> Result<Seat> {
        self.ip(HUB, &["tuntap", "add", "dev", "lio", "mode", "tap"])?;
        self.ip(HUB, &["link", "set", "lio", "master", "san", "up"])?;
        Ok(Seat {
            taps: vec!["lio".to_owned()],
            addresses: vec!["10.79.1.3/24".to_owned()],
        })
    }

    /// The place of a guest in a network of its own, from 1, and the address of its router. The `servers` get a route to it.
    pub fn routed_seat(&self, number: u8, servers: &[&str]) -> Result<(Seat, String)> {
        let (tap, network) = (format!("guest{number}"), format!("10.80.{number}"));
        self.ip(HUB, &["tuntap", "add", "dev", &tap, "mode", "tap"])?;
        self.ip(
            HUB,
            &["address", "add", &format!("{network}.1/24"), "dev", &tap],
        )?;
        self.ip(HUB, &["link", "set", &tap, "up"])?;
        self.as_guest(|| Ok(std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?))?;
        for server in servers {
            self.ip(
                server,
                &[
                    "route",
                    "add",
                    &format!("{network}.0/24"),
                    "via",
                    "10.79.0.1",
                ],
            )?;
        }
        Ok((
            Seat {
                taps: vec![tap],
                addresses: vec![format!("{network}.2/24")],
            },
            format!("{network}.1"),
        ))
    }

    /// The place of a guest of QEMU, from 1.
    pub fn seat(&self, number: u8) -> Result<Seat> {
        let tap = format!("guest{number}");
        self.ip(HUB, &["tuntap", "add", "dev", &tap, "mode", "tap"])?;
        self.ip(HUB, &["link", "set", &tap, "master", "front", "up"])?;
        Ok(Seat {
            taps: vec![tap],
            addresses: vec![format!("10.79.0.{}/24", 50 + number)],
        })
    }
}

/// An `ip` that runs each line of its input at once.
struct Batch(Child);

impl Batch {
    /// Returns when it reads its input.
    fn start(namespace: &str) -> Result<Self> {
        let mut ip = command("ip", ["-n", namespace, "-batch", "-"]);
        let mut batch = Self(ip.stdin(Stdio::piped()).spawn()?);
        batch.send("\n")?;
        let input = batch.0.stdin.as_ref().context("a pipe")?;
        wait_for("ip to read its input", super::PATIENCE, || {
            (rustix::io::ioctl_fionread(input).ok()? == 0).then_some(())
        })?;
        Ok(batch)
    }

    fn send(&mut self, lines: &str) -> Result<()> {
        let input = self.0.stdin.as_mut().context("a pipe")?;
        Ok(input.write_all(lines.as_bytes())?)
    }

    /// Closes its input. All its commands must have succeeded.
    fn end(mut self) -> Result<()> {
        let status = self.0.wait()?;
        ensure!(status.success(), "ip -batch ended with {status}");
        Ok(())
    }
}

fn plug(computer: &str, network: &str) -> String {
    format!("{computer}-{network}")
}

impl Drop for Network {
    fn drop(&mut self) {
        for computer in &self.computers {
            // What is left behind is in nobody's way.
            let _ = run(&mut command(
                "ip",
                ["netns", "delete", &self.name(computer)],
            ));
        }
    }
}
