//! `ringfence volume delete`.

use api::commands;
use api::failure::Failure;
use api::model::{Snapshot, Volume};
use api::names::{first_few, owned_name};
use api::size::HumanSize;
use clap::Args;
use serde_json::json;

use crate::Context;
use crate::confirm::{confirm, is_somebody_there, show_first};

/// `volume delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub name: String,
    /// Delete the volume even if initiators use it or are registered. Their in-flight I/O is drained, and further I/O fails
    #[arg(long)]
    pub force: bool,
    /// Delete its snapshots too. A thin volume that has clones of each of its snapshots does not need this. The clones stay
    #[arg(long)]
    pub snapshots: bool,
    /// Do not ask for confirmation (the command never asks without a terminal)
    #[arg(long, short)]
    pub yes: bool,
}

fn snapshots_of(context: &Context, volume: &Volume) -> Result<Vec<Snapshot>, Failure> {
    context.ask(commands::SnapshotList {
        volume: Some(volume.name.clone()),
        after: None,
        limit: None,
        tenant: None,
    })
}

fn ask_first(context: &Context, volume: &Volume, with_snapshots: bool) -> Result<(), Failure> {
    let what = match volume.snapshots.as_ref().filter(|_| with_snapshots) {
        Some(snapshots) => format!("data, keys and snapshots ({})", snapshots.count),
        None => "data and keys".to_owned(),
    };
    let (name, lun, size) = (&volume.name, volume.lun, HumanSize(volume.size_bytes));
    show_first(
        context,
        &format!(
            "Volume {name} (LUN {lun}, {size}) will be deleted with all of its {what}. This cannot be undone."
        ),
    );
    confirm("the volume's name", name)
}

pub(super) fn run(context: &Context, args: DeleteArgs) -> Result<(), Failure> {
    let DeleteArgs {
        name,
        force,
        snapshots,
        yes,
    } = args;
    let shown = context.ask(commands::VolumeShow { name: name.clone() });
    // A volume that cannot be shown may still be deleted. If not, the deletion reports why.
    let mut implied = match &shown {
        Ok(volume) if !snapshots && volume.thin && volume.snapshots.is_some() => {
            snapshots_of(context, volume)?
        }
        _ => Vec::new(),
    };
    // A template is a thin volume whose snapshots all have clones. Only its snapshots go without --snapshots.
    if implied.iter().any(|it| it.clones.is_empty()) {
        implied.clear();
    }
    let snapshots = snapshots || !implied.is_empty();
    let count = shown
        .as_ref()
        .ok()
        .and_then(|it| Some(it.snapshots.as_ref()?.count));
    let is_protected = shown.as_ref().is_ok_and(|it| it.protected);
    if !yes && !is_protected && is_somebody_there() {
        ask_first(context, &shown?, snapshots)?;
    }
    context.ask(commands::VolumeDelete {
        name: name.clone(),
        force,
        snapshots,
        newest_snapshot: None,
    })?;
    let (mut result, mut text) = (json!({ "deleted": name }), format!("volume {name} deleted"));
    if let Some(count) = count.filter(|_| snapshots) {
        result["snapshots"] = count.into();
        text += &format!(
            ", with {}",
            crate::output::counted(count, "snapshot", "snapshots")
        );
    }
    if !implied.is_empty() {
        let names = first_few(implied.iter().map(|it| it.name.as_str()));
        let clones = first_few(implied.iter().flat_map(|it| &it.clones).map(String::as_str));
        text += &format!(" ({names}); its clones stay ({clones})");
    }
    context.output.show(&result, |_| text.clone())
}
