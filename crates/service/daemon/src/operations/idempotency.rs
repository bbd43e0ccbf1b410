//! Runs requests that have an idempotency key, so that a retry gets the first answer and does not repeat the change. The pool
//! stores a *receipt* for each key, with the request's result once it has finished. The crate [`receipts`] has the rules. This
//! file stores the receipts, and examines the volumes to find out how far an interrupted request got.

use std::sync::Arc;

use api::commands::Keyed;
use api::events::Operator;
use api::failure::{Code, Failure};
use api::protocol::{Answer, Call, Reply, Request};
use async_lock::MutexGuardArc;
use disks::disk::Disk;
use disks::on_reactor::on_reactor;
use jiff::Timestamp;
use reactor::Handle;
use receipts::{Before, Conflicts, Found, Identity, Ledger, Subject};
use uuid::Uuid;
use volume_manager::config::{DocumentKind, DocumentRecord};
use volume_manager::pool::{documents, snapshots};
use volume_manager::{Feature, Pool};

use super::Operations;
use crate::explain::explain;
use crate::locks::Locks;
use crate::lookup;

const KIND: DocumentKind<Ledger> = DocumentKind::new(receipts::KIND);

/// Reads and writes the receipts of idempotency keys, which are stored in documents of the pool. This runs on the control
/// reactor, because a request that revokes access may have a key, and must not wait for background work.
pub(crate) struct Receipts {
    control: Handle,
    pool: Arc<Pool<Disk>>,
    // The locks are taken in this order.
    keys: Locks<String>,
    topics: Locks<String>,
    documents: Locks<String>,
}

impl Receipts {
    pub(crate) fn new(control: Handle, pool: Arc<Pool<Disk>>) -> Self {
        Self {
            control,
            pool,
            keys: Locks::default(),
            topics: Locks::default(),
            documents: Locks::default(),
        }
    }

    /// Waits for other requests on the same *topic*, which are those that change the same thing, and returns the topic's lock.
    /// Before it returns, it marks the receipts of unfinished requests on that topic as superseded, except the receipt `own`. A
    /// late retry of such a request then cannot undo the current request.
    fn take_topic(
        &self,
        conflicts: Conflicts,
        own: Option<&Identity>,
    ) -> Result<MutexGuardArc<()>, Failure> {
        let (turn, topics) = (
            self.topics.take(conflicts.lock.clone()),
            conflicts.topics.clone(),
        );
        for document in self.find(move |it| conflicts.concern(&it.name, &it.body))? {
            self.change_ledger(&document.name, |ledger| {
                topics.iter().for_each(|topic| ledger.supersede(topic, own));
                Ok(())
            })?;
        }
        Ok(turn)
    }

    /// Returns the receipt documents that match `wanted`. A commit that failed earlier may still have reached the devices. This
    /// function first finds out whether it did, so that the caller sees the state that is really stored.
    fn find(
        &self,
        wanted: impl Fn(&DocumentRecord) -> bool + Send + 'static,
    ) -> Result<Vec<DocumentRecord>, Failure> {
        let pool = Arc::clone(&self.pool);
        let finding = move || async move { documents::find(&pool, KIND.kind, wanted).await };
        on_reactor(&self.control, finding)?.map_err(|error| explain(&error))
    }

    /// Fails if a new idempotency key would use the configuration's reserved space, which is kept for fences and repairs.
    fn check_room(&self) -> Result<(), Failure> {
        let pool = Arc::clone(&self.pool);
        let checking = move || async move { pool.check_config_room().await };
        on_reactor(&self.control, checking)?.map_err(|error| {
            explain(&error).about("the idempotency key cannot be stored in the pool")
        })
    }

    fn ledger(&self, name: &str) -> Result<Ledger, Failure> {
        let name = name.to_owned();
        match self.find(move |document| document.name == name)?.first() {
            Some(document) => KIND.decode(document).map_err(|error| {
                Failure::failed(format!(
                    "the pool's idempotency keys cannot be read: {error}"
                ))
                .advise("use the version of ringfence that wrote them")
            }),
            None => Ok(Ledger::default()),
        }
    }

    fn change_ledger(
        &self,
        name: &str,
        change: impl FnOnce(&mut Ledger) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let _one = self.documents.take(name.to_owned());
        let mut ledger = self.ledger(name)?;
        change(&mut ledger)?;
        let (pool, name) = (Arc::clone(&self.pool), name.to_owned());
        let keeping = move || async move { pool.documents_of(KIND).store(&name, &ledger).await };
        on_reactor(&self.control, keeping)?.map_err(|error| {
            explain(&error).about("the idempotency key cannot be stored in the pool")
        })
    }
}

api::handles! { Operations (self, operator, sink):
    Keyed(keyed) => self.once(keyed, Call { operator, sink }),
}

impl Operations {
    /// Locks the request's topic against other requests that change the same thing, with [`Receipts::take_topic`]. Returns `None`
    /// for a request that has no topic.
    pub(super) fn take_topic(
        &self,
        request: &Request,
        own: Option<&Identity>,
    ) -> Result<Option<MutexGuardArc<()>>, Failure> {
        let Some(conflicts) = Conflicts::of(request) else {
            return Ok(None);
        };
        drop(self.locks.shared()?);
        self.receipts.take_topic(conflicts, own).map(Some)
    }

    fn once(
        &self,
        Keyed {
            key,
            request,
            only_if_known,
        }: Keyed,
        call: Call<'_>,
    ) -> Result<Answer, Failure> {
        let (mut request, identity) =
            Identity::of(call.operator, &key, &request).map(|identity| (*request, identity))?;
        // Refuse a retry while the first request with this key is still running. If retries waited instead, they could use up the
        // threads of the API.
        let running = || {
            Failure::refused("the first request with this idempotency key is still running")
                .with_code(Code::TryAgain)
        };
        let _one = self
            .receipts
            .keys
            .of(identity.key().to_owned())
            .try_lock_arc()
            .ok_or_else(running)?;
        let look_up = || {
            self.receipts
                .ledger(&identity.document())?
                .look_up(&identity, Timestamp::now())
        };
        match look_up()? {
            Some(Found::Answer(answer)) => return Ok(*answer),
            None if only_if_known => {
                return Err(Failure::not_found("the idempotency key is not known"));
            }
            Some(Found::Unfinished(_)) | None => {}
        }
        let _turn = self.take_topic(&request, Some(&identity))?;
        // Look the receipt up again. While this request waited for the topic's lock, another request that changes the same thing
        // may have marked the receipt as superseded.
        let earlier = match look_up()? {
            Some(Found::Answer(answer)) => return Ok(*answer),
            Some(Found::Unfinished(before)) => Some(before),
            None => None,
        };
        let result = match earlier
            .as_ref()
            .map(|before| self.finished(&request, before, call.operator))
            .transpose()?
            .flatten()
        {
            Some(answer) => Ok(answer),
            None => {
                let mut before = earlier.clone().unwrap_or_else(|| self.observe(&request));
                if let Some(new) = receipts::new_volume(&mut request) {
                    before.volume = Some(Uuid::new_v4());
                    new.uuid = before.volume;
                }
                let begun = self
                    .pool
                    .require(Feature::Receipts, "idempotency keys")
                    .map_err(|error| explain(&error))
                    .and_then(|()| match earlier {
                        Some(_) => Ok(()),
                        None if identity.is_of_tenant() => self
                            .tenants
                            .check_room_for_key()
                            .and_then(|()| self.receipts.check_room()),
                        None if receipts::may_use_reserve(&request) => Ok(()),
                        None => self.receipts.check_room(),
                    });
                let begin = |ledger: &mut Ledger| {
                    ledger.begin(&identity, &request, before, Timestamp::now())
                };
                if let Err(failure) =
                    begun.and_then(|()| self.receipts.change_ledger(&identity.document(), begin))
                {
                    if !receipts::only_revokes(&request) {
                        return Err(failure);
                    }
                    tracing::warn!(%failure, "access is taken away without a receipt");
                    return request.dispatch(self, call);
                }
                let result = request.clone().dispatch(self, call);
                match earlier {
                    Some(before) => {
                        result.or_else(|failure| self.excused(&request, &before, failure))
                    }
                    None => result,
                }
            }
        };
        let stored = self.receipts.change_ledger(&identity.document(), |ledger| {
            ledger.finish(&identity, &result, Timestamp::now());
            Ok(())
        });
        if let Err(failure) = stored {
            // Only log this. The key's receipt stays without a result, so a retry treats the request as interrupted, as it would
            // after a crash.
            tracing::warn!(%failure, "the answer to a request with an idempotency key was not stored");
        }
        result
    }

    /// Returns the current state of the volume, grant or snapshot that the request is about.
    fn observe(&self, request: &Request) -> Before {
        let subject = Subject::of(request);
        let volume = subject.and_then(|subject| lookup::volume(&self.pool, subject.volume()?).ok());
        let exists = match subject {
            Some(Subject::Grant { volume, initiator }) => {
                let (initiator, grants) = (
                    api::names::grantee(initiator).unwrap_or_default(),
                    self.access.grants(volume),
                );
                grants.is_ok_and(|of| of.grants.iter().any(|grant| grant.initiator == initiator))
            }
            Some(Subject::Snapshot { volumes, name }) => volumes
                .iter()
                .any(|volume| snapshots::get(&self.pool, volume, name).is_ok()),
            _ => volume.is_some(),
        };
        Before {
            volume: volume.as_ref().map(|volume| volume.uuid()),
            size_bytes: volume.map_or(0, |volume| volume.capacity_bytes()),
            exists,
        }
    }

    /// Returns the answer to an interrupted request if it has already created, deleted or grown its volume, which must not happen
    /// twice. Returns `None` if the request has to run again.
    fn finished(
        &self,
        request: &Request,
        before: &Before,
        operator: &Operator,
    ) -> Result<Option<Answer>, Failure> {
        let volume = before.volume.and_then(|uuid| self.pool.volume_with(uuid));
        let registrants = match (receipts::new_volume(&mut request.clone()), &volume) {
            (Some(_), None) => return Ok(None),
            (Some(new), Some(_)) => new.registrants,
            (None, _) => {
                let now = self.observe(request);
                if now.volume.is_some() && now.volume != before.volume {
                    return Err(receipts::interrupted("its volume was replaced"));
                }
                if matches!(request, Request::VolumeDelete(_)) && before.exists && volume.is_none()
                {
                    return Ok(Some(Answer::Done));
                }
                if !matches!(request, Request::VolumeGrow(_)) || now.size_bytes <= before.size_bytes
                {
                    return Ok(None);
                }
                None
            }
        };
        let Some(volume) = volume else {
            return Ok(None);
        };
        let name = volume.record().name.clone();
        let _changing = self.locks.change_volumes([&*name])?;
        self.serving.bring_in_line(&volume)?;
        if let Some(registrants) = registrants {
            self.reservations
                .set_registrants(&name, registrants, operator)?;
        }
        Ok(Some(self.volumes.described(&volume)?.into_answer()))
    }

    /// Turns the failure of a repeated request into success, if the only cause is that the first attempt had worked.
    fn excused(
        &self,
        request: &Request,
        before: &Before,
        failure: Failure,
    ) -> Result<Answer, Failure> {
        match (request, failure.code, before.exists) {
            (Request::SnapshotDelete(_), Code::NotFound, true) if !self.observe(request).exists => {
                Ok(Answer::Done)
            }
            (Request::GrantRemove(remove), Code::NotFound, true) => {
                self.access.grants(&remove.volume).map(Reply::into_answer)
            }
            (Request::SnapshotCreate(new), Code::Exists, false) => {
                let all = new
                    .volumes
                    .iter()
                    .map(|volume| self.snapshots.snapshot_show(volume, &new.name));
                all.collect::<Result<Vec<_>, _>>()
                    .map(Reply::into_answer)
                    .map_err(|_| failure)
            }
            _ => Err(failure),
        }
    }
}
