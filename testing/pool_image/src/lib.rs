//! Opens images of a pool's disks with the real storage code, inside a running `SimWorld`.
//!
//! That code is generic, and slow to compile. All futures here are boxed, so that the caller does not compile it again.

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use block::simulation::{SimDevice, spawn};
use block::{Clock, aligned_buffer};
use repeatable_clock as _;
use uuid::Uuid;
pub use volume_manager::config::SnapshotState;
use volume_manager::pool::{devices, documents, jobs, servers, snapshots};
pub use volume_manager::{Access, VolumeRecord};
use volume_manager::{DeviceSource, Pool, Server, ServerClaim, standby};

/// The future of an operation.
pub type Answer<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + 'a>>;

/// A pool whose heartbeat is running.
pub struct OpenPool(Arc<Pool<SimDevice>>);

impl OpenPool {
    /// Opens those disks that have a label. With the name of a server, that server takes the pool over. Otherwise a single server
    /// opens it after a reboot. `counters` is the content of the file `counters.json` of that server.
    #[inline(never)]
    pub fn open(
        disks: Vec<(String, Arc<SimDevice>)>,
        server: Option<String>,
        counters: Option<Vec<u8>>,
        clock: Clock,
    ) -> Answer<'static, Self> {
        Box::pin(async move {
            let (mut sources, mut still) = (Vec::new(), Vec::new());
            for (path, device) in disks {
                if standby::identify(path.clone(), device.clone(), clock.clone())
                    .await
                    .is_ok()
                {
                    still.extend(standby::mark(&*device).await?);
                    sources.push(DeviceSource { path, device });
                }
            }
            let boot = Uuid::from_bytes(
                block::simulation::identity_bits().context("no world is running")?,
            );
            let pool = Arc::new(match server {
                Some(computer) => {
                    let claim = ServerClaim {
                        key: boot.as_u64_pair().0 | 1,
                        still,
                        alone: false,
                    };
                    let server = Server {
                        computer,
                        boot,
                        daemon: boot,
                    };
                    let counters = counters.map(|it| serde_json::from_slice(&it)).transpose()?;
                    Pool::open_knowing(
                        sources,
                        server,
                        Some(claim),
                        counters.unwrap_or_default(),
                        clock,
                    )
                    .await?
                }
                None => Pool::open(sources, boot, clock).await?,
            });
            pool.withhold([].into());
            let running = Arc::clone(&pool);
            spawn(async move { servers::run_heartbeat(&running).await });
            Ok(Self(pool))
        })
    }

    /// Starts its jobs and repairs.
    #[inline(never)]
    pub fn start_upkeep(&self, delay: Duration) {
        let pool = Arc::clone(&self.0);
        spawn(async move {
            pool.clock().sleep(delay).await;
            upkeep::keep(&pool).await;
        });
    }

    /// The names of the devices that wait for an operator, each with the reason.
    #[inline(never)]
    pub fn failed_devices(&self) -> Answer<'_, Vec<(String, String)>> {
        Box::pin(async {
            let all = devices::list_without_volumes(&self.0).await;
            Ok(all
                .into_iter()
                .filter_map(|it| Some((it.name, it.failed?)))
                .collect())
        })
    }

    /// The configuration of a volume, if it exists.
    #[inline(never)]
    pub fn record(&self, volume: &str) -> Option<Arc<VolumeRecord>> {
        Some(self.0.volume(volume).ok()?.record())
    }

    /// How many bytes differ between the copies of a volume. What a copy is known to lack does not count.
    #[inline(never)]
    pub fn differing_bytes<'a>(&'a self, volume: &'a str) -> Answer<'a, u64> {
        Box::pin(async move { Ok(jobs::verify(&self.0, volume, false).await?.mismatched_bytes) })
    }

    /// The body of a document.
    #[inline(never)]
    pub fn document<'a>(&'a self, kind: &'a str, name: &'a str) -> Answer<'a, Vec<u8>> {
        Box::pin(async move {
            let document = documents::get(&self.0, kind, name).await;
            Ok(document
                .with_context(|| format!("there is no {kind} {name}"))?
                .body)
        })
    }

    /// The registrations and the reservation of a volume.
    #[inline(never)]
    pub fn keys<'a>(&'a self, volume: &'a str) -> Answer<'a, reservation::State> {
        Box::pin(async move { Ok(self.0.volume(volume)?.private_region()?.load().await?) })
    }

    /// Reads from a volume, or from one of its snapshots.
    #[inline(never)]
    pub fn read<'a>(
        &'a self,
        volume: &'a str,
        snapshot: Option<&'a str>,
        bytes: Range<u64>,
    ) -> Answer<'a, Vec<u8>> {
        Box::pin(async move {
            let length = (bytes.end - bytes.start) as usize;
            if let Some(name) = snapshot {
                let (volume, snapshot) = snapshots::get(&self.0, volume, name)?;
                return Ok(volume
                    .read_snapshot(snapshot.uuid, bytes.start, length)
                    .await?
                    .to_vec());
            }
            let (result, data) = self
                .0
                .volume(volume)?
                .read(bytes.start, aligned_buffer(length))
                .await;
            Ok(result.map(|()| data.to_vec())?)
        })
    }
}
