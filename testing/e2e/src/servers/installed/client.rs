//! Linux's initiator, which uses the disk of either product in the same way.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::run_long;
use crate::vm::guest::Guest;

/// Block size and queue depth of the measurements.
const LOADS: [(&str, u32); 3] = [("4k", 1), ("4k", 32), ("1m", 4)];
const KEY: &str = "0xc1";

/// A session with one disk.
pub struct Client {
    /// The disk's path in the guest.
    pub disk: String,
}

impl Client {
    /// Logs in at a portal.
    pub fn log_in(guest: &mut Guest, address: &str) -> Result<Self> {
        guest.ok(&format!(
            "iscsiadm -m discovery -t sendtargets -p {address} && iscsiadm -m node -p {address} --login"
        ))?;
        Self::at(guest, address)
    }

    /// The session that the guest has at a portal.
    pub fn at(guest: &mut Guest, address: &str) -> Result<Self> {
        let pattern = format!("/dev/disk/by-path/ip-{address}:3260-iscsi-*-lun-0");
        guest.wait_for_path(&pattern)?;
        let disk = guest.ok(&format!("echo {pattern}"))?.trim().to_owned();
        Ok(Client { disk })
    }

    /// Durable random writes per second, for each of [`LOADS`].
    pub fn write_rates(&self, guest: &mut Guest) -> Result<String> {
        let mut rates = Vec::new();
        for (size, depth) in LOADS {
            // fio splits file names at colons.
            let report = run_long(
                guest,
                &format!(
                    "fio --name=w --filename=$(readlink -f {}) --rw=randwrite --bs={size} --iodepth={depth} --size=256m \
                 --ioengine=libaio --direct=1 --sync=1 --time_based --ramp_time=3 --runtime=12 \
                 --output-format=json --output=/run/fio.json > /dev/null && cat /run/fio.json",
                    self.disk
                ),
            )?;
            let parsed: Value = serde_json::from_str(&report).with_context(|| report.clone())?;
            let rate = parsed["jobs"][0]["write"]["iops"]
                .as_f64()
                .context("a rate")?;
            rates.push(format!("{rate:.1} writes/s of {size} at depth {depth}"));
        }
        Ok(rates.join(", "))
    }

    /// Registers a key that is to outlast a power loss, and reserves the disk as `fence_scsi` does. Returns the reservation.
    pub fn reserve(&self, guest: &mut Guest) -> Result<String> {
        let disk = &self.disk;
        // This clears the unit attention of an earlier failover.
        self.reservation(guest)?;
        guest.ok(&format!(
            "sg_persist -n -o --register-ignore --param-aptpl --param-sark={KEY} {disk} && \
             sg_persist -n -o --reserve --prout-type=5 --param-rk={KEY} {disk}"
        ))?;
        let reservation = self.reservation(guest)?;
        ensure!(reservation.contains(&format!("Key={KEY}")), "{reservation}");
        Ok(reservation)
    }

    /// The keys and the reservation on one line. It waits for a failover that is under way.
    pub fn reservation(&self, guest: &mut Guest) -> Result<String> {
        let disk = &self.disk;
        // When the connection breaks under its command, sg_persist prints an empty reply and exits with 0.
        let said = run_long(
            guest,
            &format!(
                "until sg_persist -n -k {disk} > /run/keys 2>&1 && sg_persist -n -r {disk} >> /run/keys 2>&1 && \
             ! grep -q Host_status /run/keys; do sleep 1; done; \
             cat /run/keys"
            ),
        )?;
        Ok(said.split_whitespace().collect::<Vec<_>>().join(" "))
    }
}
