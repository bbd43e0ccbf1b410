//! The commands `replica sync`, `switch`, `promote` and `rejoin`. The first sends a recovery point now, and the others change
//! which site serves a replica group.

use std::cell::Cell;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use api::commands::ReplicaPromote;
use api::events::Operator;
use api::events::replica::ReplicaEvent;
use api::failure::{Code, Failure};
use api::model::{Promotion, RecoveryPoint, Rejoined, ReplicaGroup, SuspendedGrant};
use api::protocol::Sink;
use replication::{Frame, Group, Peer, ReplicaError, Reply, Request, SiteRole};

use super::describe::time_of;
use super::sending::Turn;
use super::{ReplicaOps, failure};
use crate::operations::access::right;
use crate::operations::{Operations, progress};

/// How long a starting site waits for the other site to answer.
const ASK_PATIENCE: Duration = Duration::from_secs(10);
const ASK_PAUSE: Duration = Duration::from_millis(250);

/// The command for which a recovery point is sent: `replica sync` or `replica switch`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Sync { compare: bool },
    Switch,
}

api::handles! { Operations (self, operator, sink):
    ReplicaSync { name, compare } => {
        self.replicas.with_progress(&name, sink, move |this, turn| this.sync(turn, Purpose::Sync { compare }))?;
        self.replicas.replica_show(&name)
    },
    ReplicaSwitch { name, dry_run } => {
        let operator = operator.clone();
        let warnings = self.replicas.with_progress(&name, sink, move |this, turn| this.switch(turn, dry_run, operator))?;
        Ok(ReplicaGroup { warnings, ..self.replicas.replica_show(&name)? })
    },
    ReplicaPromote(wanted) => self.replicas.promote(wanted, operator),
    ReplicaRejoin { name } => self.replicas.rejoin(name, operator),
}

impl ReplicaOps {
    /// Runs `work` on a new thread, and reports the transfer's progress to the client. The work continues if the client leaves.
    fn with_progress<T: Send + 'static>(
        self: &Arc<Self>,
        name: &str,
        sink: &mut dyn Sink,
        work: impl FnOnce(&Self, &Turn) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let ((report, result), this, turn) = (
            mpsc::channel(),
            Arc::clone(self),
            self.turn(self.group(name)?),
        );
        let working =
            move || drop(report.send(this.locks.shared().and_then(|_pool| work(&this, &turn))));
        std::thread::Builder::new()
            .name("replica".to_owned())
            .spawn(working)
            .map_err(|error| Failure::failed(format!("a thread cannot be started: {error}")))?;
        let total = Cell::new(0);
        let reached = || {
            let left_bytes = self.replicator.activity(name).left_bytes.unwrap_or(0);
            total.set(total.get().max(left_bytes));
            (total.get() - left_bytes, total.get())
        };
        progress::wait(&result, sink, (name, "replication"), reached)?
            .ok_or_else(|| Failure::failed("the transfer did not finish"))?
    }

    fn sync(&self, turn: &Turn, purpose: Purpose) -> Result<(), Failure> {
        turn.group.check_primary().map_err(failure)?;
        let name = turn.group.name.clone();
        let client = self.client(&name, &turn.group.site)?;
        let compare = purpose == Purpose::Sync { compare: true };
        turn.note(self.replicate(async move |it| {
            match it.sync(&name, &client, compare).await {
                Err(error) if error.is_of_lost_group() && purpose != Purpose::Switch => {}
                result => return result,
            }
            it.create_again(&name, &client).await?;
            it.sync(&name, &client, compare).await
        }))
    }

    /// Blocks guest I/O to the group's volumes until the result is dropped. Fails if a guest with access to them is logged in.
    pub(super) fn close_unused(
        &self,
        group: &Group,
        what: &str,
    ) -> Result<impl Sized + use<>, Failure> {
        let domain = group
            .own_domain
            .and_then(|own| self.domains.of_volume(own.mailbox));
        let volumes = match domain {
            Some(domain) => domain
                .volumes
                .iter()
                .filter_map(|it| self.pool.volume_with(*it))
                .collect(),
            None => self.replicator.volumes(group),
        };
        self.snapshots
            .close_unused(&volumes, what)
            .map_err(|failure| match failure.code {
                Code::InUse if group.own_domain.is_some() => failure
                    .advise("stop the cluster, and then shut its guests down or log them out"),
                _ => failure,
            })
    }

    /// Hands the group over to the other site, or with `dry_run` only checks that. Returns the warnings from planning the switch.
    fn switch(&self, turn: &Turn, dry_run: bool, by: Operator) -> Result<Vec<String>, Failure> {
        let (name, what, mut warnings) = (&turn.group.name, "change sites", Vec::new());
        if dry_run {
            // Only a real transfer shows whether the current volumes and their changes fit at the other site.
            match self.replicator.is_paused(name) {
                true => warnings.push(
                    "the group is paused, so it was not checked whether its changes fit".to_owned(),
                ),
                false => self.sync(turn, Purpose::Switch)?,
            }
            warnings.extend(self.plan_switch(&turn.group)?);
            // Guests that are logged in cause only a warning here, so that a dry run works before the cluster is stopped.
            match self.close_unused(&turn.group, what) {
                Err(failure) if failure.code == Code::InUse => warnings.push(failure.message),
                closed => drop(closed?),
            }
            return Ok(warnings);
        }
        if !matches!(
            turn.group.role,
            SiteRole::Leaving { .. } | SiteRole::Offering
        ) {
            turn.group.check_primary().map_err(failure)?;
            drop(self.close_unused(&turn.group, what)?);
            self.sync(turn, Purpose::Switch)?;
            warnings = self.plan_switch(&turn.group)?;
            let (_domains, owned) = (self.fence_domains.hold_changes(), name.clone());
            let _closed = self.close_unused(&*self.group(name)?, what)?;
            self.replicate(async move |it| it.leave(&owned).await)?;
            self.record_of_replica(ReplicaEvent::ReplicaSwitching {
                group: name.clone(),
                site: turn.group.site.clone(),
                by,
            });
        }
        turn.step().map(|()| warnings).map_err(|failure| {
            Failure::failed(format!("the switch has not finished: {failure}")).advise(format!(
                "'{}' shows this site's role; a switch that is not cancelled continues by itself",
                advice::command!("replica show {}", name)
            ))
        })
    }

    fn promote(&self, wanted: ReplicaPromote, operator: &Operator) -> Result<Promotion, Failure> {
        let ReplicaPromote {
            name,
            force,
            at,
            members,
            clear_keys,
            without_lost,
            dry_run,
        } = wanted;
        let members = members
            .iter()
            .map(|it| api::pasted::pasted_initiator(it).to_owned())
            .collect();
        let (_pool, before, owned) = (self.locks.shared()?, self.group(&name)?, name.clone());
        if !force {
            self.ask_about_conflict(&before);
        }
        let promoted = self.replicate(async move |it| {
            it.promote(
                &owned,
                &replication::Promotion {
                    force,
                    at,
                    members,
                    clear_keys,
                    without_lost,
                    dry_run,
                },
            )
            .await
        })?;
        let mut warnings = promoted.warnings;
        warnings.extend(self.certificate_warning(&before));
        let group = ReplicaGroup {
            warnings,
            ..self.replica_show(&name)?
        };
        if !dry_run {
            self.record_of_replica(ReplicaEvent::ReplicaPromoted {
                group: name,
                forced: group.epoch > before.epoch,
                data: promoted
                    .point
                    .as_ref()
                    .map_or_else(|| "its own data".to_owned(), |it| it.name.clone()),
                fenced: promoted.fenced.clone(),
                by: operator.clone(),
            });
            self.retry_now();
        }
        let suspended = promoted
            .suspended
            .into_iter()
            .map(|(volume, initiator, access)| SuspendedGrant {
                volume,
                initiator,
                access: right(access),
            });
        Ok(Promotion {
            group,
            point: promoted.point.map(|it| RecoveryPoint {
                time: time_of(it.taken_ms),
                damaged: promoted.is_damaged,
                name: it.name,
                usable: true,
            }),
            fenced: promoted.fenced,
            suspended: suspended.collect(),
            recovered: promoted.recovered,
            lost: promoted.lost,
        })
    }

    fn rejoin(&self, name: String, operator: &Operator) -> Result<Rejoined, Failure> {
        let (_pool, group) = (self.locks.shared()?, self.group(&name)?);
        if group.role.has_own_data() {
            // Ask the other site first. If it has already become a replica, rejoining here would leave no site serving the group.
            let (client, owned) = (self.client(&name, &group.site)?, name.clone());
            let asked = self.replicate(async move |it| it.ask_standing(&owned, &client).await);
            asked.or_else(|failure| {
                if group.rival.is_some() {
                    Ok(())
                } else {
                    Err(failure)
                }
            })?;
        }
        let (group, owned) = (self.group(&name)?, name.clone());
        let is_in_use = group.role == SiteRole::Primary && group.rival.is_some();
        let _closed = is_in_use
            .then(|| self.close_unused(&group, "become a replica"))
            .transpose()?;
        let diverged = self.replicate(async move |it| it.rejoin(&owned).await)?;
        self.record_of_replica(ReplicaEvent::ReplicaRejoined {
            group: name.clone(),
            snapshot: diverged.snapshot.clone(),
            by: operator.clone(),
        });
        Ok(Rejoined {
            group: self.replica_show(&name)?,
            snapshot: diverged.snapshot,
            diverged_bytes: diverged.bytes,
        })
    }

    /// Whether this site serves any replica group.
    pub(crate) fn has_primary_groups(&self) -> bool {
        self.refresh();
        self.replicator
            .groups()
            .iter()
            .any(|it| it.role == SiteRole::Primary)
    }

    /// Blocks guest I/O to each group that this site serves, until the other site has said whether it was promoted. Returns at
    /// once, and asks in the background. If the other site does not answer in time, the group is served anyway, unless
    /// `must_answer` is set.
    pub(crate) fn ask_before_serving(self: &Arc<Self>, must_answer: bool) {
        for group in self
            .replicator
            .groups()
            .into_iter()
            .filter(|it| it.role == SiteRole::Primary)
        {
            // Ignore errors of `close_data`. It fails only for a volume that is not served, and guests cannot use that one
            // anyway.
            let closed = Vec::from_iter(
                self.replicator
                    .volumes(&group)
                    .iter()
                    .filter_map(|it| it.close_data().ok()),
            );
            let (client, replicator, turn) = (
                self.client(&group.name, &group.site),
                Arc::clone(&self.replicator),
                self.turn(group),
            );
            let asking = move || async move {
                let name = &turn.group.name;
                let client = client.map(Awaited);
                loop {
                    let asked = match &client {
                        Ok(client) => replicator.ask_at_start(name, client).await,
                        Err(failure) => Err(ReplicaError::Unreachable(failure.message.clone())),
                    };
                    let Err(error) = asked else { break };
                    replicator.note_unconfirmed(name);
                    tracing::warn!(group = name, %error, stays_closed = must_answer, "it is not known whether the other site was promoted");
                    if !must_answer || replicator.group(name).is_err() {
                        break;
                    }
                    reactor::sleep(ASK_PATIENCE / 10).await;
                }
                // If the other site was promoted, keep guest I/O blocked until this site has durably recorded that it no longer
                // serves the group (the role `Superseded`).
                while let Err(error) = replicator.close_if_outdated(name).await {
                    if !replicator
                        .group(name)
                        .is_ok_and(|it| replicator.is_outdated(&it))
                    {
                        break;
                    }
                    tracing::warn!(group = name, %error, "the group cannot be marked as superseded yet");
                    reactor::sleep(ASK_PATIENCE).await;
                }
                drop(closed);
            };
            drop(self.threads.background.spawn(asking));
        }
    }
}

/// A client that retries each call for up to [`ASK_PATIENCE`]. The network of a server that has just booted may not be up yet.
struct Awaited(sites::Client);

impl Peer for Awaited {
    async fn call(&self, request: Request, _: Vec<Frame>) -> Result<Reply, String> {
        let mut last = Err("it has not answered in time".to_owned());
        let calling = async {
            loop {
                last = self.0.call(request.clone(), Vec::new()).await;
                if !matches!(last, Err(_) | Ok(Reply::Busy(_))) {
                    return;
                }
                reactor::sleep(ASK_PAUSE).await;
            }
        };
        // Return the error of the last attempt, which is more informative than a timeout.
        let _ = reactor::timeout(ASK_PATIENCE, calling).await;
        last
    }
}
