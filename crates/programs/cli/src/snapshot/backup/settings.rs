//! `snapshot restore --settings`: gives a deleted volume the identity, layout and grants that a backup of the pool has for it.
//!
//! The grants come last, so that no guest sees the old identity with incomplete data.

use std::cmp::Reverse;
use std::path::Path;

use api::commands;
use api::failure::{Code, Failure};
use api::labels::RESTORING;
use api::model::{AccessRight, Grant, verify_period};
use api::names::Grantee;
use api::plain::plain;
use api::protocol::{Backup, VolumeCreate};
use host::saved_text;

use crate::Context;
use crate::backup_file::RESTORING_ALONE;

/// What a backup has for one volume.
pub(super) struct Settings<'a> {
    saved: &'a VolumeCreate,
    domain: Option<&'a str>,
    is_protected: bool,
}

impl<'a> Settings<'a> {
    /// Finds the settings of `volume` in the backup from `file`.
    ///
    /// # Errors
    /// The backup lacks the volume, or the pool has another volume with that name.
    pub(super) fn find(
        context: &Context,
        backup: &'a Backup,
        file: &Path,
        volume: &str,
    ) -> Result<Self, Failure> {
        let file = saved_text::shown(file);
        let saved = backup.volumes.iter().find(|it| it.name == volume);
        let saved = saved.ok_or_else(|| {
            Failure::not_found(format!("{file} has no volume {volume}"))
                .advise("give a backup from before the volume was deleted, or omit --settings")
        })?;
        let name = volume.to_owned();
        let is_other = match context.ask(commands::VolumeShow { name }) {
            Ok(known) => saved.identity.as_ref().is_none_or(|it| it.naa != known.naa),
            Err(failure) if failure.code == Code::NotFound => false,
            Err(failure) => return Err(failure),
        };
        if is_other {
            return Err(Failure::exists(format!(
                "volume {volume} exists, and has another identity than the one in {file}"
            ))
            .advise("rename or delete that volume, or omit --settings"));
        }
        let mut domains = backup.domains.iter();
        let domain = domains.find(|it| it.volumes.contains(&saved.name));
        Ok(Self {
            saved,
            domain: domain.map(|it| it.name.as_str()),
            is_protected: backup.protected.contains(&saved.name),
        })
    }

    /// The volume without its grants.
    pub(super) fn request(&self, allow_degraded: bool) -> VolumeCreate {
        // A backup leaves `checksums` out if they are off, or if they follow from the period of verification.
        let period = self.saved.verify_every.as_deref().map(verify_period);
        let is_verified_mirror =
            self.saved.shape.mirrors > Some(1) && matches!(period, Some(Ok(Some(_))));
        let mut labels = self.saved.labels.clone();
        labels.insert(RESTORING.to_owned(), RESTORING_ALONE.to_owned());
        VolumeCreate {
            labels,
            allow_degraded: allow_degraded || self.saved.allow_degraded,
            grants: Default::default(),
            prefix_grants: Default::default(),
            checksums: Some(self.saved.checksums.unwrap_or(is_verified_mirror)),
            ..self.saved.clone()
        }
    }

    /// Gives the filled volume its access, and lets it be backed up again.
    pub(super) fn finish(&self, context: &Context) -> Result<(), Failure> {
        self.admit(context)?;
        let name = self.saved.name.clone();
        if context
            .ask(commands::VolumeShow { name: name.clone() })?
            .labels
            .get(RESTORING)
            .is_some_and(|it| it == RESTORING_ALONE)
        {
            context.ask(commands::VolumeSet {
                name,
                labels: [(RESTORING.to_owned(), None)].into(),
                ..Default::default()
            })?;
        }
        Ok(())
    }

    /// Adds the volume to its fence domain, and then grants access.
    fn admit(&self, context: &Context) -> Result<(), Failure> {
        let volume = &self.saved.name;
        let present = context.ask(commands::Grants {
            volume: volume.clone(),
        })?;
        // It was not deleted, or it is restored already. The backup's grants may have been revoked since.
        let is_default = |it: &Grant| it.initiator == "*" && it.access == AccessRight::None;
        if !present.grants.iter().all(is_default) {
            eprintln!(
                "warning: volume {volume} has grants already, so its settings and grants stay as they are"
            );
            return Ok(());
        }
        if self.is_protected {
            context.ask(commands::VolumeSet {
                name: volume.clone(),
                protected: Some(true),
                ..Default::default()
            })?;
        }
        let known = context.ask(commands::VolumeShow {
            name: volume.clone(),
        })?;
        // Outside its domain, a fenced member could write to it.
        if let Some(domain) = self.domain.filter(|it| known.domain.as_deref() != Some(it)) {
            let added = context.ask(commands::DomainVolumeAdd {
                domain: domain.to_owned(),
                volume: volume.clone(),
            });
            added.map_err(|failure| {
                failure
                    .about(&format!("volume {volume} has its data, but no grants"))
                    .advise(format!(
                        "repeat the command when it can join the fence domain {}, or grant access yourself",
                        plain(domain)
                    ))
            })?;
        }
        grant(context, self.saved)?;
        if !context.output.json {
            eprintln!(
                "volume {volume} has its old settings and grants, but no keys; check them with: {}",
                advice::command!("grants {}", volume)
            );
        }
        Ok(())
    }
}

/// Gives a volume the grants that a backup has for it.
pub(crate) fn grant(context: &Context, saved: &VolumeCreate) -> Result<(), Failure> {
    // An older version took a `*` within a name literally. A command would now make a prefix of it.
    let (literal, mut grants): (Vec<_>, Vec<_>) =
        (saved.grants.iter()).partition(|(name, _)| Grantee::parse(name).is_pattern());
    for (name, _) in literal {
        eprintln!(
            "warning: the grant to {} is left out, because it matched only that exact name",
            plain(name)
        );
    }
    // The more specific grant comes first, because it may be an exception from a wider one.
    grants.extend(&saved.prefix_grants);
    grants.sort_by_key(|(name, _)| match Grantee::parse(name) {
        Grantee::Initiator(_) | Grantee::InvalidPattern(_) => (0, Reverse(0)),
        Grantee::Domain(_) => (1, Reverse(0)),
        Grantee::Prefix(prefix) => (2, Reverse(prefix.len())),
        Grantee::Everyone => (3, Reverse(0)),
    });
    for (initiator, access) in grants {
        context.ask(commands::Grant {
            volume: saved.name.clone(),
            initiator: initiator.clone(),
            access: *access,
            only: false,
        })?;
    }
    Ok(())
}
