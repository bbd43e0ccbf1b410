//! Handles conflicts, in which both sites have served a replica group. This site may learn late that the other site was promoted,
//! or the other site may have become a replica again since.

use api::failure::{Code, Failure};
use replication::{Group, SiteRole};

use super::ReplicaOps;

impl ReplicaOps {
    /// If both sites have served the group, asks the other site whether it has become a replica again since. If that site does
    /// not answer, the conflict is assumed to remain.
    pub(super) fn ask_about_conflict(&self, group: &Group) {
        if group.rival.is_none() && group.role != SiteRole::Superseded {
            return;
        }
        let name = group.name.clone();
        let asked = self.client(&group.name, &group.site).and_then(|client| {
            self.replicate(async move |it| it.ask_standing(&name, &client).await)
        });
        if let Err(failure) = asked {
            tracing::info!(group = group.name, %failure, "it is not known whether the other site has rejoined");
        }
    }

    /// Handles the groups that this site began to serve at startup without an answer from the other site. If a later answer shows
    /// that the other site was promoted, this site stops serving the group. If guests have written to the group here, it stops
    /// only once none of them is logged in.
    pub(super) fn follow_late_answers(&self) {
        for group in self.replicator.groups() {
            if group.role == SiteRole::Primary
                && group.is_superseded()
                && self.replicator.activity(&group.name).is_unconfirmed
                && let Err(failure) = self.close_unless_in_use(&group)
                && failure.code != Code::InUse
            {
                tracing::warn!(group = group.name, %failure, "the group is still served, although the other site was promoted");
            }
        }
    }

    fn close_unless_in_use(&self, group: &Group) -> Result<(), Failure> {
        let (volumes, name) = (self.replicator.volumes(group), group.name.clone());
        let was_written = volumes
            .iter()
            .filter_map(|it| self.target.logical_unit(it.lun()))
            .any(|unit| unit.usage().values().any(|it| it.has_written()));
        let _closed = was_written
            .then(|| self.close_unused(group, "be closed"))
            .transpose()?;
        self.replicate(async move |it| it.close_if_outdated(&name).await)
    }
}
