//! Carries out the changes of the voters that [`votes`] decides.

use block::BlockDevice;

use super::PoolEvent;
use crate::config::{Config, DeviceRole};
use crate::pool::machines::votes::{self, Candidate, Step};
use crate::pool::{Inner, Pool, PoolError};

impl<D: BlockDevice> Pool<D> {
    /// Changes the voters of a pool of machines until they are right, or a step fails.
    pub(super) async fn adjust_voters(&self) {
        let before = self.voting_devices().await;
        loop {
            match self.change_one_voter().await {
                Ok(true) => self.keeper.voters_may_change(),
                Ok(false) => break,
                Err(error) => {
                    tracing::warn!(%error, "the voters cannot be changed yet");
                    break;
                }
            }
        }
        let devices = self.voting_devices().await;
        if devices != before {
            self.keeper.tell(PoolEvent::VotersChanged { devices });
        }
    }

    async fn voting_devices(&self) -> Vec<String> {
        let inner = self.inner.lock().await;
        let records = inner
            .config()
            .into_iter()
            .flat_map(|it| it.devices.values());
        let mut names: Vec<String> = records
            .filter(|it| inner.votes(it.uuid))
            .map(|it| it.name.clone())
            .collect();
        names.sort();
        names
    }

    /// False if there is nothing to do.
    async fn change_one_voter(&self) -> Result<bool, PoolError> {
        let mut inner = self.inner.lock().await;
        let Some(step) = self.next_voter(&inner, inner.config()?) else {
            return Ok(false);
        };
        let mut place = None;
        if let Step::Add(device) = step {
            // The device may be slow, so its label is read without the lock.
            let device = inner
                .devices
                .get(&device)
                .cloned()
                .ok_or(PoolError::NoDevice)?;
            drop(inner);
            place = Some(
                Self::config_place(&device)
                    .await
                    .ok_or(PoolError::NoDevice)?,
            );
            inner = self.inner.lock().await;
        }
        self.settle(&mut inner).await?;
        self.count_voters(&inner);
        if self.next_voter(&inner, inner.config()?) != Some(step) {
            return Ok(true);
        }
        let store = inner.config.as_mut().ok_or(PoolError::NoDevice)?;
        let (Step::Add(device) | Step::Remove(device)) = step;
        let changed = match place {
            Some(replica) => store.add_replica(replica, Vec::new()).await,
            None => store.remove_replica(device, Vec::new()).await,
        };
        self.count_voters(&inner);
        if changed.is_err() {
            self.keeper.device(device).config.failed(self.clock.now());
        }
        Ok(changed.map(|()| true)?)
    }

    fn next_voter(&self, inner: &Inner<D>, config: &Config) -> Option<Step> {
        let (lease, now) = (self.lease(), self.clock.now());
        let candidates = config.devices.values().filter_map(|record| {
            let (device, votes) = (record.uuid, inner.votes(record.uuid));
            let machine = inner.devices.get(&device).and_then(|it| it.machine());
            // A new voter needs a heartbeat, or the lease would lapse when it begins to count.
            let is_ready =
                lease.is_signed(device, now) && self.device_fit_for_config(inner, device).is_some();
            let is_well = inner.devices.get(&device).is_some_and(|it| it.is_online())
                && !self.keeper.hangs(device);
            Some(Candidate {
                device,
                machine: record.machine.as_deref()?,
                is_local: machine.is_some_and(|it| it.is_local),
                is_witness: record.role == DeviceRole::Witness,
                is_closed: record.closed,
                works: if votes { is_well } else { is_ready },
                votes,
            })
        });
        votes::next(&candidates.collect::<Vec<_>>())
    }
}
