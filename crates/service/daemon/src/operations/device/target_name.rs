//! Stores the target name in a pool that is created or imported while the daemon runs, or reports that the pool has another
//! name.

use std::sync::Arc;

use api::events::{Event, ServiceEvent};
use api::failure::Failure;

use super::DeviceOps;
use crate::operations::lock;
use crate::target_name::{remember, remembered};

impl DeviceOps {
    /// Stores the served target name in the pool. If the pool already has another name, that name is kept for the next start,
    /// unless the operator has set `--target-name`.
    pub(crate) fn remember_target_name(&self) -> Result<(), Failure> {
        let pool = Arc::clone(&self.pool);
        let kept = self
            .threads
            .run(move || async move { remembered(&pool).await })?;
        let served = &self.target_name;
        if kept.as_ref() == Some(served) {
            return Ok(());
        }
        if let Some(kept) = kept {
            let mut told = lock(&self.renamed_from);
            if told.as_ref() != Some(&kept) {
                self.audit
                    .log()
                    .record(Event::Service(ServiceEvent::TargetRenamed {
                        from: kept.clone(),
                        to: served.clone(),
                    }));
                *told = Some(kept);
            }
            if !self.is_named {
                return Ok(());
            }
        }
        let (pool, name) = (Arc::clone(&self.pool), served.clone());
        self.threads
            .run(move || async move { remember(&pool, &name).await })?
            .map_err(|error| {
                Failure::failed(format!("the pool cannot store the target's name: {error}"))
            })
    }
}
