//! Something of everything that there are figures of.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use initiator::{Config, ReservationType, Session};
use scsi::Lun;

use crate::targets::Target;
use crate::targets::ringfence::Ringfence;

const KEY: u64 = 1;
const BLOCK_BYTES: u32 = 512;

/// Volumes, a job that goes on for long, and a problem: the daemon was killed.
pub(super) fn prepare(daemon: &mut Ringfence) -> Result<()> {
    for device in ["d1", "d2"] {
        daemon.add_device(device, "256M")?;
    }
    daemon.cli_ok(&["volume", "create", "shared", "--size", "64M", "--on", "d1"])?;
    daemon.cli_ok(&["grant", "shared", "*", "rw"])?;
    daemon.cli_ok(&["volume", "create", "thin", "--size", "16M", "--thin"])?;
    let mirror = ["volume", "add-mirror", "shared", "--on", "d2"];
    daemon.cli_ok(&[&mirror[..], &["--rate", "64K", "--detach"]].concat())?;
    daemon.kill()?;
    daemon.start()
}

/// An initiator that reads, writes and flushes, and one that its reservation keeps out.
pub(super) struct Load {
    done: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

impl Load {
    /// Begins, on LUN 0.
    pub(super) fn start(portal: SocketAddr, target: &str) -> Result<Self> {
        let lun = Lun::new(0).ok_or_else(|| anyhow!("no LUN"))?;
        let log_in = |name: &str| {
            let kind = iscsi::initiator::Session::Normal {
                target_name: target.to_owned(),
            };
            let name = format!("iqn.2026-11.com.example:{name}");
            let mut session = Session::connect(portal, Config::new(name, [0x80; 6], kind))?;
            session.clear_unit_attentions(lun)?;
            Ok::<_, initiator::Error>(session)
        };
        let (mut holder, mut other) = (log_in("holder")?, log_in("other")?);
        holder.register(lun, 0, KEY, true)?;
        holder.reserve(lun, KEY, ReservationType::WriteExclusive)?;
        let done = Arc::new(AtomicBool::new(false));
        let ends = done.clone();
        let thread = std::thread::spawn(move || {
            let data = Bytes::from(vec![7; BLOCK_BYTES as usize]);
            while !ends.load(Relaxed) {
                holder.write(lun, 0, data.clone(), BLOCK_BYTES, false)?;
                holder.read(lun, 0, 1, BLOCK_BYTES)?;
                holder.synchronize_cache(lun)?;
                let refused = other.write(lun, 0, data.clone(), BLOCK_BYTES, false);
                ensure!(refused.is_err(), "a reservation lets others write");
                // The pace of the load.
                std::thread::sleep(Duration::from_millis(20));
            }
            Ok(())
        });
        Ok(Self { done, thread })
    }

    /// Ends; an error is that something went wrong meanwhile.
    pub(super) fn stop(self) -> Result<()> {
        self.done.store(true, Relaxed);
        let ended = self.thread.join();
        ended.map_err(|_| anyhow!("the load panicked"))?
    }
}
