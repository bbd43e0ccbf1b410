//! A real tgtd on a loopback port, with one target whose LUN 1 is a file.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tools::ports::hold_port;
use tools::process::{Background, command, run, succeeds, wait_for};

pub const NAME: &str = "iqn.2026-11.dev.ringfence:tgt";
pub const SIZE_BYTES: u64 = 16 << 20;

pub struct Tgtd {
    process: Option<Background>,
    folder: tempfile::TempDir,
    pub portal: SocketAddr,
}

impl Tgtd {
    /// With the target [`NAME`] and the file `a`.
    pub fn start() -> Tgtd {
        let mut tgtd = Tgtd {
            process: None,
            folder: tempfile::tempdir().unwrap(),
            portal: hold_port(Ipv4Addr::LOCALHOST).unwrap(),
        };
        tgtd.restart("a", "");
        tgtd
    }

    /// Kills it and starts it again with this file. `options` are for the new LUN.
    pub fn restart(&mut self, file: &str, options: &str) {
        self.process = None;
        let mut tgtd = command("tgtd", ["-f", "-t", "2", "--iscsi"]);
        tgtd.arg(format!("portal={}", self.portal))
            .env("TGT_IPC_SOCKET", self.folder.path().join("control"));
        let log = self.folder.path().join("log");
        self.process = Some(Background::start(&tgtd, &log).unwrap());
        wait_for(
            "tgtd (Debian's package tgt)",
            Duration::from_secs(60),
            || succeeds(&mut self.tgtadm("--op show --mode sys")).then_some(()),
        )
        .unwrap();
        self.add_target(1, NAME, file, options);
    }

    pub fn add_target(&self, id: u32, name: &str, file: &str, options: &str) {
        self.admin(&format!("--op new --mode target --tid {id} -T {name}"));
        self.add_lun(id, file, options);
        self.admin(&format!("--op bind --mode target --tid {id} -I ALL"));
    }

    pub fn add_lun(&self, id: u32, file: &str, options: &str) {
        let path = self.file(file);
        self.admin(&format!(
            "--op new --mode logicalunit --tid {id} --lun 1 -b {} {options}",
            path.display()
        ));
    }

    /// A backing file, which is created if it is not there.
    pub fn file(&self, name: &str) -> PathBuf {
        let path = self.folder.path().join(name);
        if !path.exists() {
            let file = std::fs::File::create(&path).unwrap();
            file.set_len(SIZE_BYTES).unwrap();
        }
        path
    }

    /// What a backing file contains.
    pub fn content(&self, name: &str, offset_bytes: u64, length: usize) -> Vec<u8> {
        let mut data = vec![0; length];
        let file = std::fs::File::open(self.file(name)).unwrap();
        file.read_exact_at(&mut data, offset_bytes).unwrap();
        data
    }

    /// Runs tgtadm.
    pub fn admin(&self, arguments: &str) -> String {
        run(&mut self.tgtadm(arguments)).unwrap()
    }

    pub fn url(&self) -> String {
        url(self.portal)
    }

    fn tgtadm(&self, arguments: &str) -> Command {
        let mut tgtadm = command("tgtadm", ["--lld", "iscsi"]);
        tgtadm
            .args(arguments.split_whitespace())
            .env("TGT_IPC_SOCKET", self.folder.path().join("control"));
        tgtadm
    }
}

/// The address of the LUN at a portal.
pub fn url(portal: SocketAddr) -> String {
    format!("iscsi://{portal}/{NAME}/1")
}
