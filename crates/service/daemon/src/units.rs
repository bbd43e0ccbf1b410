//! Gives each volume of an open pool its logical unit.

use std::sync::Arc;

use api::failure::Failure;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use logical_unit::{Target, TargetConfig};
use monitoring::job_endings::Endings;
use portals::PortalInfo;
use volume_manager::Pool;

use crate::audit::Audit;
use crate::domains::Domains;
use crate::runtime;
use crate::serving::Serving;
use crate::this_server::ThisServer;

/// The logical units of a pool, and the parts that keep them up to date. No portal serves them yet.
pub struct Units {
    pub audit: Arc<Audit>,
    pub target: Arc<Target<Disk>>,
    pub endings: Arc<Endings>,
    pub domains: Arc<Domains>,
    pub serving: Arc<Serving>,
}

impl Units {
    /// Creates the logical units, with the policies of their domains, and starts the keeper.
    pub fn serve(
        this_server: &ThisServer,
        pool: &Arc<Pool<Disk>>,
        target_name: &str,
        portals: &[PortalInfo],
    ) -> Result<Self, Failure> {
        let control = this_server.control();
        let audit = Arc::new(Audit::new(this_server.log.clone()));
        let target = Target::new(
            TargetConfig {
                name: target_name.to_owned(),
                ports: portals.iter().map(|portal| portal.target_port).collect(),
                sanitize_bytes_per_second: this_server.args.sanitize_rate,
            },
            Arc::new(runtime::Reactors),
            Arc::clone(&audit) as Arc<_>,
        );
        let endings = Arc::new(Endings::default());
        pool.set_events(crate::audit::keeper::KeeperEvents {
            audit: Arc::clone(&audit),
            endings: Arc::clone(&endings),
        });
        let domains = Domains::new(
            control.clone(),
            Arc::clone(pool),
            Arc::clone(&target),
            Arc::clone(&audit),
            this_server.remote.clone(),
        );
        let loading = Arc::clone(&domains);
        on_reactor(control, move || async move { loading.load().await })??;
        let serving = Serving::new(
            control.clone(),
            Arc::clone(pool),
            Arc::clone(&target),
            Arc::clone(&domains),
            Arc::clone(&audit),
        );
        serving.serve_all()?;
        let reports = pool.keeper().reports();
        reports
            .save_block
            .get_or_init(|| crate::displaced::saver(&this_server.links, pool));
        this_server.threads.start_keeper(pool);
        Ok(Self {
            audit,
            target,
            endings,
            domains,
            serving,
        })
    }
}
