//! Plans on which devices a restore places the volumes. See [`volume_manager::pool::plan`].

use std::collections::BTreeSet;
use std::sync::Arc;

use api::failure::Failure;
use api::protocol::Backup;
use api::size::HumanSize;
use volume_manager::pool::plan::{self, Plan, Room, Wanted};
use volume_manager::{CreateVolume, LayoutRequest, PoolError};

use super::quorum_devices;
use crate::explain::explain;
use crate::lookup;
use crate::operations::backup::BackupOps;
use crate::operations::volume::new_volume;

/// The volumes and mailboxes of a backup, and their planned placement.
#[derive(Default)]
pub(super) struct Planned {
    pub(super) volumes: Vec<CreateVolume>,
    quorum: Vec<String>,
    plan: Plan,
    /// The ways in which the restored pool will differ from what the backup asks for.
    pub(super) warnings: Vec<String>,
}

impl Planned {
    fn wanted(&self) -> Wanted<'_> {
        Wanted {
            volumes: &self.volumes,
            quorum: &self.quorum,
        }
    }

    fn about(&self, position: usize, error: &PoolError) -> Failure {
        let name = self.volumes.get(position).map_or("", |volume| &volume.name);
        explain(error).about(&format!("volume {name}"))
    }

    /// Uses the placement recorded in the backup if it fits, and otherwise searches for one. If none is found, the plan stays
    /// empty and the pool places the volumes one by one.
    fn place(&mut self, backup: &Backup, rooms: &[Room]) {
        let recorded = plan::follow(self.wanted(), &backup.placement, rooms);
        if recorded.is_none() && !backup.placement.is_empty() {
            let warning = "the backup's \"placement\" does not fit these devices: the pool chooses other places";
            self.warnings.push(warning.to_owned());
        }
        let mut found = recorded.or_else(|| plan::find(self.wanted(), rooms));
        let is_striped = |volume: &CreateVolume| volume.layout != LayoutRequest::Linear;
        if found.is_none() && self.volumes.iter().any(is_striped) {
            found = plan::find_sharing(self.wanted(), rooms);
            let warning = "the devices are too few or too full to give every column of a stripe its own device: some columns share a \
                 device, which is slower";
            self.warnings
                .extend(found.is_some().then(|| warning.to_owned()));
        }
        let Some(found) = found else {
            return;
        };
        if let [first, others @ ..] = plan::short_of_keys(self.wanted(), &found, rooms).as_slice() {
            let more = match others.len() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let warning = format!(
                "the devices have no room for all copies of the keys of volume {first}{more}: add a device, or use larger ones"
            );
            self.warnings.push(warning);
        }
        self.plan = found;
    }
}

impl BackupOps {
    /// Plans on which devices all volumes and mailboxes of the backup go. Fails if they cannot all be created. This function
    /// creates nothing.
    pub(super) fn plan_restore(&self, backup: &Backup) -> Result<Arc<Planned>, Failure> {
        let mut planned = Planned {
            volumes: self.requests(backup)?,
            quorum: quorum_devices(backup),
            ..Planned::default()
        };
        if planned.volumes.is_empty() {
            return Ok(Arc::new(planned));
        }
        for (position, request) in planned.volumes.iter().enumerate() {
            plan::check(request, backup.placement.get(&request.name))
                .map_err(|error| planned.about(position, &error))?;
        }
        // The search for a placement does not know which server has which device, so it could put two copies on one server. A
        // pool of local disks therefore skips the search, and places each volume when it creates that volume.
        if !self.links.is_in_pool() {
            let pool = Arc::clone(&self.pool);
            let rooms = self
                .threads
                .run(move || async move { pool.rooms().await })?;
            planned.place(backup, &rooms.map_err(|error| explain(&error))?);
        }
        let planned = Arc::new(planned);
        let (pool, requests) = (Arc::clone(&self.pool), planned.volumes.clone());
        let fit = self.with_held(&planned, || {
            self.threads
                .run(move || async move { pool.volumes_fit(requests).await })
        })?;
        match fit {
            Ok(()) => Ok(planned),
            Err((position, error @ PoolError::NoSpace { .. })) => {
                let failure = planned.about(position, &error);
                Err(failure.advise(self.what_is_too_small(backup)?))
            }
            Err((position, error)) => Err(planned.about(position, &error)),
        }
    }

    /// Runs `work` while the pool reserves the planned space for the volumes.
    pub(super) fn with_held<T>(
        &self,
        planned: &Arc<Planned>,
        work: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        if planned.volumes.is_empty() {
            return work();
        }
        let (pool, planned) = (Arc::clone(&self.pool), Arc::clone(planned));
        self.threads
            .run(move || async move { pool.hold_plan(planned.wanted(), &planned.plan).await })?
            .map_err(|error| explain(&error))?;
        let done = work();
        let pool = Arc::clone(&self.pool);
        self.threads
            .run(move || async move { pool.release_plan().await })?;
        done
    }

    /// Returns the requests that create the backup's volumes, followed by those for its mailboxes.
    fn requests(&self, backup: &Backup) -> Result<Vec<CreateVolume>, Failure> {
        let volumes = backup.volumes.iter().map(|volume| {
            let request = new_volume(volume.clone(), BTreeSet::new());
            request.map_err(|failure| failure.about(&format!("volume {}", volume.name)))
        });
        let mut requests = volumes.collect::<Result<Vec<_>, _>>()?;
        for domain in &backup.domains {
            let of_domain = requests
                .iter()
                .filter(|it| domain.volumes.contains(&it.name));
            let copies = of_domain.map(|it| it.mirrors).max().unwrap_or(1);
            let mailbox = self.fence_domains.mailbox_request(domain, copies);
            let about = format!("the mailbox of fence domain {}", domain.name);
            requests.push(mailbox.map_err(|failure| failure.about(&about))?);
        }
        Ok(requests)
    }

    /// Advice for a backup that does not fit.
    fn what_is_too_small(&self, backup: &Backup) -> Result<String, Failure> {
        let there = lookup::device_infos(&self.pool, &self.threads)?;
        let small = backup.devices.iter().filter_map(|device| {
            let needs_bytes = device.needs_bytes.unwrap_or(device.size_bytes);
            let mut there = there.iter();
            let fits = there.any(|it| it.name == device.name && it.size_bytes >= needs_bytes);
            (!fits).then(|| {
                format!(
                    "{} of {} ({needs_bytes} bytes)",
                    device.name,
                    HumanSize(needs_bytes)
                )
            })
        });
        Ok(match small.collect::<Vec<_>>().as_slice() {
            [] => "add a device, or make volumes smaller in the backup".to_owned(),
            small => format!(
                "these devices of the backup are missing or smaller here: {}",
                small.join(", ")
            ),
        })
    }
}
