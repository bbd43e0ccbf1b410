//! Data that moves through the API counts towards a tenant's limits, as that of its guests does.

use std::time::{Duration, Instant};

use api::commands::{Request, TransferWrite};
use api::failure::{Code, Failure};
use api::model::{SNAPSHOT_READ_BYTES, TRANSFER_BYTES, TransferPart};
use api::protocol::Sink;
use logical_unit::Cost;

use super::View;

/// While a request waits for the rate limit, how often it checks that its client is still connected.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// While a `TransferWrite` waits for the rate limit, how often an empty write is sent to the daemon. Without those, the daemon
/// would time out the upload that the write belongs to.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);

/// What the parts of a `TransferWrite` cost against the tenant's rate limits. A range of zeroes costs as much as a guest's
/// discard if the volume `deallocates`, and as much as written data otherwise. Oversized lengths are capped at the largest valid
/// ones.
fn costs(parts: &[TransferPart], capacity_bytes: u64, deallocates: bool) -> Vec<Cost> {
    let (mut data_bytes, mut zero_bytes) = (0, 0_u64);
    for part in parts {
        match &part.data {
            Some(data) => data_bytes += data.0.len() as u64,
            None => zero_bytes = zero_bytes.saturating_add(part.length_bytes.min(capacity_bytes)),
        }
    }
    let (written_zeroes, deallocated) = if deallocates {
        (0, zero_bytes)
    } else {
        (zero_bytes, 0)
    };
    let written = written_zeroes.saturating_add(data_bytes.min(TRANSFER_BYTES));
    let written = (written > 0).then_some(Cost::Transfer(written));
    let deallocated = (deallocated > 0).then_some(Cost::Deallocation(deallocated));
    written.into_iter().chain(deallocated).collect()
}

impl View<'_> {
    /// Waits until the tenant's rate limits allow `request`. The names in `request` must already have the tenant's prefix.
    pub(super) fn pay(&self, request: &Request, sink: &dyn Sink) -> Result<(), Failure> {
        let costs = match request {
            Request::SnapshotRead(read) => {
                vec![Cost::Transfer(read.length_bytes.min(SNAPSHOT_READ_BYTES))]
            }
            Request::TransferWrite(write) => match self.tenants.parts.pool.volume(&write.volume) {
                Ok(volume) => costs(
                    &write.parts,
                    volume.capacity_bytes(),
                    volume.deallocates() == Some(true),
                ),
                // The volume does not exist, so the daemon will refuse the write. It costs nothing.
                Err(_) => Vec::new(),
            },
            _ => return Ok(()),
        };
        let node = self.tenants.parts.target.node(Some(self.name));
        let mut kept_alive = Instant::now();
        for cost in costs {
            while let Err(wait) = node.limiter.take(cost, Instant::now()) {
                if sink.is_gone() {
                    return Err(Failure::refused("the client is no longer waiting")
                        .with_code(Code::TryAgain));
                }
                if let Request::TransferWrite(write) = request
                    && kept_alive.elapsed() >= KEEP_ALIVE_EVERY
                {
                    self.ask(TransferWrite {
                        parts: Vec::new(),
                        ..write.clone()
                    })?;
                    kept_alive = Instant::now();
                }
                std::thread::sleep(wait.min(CHECK_EVERY));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use api::data::Data;

    use super::*;

    #[test]
    fn zeroes_cost_what_the_disk_has_to_do() {
        let part = |length_bytes, data: Option<&'static str>| TransferPart {
            offset_bytes: 0,
            length_bytes,
            data: data.map(|text| Data(text.into())),
        };
        let parts = [part(3, Some("abc")), part(500, None), part(u64::MAX, None)];
        assert_eq!(
            costs(&parts, 1000, true),
            [Cost::Transfer(3), Cost::Deallocation(1500)]
        );
        assert_eq!(costs(&parts, 1000, false), [Cost::Transfer(1503)]);
        // A write without parts, which only keeps an upload from timing out, costs nothing and so never waits.
        assert_eq!(costs(&[], 1000, false), []);
    }
}
