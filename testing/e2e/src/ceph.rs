//! A Ceph cluster of Debian's packages: one monitor and some OSDs, for images that computers share.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use rustix::process::Signal;
use tools::process::{self, Background, command, run, run_within, wait_for};
use uuid::Uuid;

const MONITOR: &str = "ceph-mon";
/// Of which each object has one copy: what is refused at one place must be refused at the others too.
const OSDS: usize = 2;
const PORTS: [u16; 2] = [3300, 6789];
const POOL: &str = "rbd";
/// Who has the images open.
const USER: &str = "head";
const START_LIMIT: Duration = Duration::from_secs(180);

/// The cluster, in the network namespace of one computer.
#[derive(Debug)]
pub struct Ceph {
    folder: PathBuf,
    namespace: String,
    processes: Vec<Background>,
}

impl Ceph {
    /// Makes and starts one that listens at `address`.
    ///
    /// # Errors
    /// Something does not start.
    pub fn start(folder: &Path, namespace: &str, address: Ipv4Addr) -> Result<Self> {
        // Large, and for long runs only.
        tools::packages::ensure_installed("ceph-common ceph-mon ceph-osd")?;
        std::fs::create_dir_all(folder)?;
        let mut ceph = Ceph {
            folder: folder.to_owned(),
            namespace: namespace.to_owned(),
            processes: Vec::new(),
        };
        let id = Uuid::new_v4().to_string();
        let [port, old_port] = PORTS;
        let monitor = format!("[v2:{address}:{port},v1:{address}:{old_port}]");
        std::fs::write(
            ceph.configuration(),
            configuration(folder, &id, &monitor, address),
        )?;
        for (name, caps) in [
            ("mon.", ["mon", "allow *"].as_slice()),
            ("client.admin", &["mon", "allow *", "osd", "allow *"]),
            // What the manual says for servers.
            (
                "client.head",
                &["mon", "profile rbd", "osd", "profile rbd pool=rbd"],
            ),
            ("osd.0", &["mon", "allow profile osd", "osd", "allow *"]),
            ("osd.1", &["mon", "allow profile osd", "osd", "allow *"]),
        ] {
            let keyring = folder.join("keyring");
            let mut key = command("ceph-authtool", [keyring.as_os_str()]);
            if !keyring.exists() {
                key.arg("--create-keyring");
            }
            key.args(["--gen-key", "-n", name]);
            for cap in caps.chunks(2) {
                key.arg("--cap").args(cap);
            }
            run(&mut key)?;
        }
        let map = folder.join("monmap");
        let mut monmap = command("monmaptool", ["--create", "--fsid", &id, "--addv", "a"]);
        run(monmap.arg(&monitor).arg(&map))?;
        let mut make = ceph.program(MONITOR, &["--mkfs", "-i", "a"]);
        make.arg("--monmap").arg(&map);
        run(make.arg("--keyring").arg(folder.join("keyring")))?;
        ceph.begin(MONITOR, "a")?;
        for osd in 0..OSDS {
            let (osd, id) = (osd.to_string(), Uuid::new_v4().to_string());
            ceph.ask("ceph", &["osd", "new", &id])?;
            std::fs::create_dir(folder.join(format!("osd{osd}")))?;
            run(&mut ceph.program("ceph-osd", &["--mkfs", "-i", &osd, "--osd-uuid", &id]))?;
            ceph.begin("ceph-osd", &osd)?;
        }
        // A pool that is made earlier waits for what the first OSD alone began.
        let all_up = format!("{OSDS} up");
        wait_for("the OSDs", START_LIMIT, || {
            let said = ceph.ask("ceph", &["osd", "stat"]).ok()?;
            said.contains(&all_up).then_some(())
        })?;
        ceph.ask("ceph", &["osd", "pool", "create", POOL, "16"])?;
        ceph.ask("rbd", &["pool", "init", POOL])?;
        Ok(ceph)
    }

    /// For the environment of those who use it: `CEPH_CONF`.
    pub fn configuration(&self) -> PathBuf {
        self.folder.join("ceph.conf")
    }

    /// Makes an image; gives what servers call it.
    ///
    /// # Errors
    /// The cluster refuses.
    pub fn create_image(&self, name: &str, size: &str) -> Result<String> {
        let image = format!("{POOL}/{name}");
        self.ask("rbd", &["create", &image, "--size", size])?;
        Ok(format!("rbd://{USER}@{image}"))
    }

    /// Runs one of Ceph's programs for operators; gives what it prints.
    ///
    /// # Errors
    /// It fails, or does not end in three minutes.
    pub fn ask(&self, program: &str, arguments: &[&str]) -> Result<String> {
        run_within(&mut self.program(program, arguments), START_LIMIT)
    }

    /// Lets everything stand still, or go on.
    ///
    /// # Errors
    /// Something has ended.
    pub fn stand_still(&self, still: bool) -> Result<()> {
        let signal = if still { Signal::STOP } else { Signal::CONT };
        let mut processes = self.processes.iter();
        processes.try_for_each(|process| process::signal(process.pid(), signal))
    }

    /// Everything is killed.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn kill(&mut self) -> Result<()> {
        self.processes
            .drain(..)
            .try_for_each(|mut process| process.kill())
    }

    /// Starts what was killed.
    ///
    /// # Errors
    /// Something does not start.
    pub fn start_again(&mut self) -> Result<()> {
        self.begin(MONITOR, "a")?;
        (0..OSDS).try_for_each(|osd| self.begin("ceph-osd", &osd.to_string()))
    }

    fn program(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = command("ip", ["netns", "exec", &self.namespace, program]);
        command
            .args(arguments)
            .env("CEPH_CONF", self.configuration());
        command
    }

    fn begin(&mut self, program: &str, name: &str) -> Result<()> {
        let log = self.folder.join(format!("{program}.{name}.out"));
        let mut started = Background::start(&self.program(program, &["-f", "-i", name]), &log)?;
        if program == MONITOR {
            wait_for("the monitor", START_LIMIT, || {
                let ended = started.check_running().err();
                ended.map(Err).or_else(|| {
                    let status = self.ask("ceph", &["--connect-timeout", "5", "status"]);
                    status.ok().map(Ok)
                })
            })??;
        }
        self.processes.push(started);
        Ok(())
    }
}

/// A monitor ends on a disk that is 95% full, unless it is told to stay; a computer that tests may have such a one.
fn configuration(folder: &Path, id: &str, monitor: &str, address: Ipv4Addr) -> String {
    let folder = folder.display();
    format!(
        "[global]\n\
         fsid = {id}\n\
         mon_host = {monitor}\n\
         public_addr = {address}\n\
         keyring = {folder}/keyring\n\
         run_dir = {folder}\n\
         mon_data = {folder}/mon\n\
         osd_data = {folder}/osd$id\n\
         log_file = {folder}/$name.log\n\
         admin_socket = {folder}/$name.asok\n\
         osd_pool_default_size = 1\n\
         osd_pool_default_min_size = 1\n\
         mon_allow_pool_size_one = true\n\
         mon_data_avail_warn = 0\n\
         mon_data_avail_crit = 0\n\
         osd_crush_chooseleaf_type = 0\n\
         bluestore_block_size = 2147483648\n\
         bluestore_cache_autotune = false\n\
         bluestore_cache_size = 67108864\n\
         [client]\n\
         log_file =\n\
         admin_socket =\n"
    )
}
