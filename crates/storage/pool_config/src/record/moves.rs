//! The jobs that make a volume thin or thick, and that give thin volumes other devices or copies.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::resume::StoredJob;
use super::thin::ThinRecord;
use super::{PlexLayout, VolumeRecord};

/// A job that makes a volume thin or thick. While it exists, the volume's own copies have its full size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConversionRecord {
    /// The job.
    pub job: StoredJob,
    /// What it does now.
    pub step: ConversionStep,
}

/// A step of a conversion. [`VolumeRecord::thin`] says in each of them where the guests' data is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConversionStep {
    /// The data of a thick volume is copied to this branch.
    ToThin(ThinRecord),
    /// The data of a thin volume is copied to its own copies.
    ToThick,
    /// The volume has become thin, and its own copies have to shrink.
    Shrink,
    /// [`ConversionStep::ToThick`] was cancelled, and the own copies have to shrink.
    Undo,
}

/// A job that moves the chunks of a thin volume to the slabs of its group. All volumes that may share chunks have the same one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocationRecord {
    /// The job.
    pub job: StoredJob,
    /// The volume that the operator has named. The job is listed under its name while it exists.
    pub named: Uuid,
    /// What the volumes get. `None` if only chunks return after a cancellation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub goal: Option<RelocationGoal>,
    /// The group that a cancellation returns to. `None` if this job undoes a cancelled one, or completes a conversion or a move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_group: Option<Uuid>,
    /// Where the data stays until the new copy is complete. With it, the job copies whole slabs. Versions up to 0.4.0 ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<RelocationSource>,
}

/// The place that thin volumes are leaving. Their new slabs are made there while the move can be cancelled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocationSource {
    /// The devices.
    pub devices: Vec<Uuid>,
    /// The number of copies on them.
    pub copies: usize,
}

impl RelocationRecord {
    /// Whether the job undoes a cancelled one, or completes a conversion or a move. It cannot be cancelled, but another
    /// relocation may replace it.
    pub fn is_returning(&self) -> bool {
        self.previous_group.is_none()
    }
}

/// The copies that thin volumes get. New slabs of their group have them at once, and their own copies follow at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocationGoal {
    /// The number of copies.
    pub copies: usize,
    /// The layout of each copy.
    #[serde(flatten)]
    pub layout: PlexLayout,
    /// The columns of each copy.
    pub columns: usize,
    /// The new [`VolumeRecord::placement`].
    pub placement: Vec<Uuid>,
    /// The placement ends with the job, because the volumes had none before. Version 0.3.0 ignores this, and keeps the placement.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_temporary: bool,
    /// The new [`VolumeRecord::keys_placement`]. `None` if the keys do not move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys_placement: Option<Vec<Uuid>>,
    /// The operator has asked for one more copy, and not for a migration. In a job that undoes a cancelled one, it
    /// means that the slabs have got that copy in place, and must lose it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub adds_copy: bool,
}

impl VolumeRecord {
    /// The branch that a conversion fills, and that guests do not use yet.
    pub fn conversion_target(&self) -> Option<&ThinRecord> {
        match &self.resume.conversion.as_ref()?.step {
            ConversionStep::ToThin(target) => Some(target),
            _ => None,
        }
    }

    /// The branch that is written for the volume, by guests or by a conversion.
    pub fn written_branch(&self) -> Option<&ThinRecord> {
        self.thin.as_ref().or_else(|| self.conversion_target())
    }

    /// The copies that a volume is moving to, if it is thin or becomes so.
    pub fn relocation_goal(&self) -> Option<&RelocationGoal> {
        match &self.resume.relocation {
            Some(relocation) => relocation.goal.as_ref(),
            None => self.resume.conversion_goal.as_ref(),
        }
    }

    /// Its placement, or the one that it has after its relocation.
    pub fn lasting_placement(&self) -> &[Uuid] {
        match self.relocation_goal() {
            Some(goal) if goal.is_temporary => &[],
            Some(goal) => &goal.placement,
            None => &self.placement,
        }
    }

    /// Whether its relocation adds a copy to the slabs that it has, so that no chunk moves.
    pub fn is_copied_in_place(&self) -> bool {
        let previous = self
            .resume
            .relocation
            .as_ref()
            .and_then(|it| it.previous_group);
        self.relocation_goal().is_some_and(|goal| goal.adds_copy)
            && self.thin.is_some_and(|thin| Some(thin.group) == previous)
    }

    /// The place that still keeps all data of a moving volume.
    pub fn kept_source(&self) -> Option<&RelocationSource> {
        let relocation = self.resume.relocation.as_ref()?;
        relocation
            .source
            .as_ref()
            .filter(|_| !relocation.is_returning())
    }

    /// Whether the slabs of its group do not have the copies of its goal yet. No other volume may join that group.
    pub fn has_unfinished_slabs(&self) -> bool {
        let relocation = self.resume.relocation.as_ref();
        self.is_copied_in_place() || relocation.is_some_and(|it| it.source.is_some())
    }

    /// Its conversion or its relocation. It never has both.
    pub fn thin_job(&self) -> Option<&StoredJob> {
        let conversion = self.resume.conversion.as_ref().map(|it| &it.job);
        conversion.or_else(|| self.resume.relocation.as_ref().map(|it| &it.job))
    }
}
