//! An initiator that sends nothing learns of a failover too.

use std::io::{ErrorKind, Read};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::lab::{Lab, NAMES, eventually};
use crate::shared_disks::guest::TARGET;
use crate::shared_disks::network::{NETWORKS, POOL_ADDRESS};
use crate::wire::{Identity, Session};

/// The start of a device, which has the heartbeat and the notice.
const START_BYTES: u64 = 2 << 20;

impl Lab {
    /// The serving server vanishes without a word. The next server must reset the connection. The server stays down.
    pub fn reset_idle_connection(&mut self) -> Result<()> {
        let active = self.wait_until_well()?.active;
        let identity = Identity {
            initiator: "iqn.2026-11.dev.ringfence:idle".to_owned(),
            isid: [0x80, 0, 0, 0, 0, 1],
        };
        let portal = SocketAddr::from((POOL_ADDRESS, 3260));
        let mut stream = self
            .network
            .as_guest(|| Session::login(portal, &identity, TARGET))?
            .stream;
        let (device, own) = (
            self.computers[1].path("b1.img"),
            format!("\"{}\"", stream.local_addr()?),
        );
        let start_of_device = || -> Result<String> {
            let mut bytes = Vec::new();
            std::fs::File::open(&device)?
                .take(START_BYTES)
                .read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        // A notice counts once a later heartbeat names it.
        let mut seen = String::new();
        for _ in 0..4 {
            seen = eventually("the notice and a heartbeat", || {
                Some(start_of_device()?)
                    .filter(|now| now.contains(&own) && *now != seen)
                    .context("not yet")
            })?;
        }
        self.network.plug(NAMES[active], &NETWORKS, false)?;
        self.kill(active)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        // Pings of the old server may come first.
        let ended = stream.read_to_end(&mut Vec::new());
        ensure!(
            ended
                .as_ref()
                .is_err_and(|error| error.kind() == ErrorKind::ConnectionReset),
            "an idle connection was not reset after a failover: {ended:?}"
        );
        Ok(())
    }
}
