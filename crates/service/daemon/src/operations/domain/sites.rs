//! Creates or removes the fence domain of a replica group at this site, when the group moves from one site to the other.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::{Code, Failure};
use api::protocol::QuorumLocation;
use fencing::{Domain, QuorumPlace};
use uuid::Uuid;
use volume_manager::pool::documents;
use volume_manager::{CreateVolume, PoolError};

use super::DomainOps;
use super::create::mailbox_name;
use crate::domains::{KIND, parse};
use crate::explain::explain;
use crate::operations::lock;
use crate::operations::volume::describe::DeviceNames;

/// How long to wait for a running fence or race before the domain is stopped by force. The other site then completes that fence
/// or race.
const IDLE_PATIENCE: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(50);

impl DomainOps {
    pub(super) fn check_stays(&self, domain: &Domain) -> Result<(), Failure> {
        match self.domains.is_changing_sites(domain) {
            false => Ok(()),
            true => Err(Failure::refused(format!(
                "fence domain {} is changing sites",
                domain.name
            ))
            .with_code(Code::TryAgain)
            .advise("'ringfence replica list' shows which site serves it")),
        }
    }

    /// Checks that a fence domain from the other site could be created here. See [`replication::Services::check_domain`].
    pub(in crate::operations) fn check_from_other_site(
        &self,
        domain: &Domain,
    ) -> Result<(), Failure> {
        if self
            .domains
            .documents()
            .iter()
            .any(|other| other.uuid == domain.uuid)
        {
            return Err(Failure::refused(format!(
                "it has fence domain {} already",
                domain.name
            )));
        }
        self.check(domain)?;
        let name = mailbox_name(&domain.name);
        match self.pool.volume(&name) {
            Ok(_) => Err(Failure::refused(format!(
                "volume {name} has the name of the domain's mailbox, and must be renamed"
            ))),
            Err(_) => Ok(()),
        }
    }

    fn stored_domain(&self, uuid: Uuid) -> Result<Option<Domain>, Failure> {
        let pool = Arc::clone(&self.pool);
        // Read on the control reactor, where the domain's commits run too, so that this read cannot overtake one of them.
        let found = self.threads.on_control(move || async move {
            documents::find(&pool, KIND, |it| it.uuid == uuid).await
        })?;
        found
            .map_err(|error| explain(&error))?
            .first()
            .map(parse)
            .transpose()
    }

    /// Stops the task of a fence domain that moves to the other site, and returns the domain as it is stored. See
    /// [`replication::Services::stop_domain`].
    pub(in crate::operations) fn stop_for_other_site(
        &self,
        uuid: Uuid,
    ) -> Result<Option<Domain>, Failure> {
        let _changing = lock(&self.turn);
        if let Some(running) = self
            .domains
            .all()
            .into_iter()
            .find(|it| it.domain().uuid == uuid)
        {
            let begun = Instant::now();
            while !self.domains.stop(&running, begun.elapsed() > IDLE_PATIENCE) {
                if begun.elapsed() > 3 * IDLE_PATIENCE {
                    return Err(Failure::failed(format!(
                        "fence domain {} does not stop",
                        running.domain().name
                    )));
                }
                std::thread::sleep(LOOK);
            }
        }
        self.stored_domain(uuid)
    }

    /// Removes a stopped fence domain and its mailbox from this site. See [`replication::Services::remove_domain`].
    pub(in crate::operations) fn remove_for_other_site(
        &self,
        uuid: Uuid,
        mailbox: Uuid,
    ) -> Result<(), Failure> {
        let _changing = lock(&self.turn);
        if let Some(domain) = self.stored_domain(uuid)? {
            let (pool, domains) = (Arc::clone(&self.pool), Arc::clone(&self.domains));
            let removing = move || async move {
                domains.let_go(&domain).await;
                domains.forget_boots(uuid).await?;
                documents::remove(&pool, uuid).await
            };
            self.threads
                .on_control(removing)?
                .map_err(|error| explain(&error))?;
            self.drop_unused_need();
        }
        self.pool
            .volume_with(mailbox)
            .map_or(Ok(()), |it| self.delete_mailbox(&it.record().name))
    }

    /// Creates a fence domain that comes from the other site. `request` describes its mailbox. See
    /// [`replication::Services::create_domain`].
    pub(in crate::operations) fn create_from_other_site(
        &self,
        domain: Domain,
        mut request: CreateVolume,
    ) -> Result<(), Failure> {
        let _changing = lock(&self.turn);
        self.check_from_other_site(&domain)?;
        let quorum = match domain.quorum.as_ref().map(|it| &it.place) {
            Some(QuorumPlace::Device { device, .. }) => Some(QuorumLocation::Device(
                DeviceNames::read(&self.pool, &self.threads)?.name(*device),
            )),
            _ => None,
        };
        let pool = Arc::clone(&self.pool);
        // If the mailbox's LUN or identity is taken here, use another. Members find the mailbox by its content.
        let creating = move || async move {
            loop {
                match pool.volume_create(request.clone()).await {
                    Err(PoolError::LunTaken { .. }) if request.lun.is_some() => request.lun = None,
                    Err(PoolError::IdentityTaken { .. }) if request.identity.is_some() => {
                        request.identity = None
                    }
                    created => return created,
                }
            }
        };
        let mailbox = self.threads.run(creating)?.map_err(|error| {
            explain(&error).about("the mailbox of the fence domain cannot be created")
        })?;
        let running = self.make_durable(quorum.as_ref(), domain).map_err(|failure| match quorum {
            Some(_) => failure.advise("choose another quorum device with 'ringfence replica set GROUP --quorum-device DEVICE', or none with --no-quorum"),
            None => failure,
        })?;
        let domains = Arc::clone(&self.domains);
        self.threads
            .on_control(move || async move { domains.take_in(running).await })?;
        self.serving.bring_in_line(&mailbox).map(drop)
    }
}
