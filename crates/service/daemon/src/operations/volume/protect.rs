//! `pool protect` gives each volume a copy on a second server.

use std::sync::Arc;

use api::events::Operator;
use api::failure::Failure;
use api::model::Job;
use volume_manager::pool::servers;

use super::VolumeOps;
use crate::lookup;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    PoolProtect { rate_bytes_per_second } => self.volumes.pool_protect(rate_bytes_per_second, operator),
}

impl VolumeOps {
    fn pool_protect(&self, rate: Option<u64>, operator: &Operator) -> Result<Vec<Job>, Failure> {
        let pool = Arc::clone(&self.pool);
        let (copies, volumes) = self.threads.run(move || async move {
            (
                servers::default_mirrors(&pool, &[]).await,
                servers::unprotected_volumes(&pool).await,
            )
        })?;
        if copies < 2 {
            return Err(Failure::refused("only one server has disks that take new data")
                .advise("let another join ('ringfence server invite'), and add its disks ('ringfence device add NAME SERVER:/path'); \
                    evacuated disks take data again after 'ringfence device online NAME'"));
        }
        // List all usable data devices. For a volume that is restricted to certain devices, the loop below passes this whole list
        // as the allowed devices. The volume's new copy can then go to another server despite the restriction.
        let mut devices = lookup::device_infos(&self.pool, &self.threads)?;
        devices.retain(|it| {
            it.online && it.closed.is_none() && it.role == volume_manager::config::DeviceRole::Data
        });
        devices.sort_by_key(|device| std::cmp::Reverse(device.free_bytes));
        // A thin volume gets its second copy when its slabs do. Remember these volumes, to turn on their checksums below.
        let mut thin = Vec::from_iter(self.pool.volumes().iter().map(|volume| volume.record()));
        thin.retain(|record| record.thin.is_some() && record.plexes.len() == 1);
        let (mut jobs, mut failures) = (Vec::new(), Vec::new());
        for name in volumes {
            let on = match lookup::volume_or_store(&self.pool, &name)?
                .record()
                .placement
                .is_empty()
            {
                true => Vec::new(),
                false => devices.iter().map(|device| device.name.clone()).collect(),
            };
            match self.protect(&name, on, rate, operator) {
                Ok(begun) => jobs.extend(begun),
                Err(failure) => failures.push(failure.about(&format!("volume {name}"))),
            }
        }
        for record in thin.iter().filter(|_| failures.is_empty()) {
            let _changing = self.locks.change_volumes([&*record.name])?;
            self.checksums
                .add_to_mirror(&record.name, &mut jobs, operator)?;
        }
        let failed = failures.len();
        match failures.into_iter().next() {
            None => Ok(jobs),
            Some(first) => Err(first.about(&format!(
                "{} volumes are being copied, and {failed} could not be",
                jobs.len()
            ))),
        }
    }
}
