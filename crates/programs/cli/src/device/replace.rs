//! `ringfence device replace`.

use std::path::Path;

use api::commands;
use api::failure::{Code, Failure, FailureKind};
use api::model::{Device, DeviceRole, DeviceStatus, Job, JobKind, PlexStatus, Volume};
use api::size::HumanSize;

use super::{ReplaceArgs, add, beside, place, warn};
use crate::{Context, job};

pub(super) fn run(context: &Context, args: &ReplaceArgs) -> Result<(), Failure> {
    let at_risk = warn_of_damage(context, &args.old);
    let jobs = match (&args.path, &args.new) {
        (Some(path), _) => by_path(context, args, path)?,
        (None, Some(new)) => start(context, args, new)?,
        (None, None) => return Err(Failure::usage("name the new device, or give --path")),
    };
    let nothing = format!(
        "device {} is empty and will be removed from the pool",
        args.old
    );
    job::started_or(context, &jobs, args.start.detach, &nothing)
        .inspect(|()| warn_of_new_damage(context, &at_risk))
}

/// Names the damaged blocks that only a detached copy on `device` may have intact. Returns the volumes that have such a copy.
pub(super) fn warn_of_damage(context: &Context, device: &str) -> Vec<Volume> {
    if context.output.json {
        return Vec::new();
    }
    // If the daemon cannot be asked, the command itself says why.
    let mut volumes = context
        .ask(commands::VolumeList::default())
        .unwrap_or_default();
    volumes.retain(|volume| {
        let mut detached = volume
            .plexes
            .iter()
            .filter(|it| it.state == PlexStatus::Detached);
        detached.any(|plex| plex.devices.iter().any(|it| it == device))
    });
    for ranges in volumes.iter().filter_map(Volume::damage_in_words) {
        eprintln!(
            "warning: this gives up the copy on {device}, which may have these damaged blocks intact: {ranges}; \
             '{}' can repair them only until the jobs end",
            advice::command!("device online {}", device)
        );
    }
    volumes
}

/// Names the damage that the jobs have found in the volumes of [`warn_of_damage`].
pub(super) fn warn_of_new_damage(context: &Context, before: &[Volume]) {
    for old in before.iter().filter(|it| it.checksums.is_some()) {
        let name = old.name.clone();
        if let Ok(now) = context.ask(commands::VolumeShow { name })
            && now.damaged != old.damaged
            && let Some(ranges) = now.damage_in_words()
        {
            eprintln!(
                "warning: these blocks are damaged in every remaining copy: {ranges}; see 'ringfence health'"
            );
        }
    }
}

fn start(context: &Context, args: &ReplaceArgs, new: &str) -> Result<Vec<Job>, Failure> {
    context.ask(commands::DeviceReplace {
        old: args.old.clone(),
        new: new.to_owned(),
        rate_bytes_per_second: args.start.rate,
    })
}

/// Adds the disk at `path` and starts the jobs, unless an earlier attempt has done that.
fn by_path(context: &Context, args: &ReplaceArgs, path: &Path) -> Result<Vec<Job>, Failure> {
    crate::place::refuse_mistyped(context, path)?;
    let name = args.old.clone();
    let old = context.ask(commands::DeviceShow { name })?;
    if old.role == DeviceRole::Witness {
        return Err(Failure::refused(format!(
            "device {} only holds a vote, keys and the configuration",
            old.name
        ))
        .advise("'ringfence health' says what to do about it"));
    }
    let path = beside(&old, path)?;
    if old.server.is_some() && path.is_relative() {
        return Err(Failure::usage(
            "in a pool of several servers, the path must be absolute",
        ));
    }
    let (path, devices) = (
        context.absolute(path)?,
        context.ask(commands::DeviceList {})?,
    );
    let is_added = |it: &&Device| {
        (&it.server, &it.path, it.state) == (&old.server, &path, DeviceStatus::Online)
            && it.name != old.name
            && args.new.as_ref().is_none_or(|new| *new == it.name)
    };
    let running: Vec<Job> = context
        .ask(commands::JobList { show: None })?
        .into_iter()
        .filter(|it| it.job == JobKind::Replace && it.device.as_ref() == Some(&old.name))
        .collect();
    if let Some(added) = devices.iter().find(is_added) {
        if !running.iter().any(|it| it.to.contains(&added.name)) {
            return start(context, args, &added.name);
        }
        // The earlier attempt may have left out volumes that could not be read.
        let running = match start(context, args, &added.name) {
            // A daemon of version 0.3.0 leaves none out, and refuses the repetition.
            Err(failure) if failure.code == Code::TryAgain => running,
            begun => begun?,
        };
        if !context.output.json {
            eprintln!(
                "device {} is already being replaced by {}; its jobs keep their rate, which 'ringfence job rate' changes",
                old.name, added.name
            );
        }
        return Ok(running);
    }
    if !running.is_empty() {
        let advice = "no disk was added; 'ringfence job list' shows the jobs, and 'ringfence job wait VOLUME' waits for one";
        return Err(
            Failure::refused(format!("device {} is already being replaced", old.name))
                .advise(advice),
        );
    }
    check_size(context, &old, &path, args.size)?;
    let taken: Vec<&str> = devices.iter().map(|it| it.name.as_str()).collect();
    let request = commands::DeviceAdd {
        name: args
            .new
            .clone()
            .unwrap_or_else(|| next_name(&old.name, &taken)),
        // A network disk has no page cache.
        direct: old.direct && old.server.is_none() && path.is_absolute(),
        page_cache: false,
        server: old.server,
        path,
        size_bytes: args.size,
        preallocate: false,
        force: args.force,
        secret_file: None,
    };
    let device = add(context, request)?;
    if !context.output.json {
        eprintln!("device {} added, at {}", device.name, place(&device));
    }
    warn(context, &device);
    start(context, args, &device.name).map_err(|failure| match failure.kind {
        FailureKind::Refused => Failure {
            message: format!(
                "{}. The new device {} stays in the pool: repeat the command {}, or run '{}' and '{}'",
                failure.message,
                device.name,
                match failure.code {
                    Code::NoSpace => "with a larger disk",
                    _ => "to use it",
                },
                advice::command!("device evacuate {}", device.name),
                advice::command!("device remove {}", device.name)
            ),
            ..failure
        },
        _ => failure,
    })
}

/// Refuses a disk that is known to be too small. Once it is in the pool, it may get a vote and be hard to remove.
fn check_size(
    context: &Context,
    old: &Device,
    path: &Path,
    size_bytes: Option<u64>,
) -> Result<(), Failure> {
    let size_bytes = size_bytes.or_else(|| {
        let server = old.server.clone();
        let disks = path
            .starts_with("/dev")
            .then(|| context.ask(commands::DeviceAvailable { server }))?
            .ok()?;
        let disk = disks
            .iter()
            .find(|it| it.path == path || Path::new("/dev").join(&it.kernel_name) == path)?;
        Some(disk.size_bytes)
    });
    match size_bytes {
        Some(size_bytes) if size_bytes < old.used_bytes => Err(Failure::refused(format!(
            "the new disk is too small: it has {}, and device {} holds {}",
            HumanSize(size_bytes),
            old.name,
            HumanSize(old.used_bytes)
        ))
        .with_code(Code::NoSpace)
        .advise(format!(
            "no disk was added; use a larger one, like the old one of {}",
            HumanSize(old.size_bytes)
        ))),
        _ => Ok(()),
    }
}

/// `b1.2` for `b1`, and `b1.3` for `b1.2`.
fn next_name(old: &str, taken: &[&str]) -> String {
    let numbered = old
        .rsplit_once('.')
        .and_then(|(stem, number)| Some((stem, number.parse::<u16>().ok()?)));
    let (stem, number) = numbered.unwrap_or((old, 1));
    let mut number = u32::from(number) + 1;
    while taken.contains(&format!("{stem}.{number}").as_str()) {
        number += 1;
    }
    format!("{stem}.{number}")
}
