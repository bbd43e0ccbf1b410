//! Where a volume is, and what its guests are told about it.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::ops::Range;
use std::time::Duration;

use serde_json::json;
use simulated_kernel::{now, sleep};

use super::content::{BLOCK_BYTES, Content};
use super::initiator::{Answer, Guest, Refusal, Unit};
use crate::world::{RECOVERY_TIME, Reply, World};

/// Guests work around these offsets, which are borders of chunks, regions and tables.
const BORDERS: [u64; 8] = [
    0,
    64 << 10,
    256 << 10,
    1 << 20,
    4 << 20,
    64 << 20,
    4 << 30,
    2 << 40,
];
const AROUND_BYTES: u64 = 4 * BLOCK_BYTES;
pub(super) const TRANSFER_BYTES: u64 = 1 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub site: usize,
    pub tenant: Option<String>,
    pub volume: String,
}

/// The name that the provider uses.
impl Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(tenant) = &self.tenant {
            write!(f, "{tenant}/")?;
        }
        f.write_str(&self.volume)
    }
}

impl Place {
    pub fn new(site: usize, volume: &str) -> Self {
        Self {
            site,
            tenant: None,
            volume: volume.to_owned(),
        }
    }

    pub(super) async fn grant(&self, world: &World, guest: &Guest, access: &str) -> Reply {
        let request = json!({"op": "grant", "volume": self.to_string(), "initiator": guest.initiator_name(), "access": access});
        world.sites[self.site].request(request).await
    }
}

#[derive(Clone)]
pub(super) struct Volume {
    pub place: Place,
    pub target: String,
    pub unit: Unit,
    pub naa: String,
    pub size_bytes: u64,
    pub is_cached: bool,
}

impl Volume {
    pub async fn look_up(world: &World, place: &Place) -> Self {
        let site = &world.sites[place.site];
        let show = async |op, name: String| {
            insist(world, &format!("{op} {name}"), async || {
                site.request(json!({"op": op, "name": name})).await
            })
            .await
        };
        let volume = show("volume-show", place.to_string()).await;
        let target = match &place.tenant {
            Some(tenant) => show("tenant-show", tenant.clone()).await["target"].take(),
            None => json!(site.target_name),
        };
        let number = |field| volume[field].as_u64().expect("the API requires the field");
        Self {
            place: place.clone(),
            target: target.as_str().expect("a tenant has a target").to_owned(),
            unit: Unit {
                lun: number("lun") as u16,
                block_bytes: number("block_size_bytes"),
            },
            naa: volume["naa"]
                .as_str()
                .expect("a volume has an identifier")
                .to_owned(),
            size_bytes: number("size_bytes") / BLOCK_BYTES * BLOCK_BYTES,
            is_cached: volume["writes"] == "cached",
        }
    }

    /// The few ranges in which guests work, so that they meet often.
    pub fn areas(&self) -> Vec<Range<u64>> {
        let borders = BORDERS
            .into_iter()
            .filter(|it| *it < self.size_bytes)
            .chain([self.size_bytes]);
        borders
            .map(|it| it.saturating_sub(AROUND_BYTES)..self.size_bytes.min(it + AROUND_BYTES))
            .collect()
    }

    /// The areas and all blocks with data, in pieces that fit into a request.
    pub fn runs(&self, content: &Content) -> Vec<Range<u64>> {
        let blocks_of = |range: Range<u64>| range.step_by(BLOCK_BYTES as usize);
        let blocks = BTreeSet::from_iter(
            self.areas()
                .into_iter()
                .flat_map(blocks_of)
                .chain(content.blocks()),
        );
        let blocks = Vec::from_iter(blocks.range(..self.size_bytes).copied());
        let runs =
            blocks.chunk_by(|one, next| one + BLOCK_BYTES == *next && next % TRANSFER_BYTES > 0);
        runs.map(|run| run[0]..run[run.len() - 1] + BLOCK_BYTES)
            .collect()
    }

    /// Reads all of them.
    pub async fn read_all(
        &self,
        content: &Content,
        mut read: impl AsyncFnMut(Range<u64>) -> Answer,
    ) -> Answer<Vec<(u64, Vec<u8>)>> {
        let mut parts = Vec::new();
        for run in self.runs(content) {
            let data = persist(async || read(run.clone()).await).await?;
            parts.push((run.start, data.into()));
        }
        Ok(parts)
    }
}

/// Repeats a guest's request for some time, unless its error is final.
pub(super) async fn persist<T>(mut request: impl AsyncFnMut() -> Answer<T>) -> Answer<T> {
    let end = now() + PATIENCE;
    loop {
        match request().await {
            Err(refusal)
                if now() < end && ![Refusal::NoSpace, Refusal::Damaged].contains(&refusal) =>
            {
                sleep(RETRY_DELAY).await
            }
            answer => return answer,
        }
    }
}

/// Repeats an operator's command until it succeeds. It is a violation if it keeps failing without any fault.
pub async fn insist<T, E: Display>(
    world: &World,
    what: &str,
    mut command: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let (mut calm, mut since) = (world.calm(), now());
    loop {
        match command().await {
            Ok(result) => return result,
            Err(_) if calm.is_none() || calm != world.calm() => {
                (calm, since) = (world.calm(), now())
            }
            Err(error) if now() > since + RECOVERY_TIME => {
                world.violation(format_args!("{what} keeps failing: {error}"))
            }
            Err(_) => {}
        }
        sleep(RETRY_DELAY + (now() - since) / 4).await;
    }
}
