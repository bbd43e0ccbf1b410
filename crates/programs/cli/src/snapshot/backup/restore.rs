//! `snapshot restore`: receives the chains of images that lead to one snapshot of some volumes.

use std::fs::File;
use std::path::{Path, PathBuf};

use api::commands;
use api::failure::{Code, Failure};
use api::model::{Snapshot, SnapshotState};
use api::names::{object_name, owned_name};
use api::plain::plain;
use api::protocol::{Backup, VolumeCreate};
use clap::Args;
use images::sent::{Catalog, Entry};
use serde_json::json;

use super::settings::Settings;
use super::{catalog_of, lacks_base, volumes_in};
use crate::Context;
use crate::backup_file::{self, file_name};
use crate::new_volume::NewVolumeArgs;
use crate::snapshot::name::{self, Subject};
use crate::snapshot::receive::receive;
use crate::snapshot::text;
use crate::transfer::unreadable;

/// `snapshot restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot restore db /backup                  the newest snapshot of db that the directory has
  ringfence snapshot restore db@monday /backup
  ringfence snapshot restore domain:web /backup          all volumes of the fence domain, to one snapshot
  ringfence snapshot restore test /backup --from db      the images of db, into the volume test
  ringfence snapshot restore db /backup --settings FILE  a deleted volume, with its identity, copies and grants

A volume is created if it does not exist. One that exists must be empty, as after 'ringfence pool restore', or be unchanged since \
a snapshot of the chain. So no data is overwritten, and you can repeat the command to continue after a failure. Images are found \
by their labels, whatever their files are called. The options for a new volume do not change one that exists.")]
pub struct RestoreArgs {
    /// VOLUME, VOLUME,VOLUME or domain:DOMAIN, with @NAME for another snapshot than the newest
    #[arg(value_name = "VOLUMES", value_parser = wanted)]
    pub wanted: (Subject, Option<String>),
    /// The directory with the images
    pub directory: PathBuf,
    /// The name that the volume had when the images were sent, if it was another
    #[arg(long, value_name = "VOLUME", value_parser = owned_name)]
    pub from: Option<String>,
    /// Take the identity, LUN, copies, fence domain and grants of each volume from this file of 'ringfence pool backup'
    #[arg(long, value_name = "FILE", conflicts_with = "from")]
    pub settings: Option<PathBuf>,
    /// Keep a snapshot for every image of the chain, and not only for the last
    #[arg(long)]
    pub keep_snapshots: bool,
    /// The settings of a new volume.
    #[command(flatten)]
    pub new: NewVolumeArgs,
}

fn wanted(text: &str) -> Result<(Subject, Option<String>), String> {
    match text.split_once('@') {
        Some((of, snapshot)) => Ok((name::subject(of)?, Some(object_name(snapshot.trim())?))),
        None => Ok((name::subject(text)?, None)),
    }
}

/// What is to be done for one volume.
struct Plan<'a> {
    volume: &'a str,
    /// An image of the snapshot that is restored.
    goal: &'a Entry,
    /// The images to receive. There are none if the volume has that snapshot.
    chain: Vec<&'a Entry>,
}

/// The images in a directory. One of `backup create` has a subdirectory for each volume, and several volumes may have had one
/// name. So with a `backup`, only the volumes with its identities count.
fn images_for(
    directory: &Path,
    sources: &[String],
    backup: Option<&Backup>,
) -> Result<Catalog, Failure> {
    let (mut all, mut folders) = (catalog_of(directory)?, volumes_in(directory)?);
    let is_named = |folder: &Path, source: &str| {
        folder
            .file_stem()
            .is_some_and(|it| *it == *file_name(source))
    };
    if let Some(backup) = backup {
        let saved = Vec::from_iter(
            backup
                .volumes
                .iter()
                .filter(|it| sources.contains(&it.name))
                .map(backup_file::identity),
        );
        folders.retain(|(identity, _)| saved.contains(&&**identity));
    } else if sources
        .iter()
        .all(|source| folders.iter().any(|it| is_named(&it.1, source)))
    {
        // Otherwise a source is the former name of a volume, and all images are searched.
        folders.retain(|it| sources.iter().any(|source| is_named(&it.1, source)));
    }
    for (_, folder) in folders {
        let more = catalog_of(&folder)?;
        all.entries.extend(more.entries);
        all.unreadable.extend(more.unreadable);
    }
    all.entries.sort_by_key(|it| it.label.time);
    Ok(all)
}

fn images_of<'a>(catalog: &'a Catalog, volume: &str) -> Vec<&'a Entry> {
    catalog
        .entries
        .iter()
        .filter(|it| it.label.volume == volume)
        .collect()
}

/// The newest image of a volume's snapshot with this name. A name may have been used again.
fn image_of<'a>(catalog: &'a Catalog, volume: &str, snapshot: &str) -> Option<&'a Entry> {
    images_of(catalog, volume)
        .into_iter()
        .rfind(|it| it.label.snapshot == snapshot)
}

/// The name of the newest snapshot of which all volumes have an image. `sources` are their names in the images.
fn newest_common(catalog: &Catalog, sources: &[String]) -> Result<String, Failure> {
    for (path, error) in &catalog.unreadable {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        if sources
            .iter()
            .any(|source| file.starts_with(&format!("{}@", file_name(source))))
        {
            return Err(Failure::refused(format!("{} may be the newest image, but {error}", path.display()))
                .advise("name the snapshot to restore, as VOLUME@NAME; 'ringfence snapshot verify DIRECTORY' lists the images"));
        }
    }
    let is_common = |entry: &&Entry| {
        sources
            .iter()
            .all(|source| image_of(catalog, source, &entry.label.snapshot).is_some())
    };
    let newest_first = catalog
        .entries
        .iter()
        .rev()
        .filter(|it| sources.contains(&it.label.volume));
    let found = newest_first.clone().find(is_common).ok_or_else(|| {
        Failure::refused(format!(
            "no snapshot has images of all of {}",
            sources.join(", ")
        ))
        .advise("restore the volumes one at a time; their data is then from different instants")
    })?;
    if let Some(newer) = newest_first
        .take(1)
        .find(|it| it.label.snapshot != found.label.snapshot)
    {
        let warning = format!(
            "{} is newer, but not all volumes have an image of its snapshot",
            newer.path.display()
        );
        eprintln!("warning: {}", plain(&warning));
    }
    Ok(found.label.snapshot.clone())
}

pub(crate) fn snapshots_of(context: &Context, volume: &str) -> Result<Vec<Snapshot>, Failure> {
    let listed = context.ask(commands::SnapshotList {
        volume: Some(volume.to_owned()),
        after: None,
        limit: None,
        tenant: None,
    });
    match listed {
        Err(failure) if failure.code == Code::NotFound => Ok(Vec::new()),
        listed => listed,
    }
}

fn plan<'a>(
    context: &Context,
    catalog: &'a Catalog,
    volume: &'a str,
    goal: &'a Entry,
) -> Result<Plan<'a>, Failure> {
    let present = snapshots_of(context, volume)?;
    let has = |uuid: uuid::Uuid| {
        present
            .iter()
            .any(|it| it.state != SnapshotState::Lost && it.uuid == uuid.to_string())
    };
    let mut chain = Vec::new();
    if !has(goal.label.uuid) {
        let last = || catalog.images_of(goal.label.uuid);
        chain = catalog
            .chain(last(), |it| it.label.base_uuid.is_some_and(has))
            .or_else(|_| catalog.chain(last(), |it| it.label.base_uuid.is_none()))
            .map_err(|end| {
                let end = end.unwrap_or(goal);
                Failure::refused(format!("{}: {}", end.path.display(), lacks_base(end)))
                    .advise("put the missing image into the directory, or name an earlier snapshot, as VOLUME@NAME")
            })?;
    }
    for entry in &chain {
        entry
            .check_length()
            .map_err(|error| unreadable(&entry.path.display().to_string(), &error))?;
    }
    Ok(Plan {
        volume,
        goal,
        chain,
    })
}

/// Refuses a volume that has the snapshot, but other data. The daemon compares them whenever an increment begins.
fn check_unchanged(context: &Context, Plan { volume, goal, .. }: &Plan) -> Result<(), Failure> {
    let transfer = context.ask(commands::TransferIncrement {
        volume: (*volume).to_owned(),
        base_uuid: goal.label.uuid.to_string(),
        snapshot: format!("check-{}", uuid::Uuid::new_v4().simple()),
        size_bytes: 0,
    })?;
    context.ask(commands::TransferAbort {
        volume: transfer.volume,
        id: transfer.id,
    })
}

fn carry_out(
    context: &Context,
    plan: &Plan,
    new: &VolumeCreate,
    keep_snapshots: bool,
) -> Result<(), Failure> {
    let Plan {
        volume,
        goal,
        chain,
    } = plan;
    if chain.is_empty() {
        check_unchanged(context, plan)?;
    }
    let mut earlier: Option<String> = None;
    for entry in chain {
        let file = entry.path.display().to_string();
        let input = File::open(&entry.path).map_err(|error| unreadable(&file, &error))?;
        let snapshot = receive(context, volume, input, &file, new).map_err(|failure| {
            if !matches!(failure.code, Code::Exists | Code::NotFound) || entry.label.base_uuid.is_some() {
                return failure;
            }
            let name = (*volume).to_owned();
            match (context.ask(commands::VolumeShow { name }), failure.code) {
                (Ok(_), Code::Exists) => failure.advise(format!(
                    "if the volume is empty, delete its snapshots first; otherwise restore into a new volume with: {}",
                    advice::command!("snapshot restore NEW@{} DIRECTORY --from {}", plain(&goal.label.snapshot), plain(&goal.label.volume))
                )),
                // Only --settings gives an identity.
                (Err(_), _) if new.identity.is_some() => failure.advise(
                    "that setting is from the backup: change or remove the volume's \"lun\", \"on\" or \"keys_on\" in a copy of the file",
                ),
                _ => failure,
            }
        })?;
        if let Some(name) = earlier.replace(snapshot).filter(|_| !keep_snapshots) {
            context.ask(commands::SnapshotDelete {
                name,
                volumes: vec![(*volume).to_owned()],
                domain: None,
                force: false,
            })?;
        }
    }
    let label = &goal.label;
    let restored = json!({ "restored": {
        "volume": volume, "snapshot": label.snapshot, "uuid": label.uuid.to_string(), "time": label.time.to_string(), "images": chain.len(),
    }});
    context.output.line(&restored, || {
        format!(
            "volume {volume} has the data of snapshot {}, taken {}",
            plain(&label.snapshot),
            text::time(label.time)
        )
    })
}

/// Fills an empty volume with the snapshot of `goal`, or continues that.
pub(crate) fn fill(
    context: &Context,
    catalog: &Catalog,
    volume: &VolumeCreate,
    goal: &Entry,
) -> Result<(), Failure> {
    let new = NewVolumeArgs::default().request(String::new(), volume.size_bytes, 512);
    carry_out(
        context,
        &plan(context, catalog, &volume.name, goal)?,
        &new,
        false,
    )
}

pub(super) fn run(context: &Context, args: RestoreArgs) -> Result<(), Failure> {
    let (
        Subject {
            mut volumes,
            domain,
        },
        snapshot,
    ) = args.wanted;
    if args.directory.is_file() {
        return Err(
            Failure::usage(format!("{} is not a directory", args.directory.display())).advise(
                "name its directory, or receive this one image with 'ringfence snapshot receive'",
            ),
        );
    }
    if let Some(name) = domain {
        let domain = context.ask(commands::DomainShow { name }).map_err(|failure| match failure.code {
            Code::NotFound => failure.advise("images do not have the fence domain: run 'ringfence pool restore' first, or name the volumes"),
            _ => failure,
        })?;
        volumes = domain.volumes.into_iter().map(|it| it.volume).collect();
    }
    let sources = match (args.from, volumes.len()) {
        (_, 0) => return Err(Failure::refused("the fence domain has no volumes")),
        (None, _) => volumes.clone(),
        (Some(from), 1) => vec![from],
        (Some(_), _) => return Err(Failure::usage("--from is for one volume")),
    };
    let backup = args
        .settings
        .as_deref()
        .map(backup_file::read)
        .transpose()?;
    let catalog = images_for(&args.directory, &sources, backup.as_ref())?;
    let directory = args.directory.display();
    if let Some(source) = sources
        .iter()
        .find(|source| images_of(&catalog, source).is_empty())
    {
        return Err(Failure::not_found(format!("{directory} has no image of volume {source}"))
            .advise("'ringfence snapshot verify DIRECTORY' lists the images; if the volume had another name, give that with --from"));
    }
    let snapshot = snapshot.map_or_else(|| newest_common(&catalog, &sources), Ok)?;
    // Every chain is looked at before any volume is changed.
    let mut plans = Vec::new();
    for (volume, source) in volumes.iter().zip(&sources) {
        let goal = image_of(&catalog, source, &snapshot).ok_or_else(|| {
            Failure::not_found(format!("{directory} has no image of {source}@{snapshot}"))
                .advise("'ringfence snapshot verify DIRECTORY' lists the images")
        })?;
        plans.push(plan(context, &catalog, volume, goal)?);
    }
    if plans
        .iter()
        .any(|it| it.goal.label.time != plans[0].goal.label.time)
    {
        eprintln!(
            "warning: the snapshots named {} were not taken at one instant",
            plain(&snapshot)
        );
    }
    let new = args.new.request(String::new(), 0, 512);
    let mut settings = Vec::new();
    if let Some((backup, file)) = backup.as_ref().zip(args.settings.as_deref()) {
        let no_settings = NewVolumeArgs {
            allow_degraded: new.allow_degraded,
            ..NewVolumeArgs::default()
        };
        if new != no_settings.request(String::new(), 0, 512) {
            return Err(Failure::usage(
                "--settings takes the place of the options for a new volume",
            )
            .advise("omit them; to change a setting, edit a copy of the file"));
        }
        for volume in &volumes {
            settings.push(Settings::find(context, backup, file, volume)?);
        }
    }
    let has_steps = plans.len() > 1 || plans.iter().any(|it| it.chain.len() > 1);
    plans
        .iter()
        .enumerate()
        .try_for_each(|(number, plan)| {
            let saved = settings.get(number).map(|it| it.request(new.allow_degraded));
            carry_out(context, plan, saved.as_ref().unwrap_or(&new), args.keep_snapshots)
        })
        .map_err(|failure| match has_steps {
            true => Failure {
                message: format!("{}. The restore is not complete: keep the guests off, remove the cause, and repeat the command", failure.message),
                ..failure
            },
            false => failure,
        })?;
    settings.iter().try_for_each(|it| it.finish(context))
}
