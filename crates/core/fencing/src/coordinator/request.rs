//! The requests of operators and fence agents. They run one at a time.

use uuid::Uuid;

use super::commit::Purpose;
use super::{Change, Coordinator, Reply, RequestError};
use crate::domain::DomainError;
use crate::domain::{Domain, FenceCause};
use crate::method::Method;

/// How many requests may wait.
const MAX_REQUESTS: usize = 256;

/// A request that waits for its turn.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Request {
    id: Uuid,
    wish: Wish,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Wish {
    Fence {
        member: String,
        methods: Option<Vec<Method>>,
        by: Option<String>,
    },
    Unfence {
        member: String,
        incarnation: Option<Uuid>,
        by: Option<String>,
    },
    Preempt {
        member: String,
        sender: String,
    },
    Readmit {
        member: String,
        incarnation: Uuid,
        has_joined: bool,
    },
    Change(Change),
}

impl Coordinator {
    pub(super) fn request(&mut self, id: Uuid, wish: Wish) {
        if self.requests.len() < MAX_REQUESTS {
            self.requests.push_back(Request { id, wish });
        } else {
            self.reply(id, Reply::Refused(RequestError::Busy));
        }
    }

    /// Begins the request's commit, or answers the request if it needs none.
    pub(super) fn serve(&mut self, request: Request) {
        let Request { id, wish } = request;
        let served = match wish {
            Wish::Fence {
                member,
                methods,
                by,
            } => self.serve_fence(id, member, methods, by),
            Wish::Unfence {
                member,
                by: Some(by),
                ..
            } if by != member && self.domain.is_fenced(&by) && self.domain.is_fenced(&member) => {
                Err(RequestError::AskerFenced { by, member })
            }
            Wish::Unfence {
                member,
                incarnation,
                ..
            } => self.serve_unfence(id, member, incarnation),
            Wish::Preempt { member, sender } => self.serve_preempt(id, member, sender),
            Wish::Readmit {
                member,
                incarnation,
                has_joined,
            } => self.serve_readmit(id, member, incarnation, has_joined),
            Wish::Change(change) => self.serve_change(id, change),
        };
        if let Err(error) = served {
            self.reply(id, Reply::Refused(error));
        }
    }

    fn serve_fence(
        &mut self,
        id: Uuid,
        member: String,
        methods: Option<Vec<Method>>,
        by: Option<String>,
    ) -> Result<(), RequestError> {
        self.domain.member(&member)?;
        if let Some(methods) = &methods {
            self.domain.check_methods(&member, methods)?;
        }
        if let Some(fenced) = self.domain.state.fenced.get(&member) {
            // The member is fenced already. The request adds work only if it names methods that have not succeeded and are not
            // being tried.
            let enough = methods.as_ref().is_none_or(|methods| {
                let worked = fenced.proven.as_ref();
                worked.map_or(*methods == fenced.methods, |worked| {
                    methods.contains(worked)
                })
            });
            if enough {
                self.wait_for_fence(id, &member);
                return Ok(());
            }
        } else if let Some(by) = by.filter(|by| self.domain.is_fenced(by)) {
            return Err(RequestError::AskerFenced { by, member });
        }
        self.commit_fence(id, member, methods, None);
        Ok(())
    }

    fn serve_preempt(
        &mut self,
        id: Uuid,
        member: String,
        sender: String,
    ) -> Result<(), RequestError> {
        self.domain.member(&member)?;
        let Some(by) = self.domain.member_of(&sender).map(str::to_owned) else {
            return Err(RequestError::NoMember(sender));
        };
        if self.domain.is_fenced(&by) {
            return Err(RequestError::AskerFenced { by, member });
        }
        match self.domain.is_fenced(&member) {
            // That fence keeps its methods.
            true => self.wait_for_fence(id, &member),
            false => self.commit_fence(id, member, Some(vec![Method::Reservation]), Some(&sender)),
        }
        Ok(())
    }

    fn commit_fence(
        &mut self,
        id: Uuid,
        member: String,
        methods: Option<Vec<Method>>,
        first_heir: Option<&str>,
    ) {
        let mut next = self.domain.clone();
        let epoch = self.next_epoch();
        next.state.epoch = epoch;
        let known = self.domain.state.fenced.get(&member);
        let cause = known.map_or(FenceCause::Request, |known| known.cause);
        let unfenced = self.domain.unfenced().map(|(name, _)| name);
        let mut heirs = self.initiators(unfenced, |name| name != member);
        heirs.sort_by_key(|heir| Some(heir.as_str()) != first_heir);
        if let Some(mut fenced) = self.new_fence(&member, epoch, cause, &heirs, methods) {
            if let Some(known) = known {
                fenced.incarnation = known.incarnation;
                fenced.heirs.clone_from(&known.heirs);
            }
            next.state.fenced.insert(member.clone(), fenced);
        }
        self.commit(next, Purpose::Fence { id, member });
    }

    fn serve_readmit(
        &mut self,
        id: Uuid,
        member: String,
        incarnation: Uuid,
        has_joined: bool,
    ) -> Result<(), RequestError> {
        if let Some(fenced) = self.domain.state.fenced.get(&member) {
            if has_joined {
                return Err(RequestError::SameBoot { member });
            }
            if fenced.incarnation.is_none() && !self.admitted.contains_key(&member) {
                let domain = self.name();
                return Err(RequestError::UnknownBoot { domain, member });
            }
        }
        self.serve_unfence(id, member, Some(incarnation))
    }

    fn serve_unfence(
        &mut self,
        id: Uuid,
        member: String,
        incarnation: Option<Uuid>,
    ) -> Result<(), RequestError> {
        self.domain.member(&member)?;
        let Some(fenced) = self.domain.state.fenced.get(&member) else {
            if let Some(incarnation) = incarnation {
                self.admitted.insert(member.clone(), incarnation);
            }
            if !self.wait_for_access(id, &member) {
                let epoch = self.domain.state.epoch;
                self.reply(id, Reply::Unfenced { member, epoch });
            }
            return Ok(());
        };
        let had_access = [fenced.incarnation, self.admitted.get(&member).copied()];
        if incarnation.is_some() && had_access.contains(&incarnation) {
            return Err(RequestError::SameBoot { member });
        }
        let has_restarted = incarnation.is_some() && had_access.iter().any(Option::is_some);
        if fenced.proven.is_none() {
            let domain = self.domain.name.clone();
            return Err(RequestError::Unproven { domain, member });
        }
        let mut next = self.domain.clone();
        next.state.epoch = self.next_epoch();
        next.state.fenced.remove(&member);
        let purpose = Purpose::Unfence {
            id,
            member,
            incarnation,
            has_restarted,
        };
        self.commit(next, purpose);
        Ok(())
    }

    fn serve_change(&mut self, id: Uuid, change: Change) -> Result<(), RequestError> {
        let next = changed(&self.domain, change)?;
        if next == self.domain {
            self.reply(id, Reply::Changed);
        } else {
            self.commit(next, Purpose::Change { id });
        }
        Ok(())
    }
}

/// Applies a change to a copy of the domain.
fn changed(domain: &Domain, change: Change) -> Result<Domain, DomainError> {
    let mut next = domain.clone();
    match change {
        Change::AddMember {
            member,
            initiators,
            votes,
            methods,
        } => next.add_member(&member, &initiators, votes, &methods)?,
        Change::RemoveMember { member } => next.remove_member(&member)?,
        Change::Quorum(quorum) => next.quorum = quorum,
        Change::Prefer(prefer) => next.prefer = prefer,
        Change::FenceOnPreempt(is_on) => next.fence_on_preempt = is_on,
        Change::Volumes(volumes) => {
            // A new volume gets the fences before the change is answered. A removed volume would lose them.
            if !next.volumes.is_subset(&volumes) && !next.state.fenced.is_empty() {
                return Err(DomainError::VolumesWhileFenced(domain.name.clone()));
            }
            next.volumes = volumes;
        }
    }
    next.check()?;
    Ok(next)
}
