//! What the guests of a volume have been told up to some moment. A crash image of that moment must have all of it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, ensure};
use pool_image::{Access, OpenPool, VolumeRecord};
use random::Random;
use serde_json::Value;
use simulated_kernel::now;

use super::access::Gate;
use super::content::Content;
use super::disk::{Disk, Excuse};
use super::{GUESTS, Guests, domain};
use crate::world::World;

pub enum Served {
    Yes,
    No(String),
}

pub struct Acknowledged {
    pub name: String,
    pub may_be_unserved: bool,
    disk: Disk,
    content: Content,
    /// One of its snapshots.
    snapshot: Option<(String, Content)>,
    /// What the first start after the crash has served. Nobody writes, so each later start must serve the same.
    seen: BTreeMap<u64, Vec<u8>>,
    seen_keys: Option<BTreeSet<u64>>,
}

impl Acknowledged {
    /// The volumes of a site that guests are using now.
    pub fn at_site(world: &World, site: usize, random: &mut Random) -> Vec<Self> {
        // An acknowledgement of this very instant counts.
        let instant = now() + Duration::from_nanos(1);
        let disks = Guests::of(world).running_disks().into_iter();
        let volumes = disks.filter(|it| it.place().site == site).map(|disk| Self {
            name: disk.place().to_string(),
            may_be_unserved: disk.has_excuse(Excuse::Unserved),
            content: disk.content_between(instant, instant),
            snapshot: disk
                .snapshots
                .borrow()
                .iter()
                .rev()
                .nth(random.index(4))
                .cloned(),
            seen: BTreeMap::new(),
            seen_keys: None,
            disk: disk.clone(),
        });
        volumes.collect()
    }

    /// An error is a broken promise. Each answer is judged at once, so that a later refusal cannot hide it.
    pub async fn check(&mut self, pool: &OpenPool) -> Result<Served> {
        let record = pool.record(&self.name).context("it is gone")?;
        self.check_fences(pool, &record).await?;
        let keys = match pool.keys(&self.name).await {
            Ok(keys) => keys,
            Err(error) => return Ok(Served::No(error.to_string())),
        };
        self.disk.access.borrow().check_stored(&keys)?;
        let keys = BTreeSet::from_iter(keys.registrants.values().map(|it| it.key.0));
        let earlier = self.seen_keys.get_or_insert_with(|| keys.clone());
        ensure!(
            *earlier == keys,
            "the keys {earlier:?} have become {keys:?}"
        );
        let mut served = Served::Yes;
        for run in self.runs(&self.content) {
            let parts = match pool.read(&self.name, None, run.clone()).await {
                Ok(data) => [(run.start, data)],
                Err(error) => {
                    served = Served::No(error.to_string());
                    continue;
                }
            };
            self.content.check(&parts).map_err(Error::msg)?;
            let earlier = self
                .seen
                .entry(run.start)
                .or_insert_with(|| parts[0].1.clone());
            ensure!(
                *earlier == parts[0].1,
                "the bytes {run:?} have changed without a write"
            );
        }
        let Some((name, content)) = &self.snapshot else {
            return Ok(served);
        };
        let snapshot = record
            .snapshot(name)
            .with_context(|| format!("snapshot {name} is gone"))?;
        let mut parts = Vec::new();
        // Its operator judges the loss of a snapshot.
        for run in self
            .runs(content)
            .into_iter()
            .filter(|it| snapshot.is_good() && it.end <= snapshot.size_bytes)
        {
            match pool.read(&self.name, Some(name), run.clone()).await {
                Ok(data) => parts.push((run.start, data)),
                Err(error) => served = Served::No(format!("snapshot {name}: {error}")),
            }
        }
        content
            .check(&parts)
            .map_err(|wrong| anyhow!("snapshot {name}: {wrong}"))?;
        Ok(served)
    }

    fn runs(&self, content: &Content) -> Vec<Range<u64>> {
        self.disk.volume.borrow().runs(content)
    }

    async fn check_fences(&self, pool: &OpenPool, record: &VolumeRecord) -> Result<()> {
        for guest in 0..GUESTS {
            let standing = self.disk.standing(guest);
            let granted = record.access_of(&self.disk.initiator(guest).guest().initiator_name());
            let expected = match standing.grant {
                Gate::Open => Access::Rw,
                Gate::Closed if standing.keeps_reading => Access::Ro,
                Gate::Closed => Access::None,
                Gate::Opening | Gate::Closing => granted,
            };
            ensure!(
                granted == expected,
                "vm{guest} has the grant {granted}, and not {expected}"
            );
            if standing.domain == Gate::Closed {
                let stored: Value =
                    serde_json::from_slice(&pool.document("domain", domain::NAME).await?)?;
                ensure!(
                    stored["state"]["fenced"][domain::member(guest)].is_object(),
                    "the fence of vm{guest} is forgotten"
                );
            }
        }
        Ok(())
    }
}
