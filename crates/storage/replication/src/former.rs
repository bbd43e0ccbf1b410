//! The names and the members that a group had at its earlier points.
//!
//! A point stores only what was lost between it and the next one. So the first entry from it on applies, or else the present.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;
use volume_manager::VolumeRecord;

use crate::domain::SharedDomain;
use crate::error::{ReplicaError, Result};
use crate::group::{Group, Point, Span};

fn last_span(points: &mut [Point]) -> Option<&mut Span> {
    points.iter_mut().rev().find_map(|it| it.span.as_mut())
}

impl Group {
    fn spans_from(&self, point: Uuid) -> impl Iterator<Item = &Span> {
        let first = match self.diverged().is_some_and(|it| it.uuid == point) {
            true => self.points.last().map(|it| it.uuid),
            false => Some(point),
        };
        let later = self
            .points
            .iter()
            .skip_while(move |it| Some(it.uuid) != first);
        later.filter_map(|it| it.span.as_ref())
    }

    /// Remembers the snapshots of the data that this site gives up.
    pub(crate) fn note_diverged(&mut self, kept: &Point) {
        if let Some(last) = last_span(&mut self.points) {
            last.diverged = Some(Box::new(kept.clone()));
        }
    }

    /// Those snapshots, until the next point arrives. A promotion can serve them like a point.
    pub(crate) fn diverged(&self) -> Option<&Point> {
        self.points.last()?.span.as_ref()?.diverged.as_deref()
    }

    /// Takes a deleted point off the list. The point before it inherits its entries.
    pub(crate) fn forget_point(&mut self, point: Uuid) {
        let Some(at) = self.points.iter().position(|it| it.uuid == point) else {
            return;
        };
        if let Some(mut gone) = self.points.remove(at).span
            && let Some(before) = last_span(&mut self.points[..at])
        {
            gone.names.append(&mut before.names);
            gone.members.append(&mut before.members);
            (before.names, before.members) = (gone.names, gone.members);
        }
    }

    /// Remembers the `present` names that are lost when volumes get the `wanted` ones. Returns whether there are any.
    pub(crate) fn note_names(
        &mut self,
        mut present: BTreeMap<Uuid, String>,
        wanted: &BTreeMap<Uuid, String>,
    ) -> bool {
        let taken = BTreeSet::from_iter(wanted.values());
        present.retain(|uuid, name| {
            wanted
                .get(uuid)
                .map_or(taken.contains(&*name), |it| *it != *name)
        });
        let Some(last) = last_span(&mut self.points).filter(|_| !present.is_empty()) else {
            return false;
        };
        present.append(&mut last.names);
        last.names = present;
        true
    }

    /// The name that a volume had at a point.
    pub(crate) fn name_at(&self, point: Uuid, record: &VolumeRecord) -> String {
        let former = self
            .spans_from(point)
            .find_map(|it| it.names.get(&record.public_uuid()));
        former.unwrap_or(&record.name).clone()
    }

    /// Remembers the members that the domain of the arriving point no longer has.
    pub(crate) fn note_members(&mut self, next: Option<&SharedDomain>) {
        if let (Some(present), Some(next), Some(last)) =
            (&self.domain, next, last_span(&mut self.points))
        {
            let mut left = present.domain.members.clone();
            left.retain(|name, _| !next.domain.members.contains_key(name));
            last.members.append(&mut left);
        }
    }

    /// The group with those of the `named` members again that have left its domain since a point.
    pub(crate) fn with_members_of(&self, point: Uuid, named: &[String]) -> Result<Group> {
        let mut group = self.clone();
        for name in named {
            if let Some(SharedDomain { domain, .. }) = &mut group.domain
                && !domain.members.contains_key(name)
                && let Some(member) = self.spans_from(point).find_map(|it| it.members.get(name))
            {
                let initiators = Vec::from_iter(member.initiators.iter().cloned());
                domain
                    .add_member(name, &initiators, member.votes, &member.methods)
                    .map_err(|error| {
                        ReplicaError::refused(
                            format!("member {name} cannot return: {error}"),
                            "leave it out of --members",
                        )
                    })?;
            }
        }
        Ok(group)
    }
}
