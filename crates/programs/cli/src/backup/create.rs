//! `backup create`.
//!
//! The directory is the only state of a run. An image has its name only when it is complete and was read back, and old chains are
//! deleted last. So a run can be killed anywhere, and the next one removes what it has left.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::commands;
use api::failure::{Code, Failure, FailureKind};
use api::labels::RESTORING;
use api::model::{Matching, Snapshot, SnapshotState};
use api::names::{first_few, tenant};
use api::plain::plain;
use api::protocol::{Backup, Command, VolumeCreate};
use api::size::HumanSize;
use clap::Args;
use images::sent::Entry;
use jiff::Timestamp;
use serde_json::json;

use super::chains;
use super::directory::{self, CONFIGURATION, Locked, SETTINGS, failed};
use crate::Context;
use crate::backup_file;
use crate::output::{counted, warn};
use crate::reconnect::Notices;
use crate::snapshot::backup::catalog_of;
use crate::snapshot::backup::restore::snapshots_of;
use crate::snapshot::name::{One, Subject};
use crate::snapshot::schedule::{Chosen, chosen};
use crate::snapshot::send::{self, SendArgs};

/// Two nights, and so a backup may take nearly a day.
const WARN_AFTER_S: u32 = 2 * 86_400;
/// How long `--if-active` waits until some server is active. The other computers may still be booting.
const TAKEOVER_LIMIT: Duration = Duration::from_secs(600);

/// `backup create`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence backup create /backup                          all volumes
  ringfence backup create /backup 'web-*'                  or: --label backup=yes, or domain:web
  ringfence backup create /backup --increments 13 --chains 3

Guests keep running. The volumes of a fence domain, or of a list, are captured at one instant. Each volume gets a chain of qcow2 \
images: a complete one, and then increments. Each image is read back. An old chain is deleted only after a new one has begun, so the \
directory needs room for one more complete image. It remembers the options for its chains.

A volume that fails is skipped, and keeps its images. The exit code is then 1. You can repeat the command after any interruption.")]
pub struct CreateArgs {
    /// The directory. It must exist
    pub directory: PathBuf,
    /// VOLUME, VOLUME,VOLUME, domain:DOMAIN or 'PREFIX*' [default: all volumes, also those of tenants]
    #[arg(value_name = "VOLUMES", value_parser = chosen)]
    pub volumes: Option<Chosen>,
    /// Only the volumes with this label, or with any label that has this key. For those of a tenant, also give 'TENANT/*'
    #[arg(long, value_name = "KEY[=VALUE]")]
    pub label: Option<String>,
    /// Begin a new chain after so many increments, from 0 to 1000 [default: as before in this directory, or 6]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(..=1000))]
    pub increments: Option<u16>,
    /// Keep so many chains of each volume, including the newest [default: as before, or 2]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pub chains: Option<u16>,
    /// Let 'ringfence health' warn when the last good backup is older, like 36h or 8d, or 'never' [default: as before, or 2d]
    #[arg(long, value_name = "TIME", value_parser = limit)]
    pub warn_after: Option<Limit>,
    /// Include webhooks, CHAP accounts, and the options of fence agents, which may contain passwords [default: as before, or off]
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on", hide_possible_values = true, value_parser = clap::builder::BoolishValueParser::new())]
    pub secrets: Option<bool>,
    /// Do not skip a volume that has damaged blocks. Its image has the text 'ringfence: this block was lost.' in their place
    #[arg(long)]
    pub skip_damaged: bool,
    /// Use a directory that has lost this pool's backups, or has those of the pool that this one was restored from
    #[arg(long)]
    pub adopt: bool,
    /// Do nothing on a standby. The timer uses this, so that one server makes the backup
    #[arg(long)]
    pub if_active: bool,
}

/// An age in seconds, or none.
#[derive(Clone, Copy, Debug)]
pub struct Limit(Option<u32>);

fn limit(text: &str) -> Result<Limit, String> {
    if text.trim().eq_ignore_ascii_case("never") {
        return Ok(Limit(None));
    }
    let seconds = api::time::parse_whole_seconds(text)?.try_into();
    Ok(Limit(Some(
        seconds.map_err(|_| "that is too long; write 'never'")?,
    )))
}

/// The volumes that a run is for.
enum Choice<'a> {
    All,
    Named(&'a Subject),
    Matching(Matching),
}

impl<'a> Choice<'a> {
    fn of(args: &'a CreateArgs) -> Result<Self, Failure> {
        let (prefix, label) = match (&args.volumes, args.label.clone()) {
            (None, None) => return Ok(Self::All),
            (Some(Chosen::Named(subject)), None) => return Ok(Self::Named(subject)),
            (Some(Chosen::Named(_)), Some(_)) => {
                return Err(Failure::usage(
                    "--label stands alone or with a prefix, and not with a list or a fence domain",
                ));
            }
            (Some(Chosen::Prefix(prefix)), label) => (prefix.clone(), label),
            (None, label) => (String::new(), label),
        };
        let matching = Matching { prefix, label };
        matching.check().map_err(Failure::usage)?;
        Ok(Self::Matching(matching))
    }

    fn in_words(&self) -> String {
        match self {
            Self::All => "all volumes".to_owned(),
            Self::Named(Subject {
                domain: Some(domain),
                ..
            }) => format!("domain:{domain}"),
            Self::Named(Subject { volumes, .. }) => volumes.join(","),
            Self::Matching(matching) => matching.to_string(),
        }
    }

    /// The volumes, in groups that are captured at one instant.
    fn groups<'b>(&self, config: &'b Backup) -> Result<Vec<Vec<&'b VolumeCreate>>, Failure> {
        let domains = config
            .domains
            .iter()
            .flat_map(|domain| domain.volumes.iter().map(move |it| (it, &domain.name)));
        let (domains, mut groups) = (BTreeMap::from_iter(domains), BTreeMap::<_, Vec<_>>::new());
        for volume in &config.volumes {
            let domain = domains.get(&volume.name).copied();
            let own_group = Some(domain.ok_or(&volume.name));
            let (is_chosen, group) = match self {
                Self::All => (true, own_group),
                Self::Matching(it) => (it.matches(&volume.name, &volume.labels), own_group),
                Self::Named(it) => (
                    it.volumes.contains(&volume.name)
                        || domain.is_some() && domain == it.domain.as_ref(),
                    None,
                ),
            };
            if is_chosen {
                groups.entry(group).or_default().push(volume);
            }
        }
        let missing = match self {
            Self::Named(it) => it
                .volumes
                .iter()
                .find(|name| config.volumes.iter().all(|it| it.name != **name)),
            _ => None,
        };
        match missing
            .cloned()
            .or_else(|| groups.is_empty().then(|| self.in_words()))
        {
            Some(what) => Err(Failure::not_found(format!(
                "there is nothing to back up for {what}"
            ))
            .advise(
                "'ringfence volume list' shows the volumes; views and replicas have no backups",
            )),
            None => Ok(groups.into_values().collect()),
        }
    }
}

/// Asks the daemon, and waits for it during a restart or a failover.
fn ask<C: Command + Clone>(context: &Context, command: &C) -> Result<C::Reply, Failure> {
    Notices::default().until_back(|| true, || context.ask(command.clone()))
}

/// Whether this is the active server. After a boot or during a failover, it waits until one is.
fn is_active(context: &Context) -> Result<bool, Failure> {
    let begun = Instant::now();
    loop {
        // A standby of local disks passes this on. One of shared disks refuses it, and sees the heartbeats instead.
        let is_served = context.ask(commands::PoolShow {}).is_ok();
        let status = context.ask(commands::Status {})?;
        let sees_active = status.computers.is_empty() && status.servers.iter().any(|it| it.serving);
        // Only the active server has reactors.
        if status.reactors > 0 || is_served || sees_active {
            return Ok(status.reactors > 0);
        }
        if begun.elapsed() > TAKEOVER_LIMIT {
            return Err(Failure::failed("no server is active, so no backup is made")
                .advise("'ringfence health' says why"));
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

pub(super) fn run(context: &Context, args: &CreateArgs) -> Result<(), Failure> {
    let (choice, name) = (Choice::of(args)?, directory::name_of(&args.directory)?);
    if args.if_active && !is_active(context)? {
        let reason = "this is not the active server, so it makes no backup";
        return context
            .output
            .line(&json!({ "not_made": reason }), || reason.to_owned());
    }
    // Without waiting, so that a daemon that is off is reported at once.
    let pool = context.ask(commands::PoolShow {})?;
    let (begun, uuid) = (Instant::now(), pool.uuid.unwrap_or_default());
    let known = Vec::from_iter(pool.backups.iter().filter(|it| it.directory == name));
    let record = known.iter().find(|it| it.volumes == choice.in_words());
    let warn_after_s = (args.warn_after.map(|it| it.0))
        .or(record.map(|it| it.warn_after_s))
        .unwrap_or(Some(WARN_AFTER_S));
    let note = |ended: Option<&Result<_, Failure>>| {
        let note = commands::BackupNote {
            directory: name.clone(),
            volumes: choice.in_words(),
            warn_after_s,
            took_s: ended.map(|_| begun.elapsed().as_secs().try_into().unwrap_or(u32::MAX)),
            failure: ended.and_then(|it| Some(it.as_ref().err()?.message.clone())),
        };
        ask(context, &note)
    };
    // A mistyped first command must not leave a warning.
    let mut is_watched = record.is_some();
    let mut attempt = || {
        let mut locked = Locked::open(&args.directory, &uuid, !known.is_empty(), args.adopt)?;
        let options = &mut locked.options;
        options.increments = args.increments.unwrap_or(options.increments);
        options.chains = args.chains.unwrap_or(options.chains);
        options.secrets = args.secrets.unwrap_or(options.secrets);
        let config = ask(
            context,
            &commands::PoolBackup {
                secrets: options.secrets,
            },
        )?;
        let groups = choice.groups(&config)?;
        if let Some(volume) = config
            .volumes
            .iter()
            .find(|it| it.labels.contains_key(RESTORING) && tenant::of(&it.name).is_none())
        {
            return Err(Failure::wrong_state(format!(
                "volume {} is not completely restored, so no backup is made",
                volume.name
            ))
            .advise("let its restore end, or repeat it; or delete that volume"));
        }
        crate::pool::backup::write(
            &config,
            Some(&uuid),
            &locked.path.join(CONFIGURATION),
            false,
        )
        .map_err(|failure| match failure.kind {
            FailureKind::Refused => {
                failure.advise("give each pool its own directory, or move that file away")
            }
            _ => failure,
        })?;
        locked.mark(&uuid)?;
        note(None)?;
        is_watched = true;
        Run::new(context, args, &config, &locked).all(&groups)
    };
    let result = attempt();
    let is_reported = match &result {
        // The other run reports its own result.
        Err(failure) if failure.code == Code::InUse => false,
        Err(failure) => is_watched && failure.kind != FailureKind::Unreachable,
        Ok(_) => true,
    };
    let noted = is_reported.then(|| note(Some(&result))).transpose();
    let (count, data_bytes) = result?;
    noted.map_err(|failure| {
        failure.about("the backup is complete, but the pool has not recorded it")
    })?;
    let done =
        json!({ "backup": { "directory": name, "volumes": count, "data_bytes": data_bytes } });
    context.output.line(&done, || {
        format!(
            "{} backed up to {name}, with {} of data",
            counted(count, "volume", "volumes"),
            HumanSize(data_bytes)
        )
    })
}

struct Run<'a> {
    context: &'a Context,
    args: &'a CreateArgs,
    config: &'a Backup,
    directory: &'a Locked,
    /// The name of all snapshots of this run.
    snapshot: String,
}

/// An image that was written.
struct Sent {
    data_bytes: u64,
    /// The directory of its volume.
    folder: PathBuf,
    /// It is complete, and lacks no block. So its chain was read back just now.
    is_whole_chain: bool,
}

impl<'a> Run<'a> {
    fn new(
        context: &'a Context,
        args: &'a CreateArgs,
        config: &'a Backup,
        directory: &'a Locked,
    ) -> Self {
        // The run before may have begun in this second.
        let into_second = Timestamp::now().subsec_nanosecond().unsigned_abs();
        std::thread::sleep(Duration::from_secs(1) - Duration::from_nanos(into_second.into()));
        // No schedule takes this name for one of its own, because of its end.
        let snapshot = format!(
            "{}{}.{}",
            chains::PREFIX,
            Timestamp::now().strftime("%Y%m%d-%H%M%S"),
            directory.id
        );
        Self {
            context,
            args,
            config,
            directory,
            snapshot,
        }
    }

    /// Returns the number of volumes, and the bytes of data that were sent.
    fn all(&self, groups: &[Vec<&VolumeCreate>]) -> Result<(usize, u64), Failure> {
        let (mut count, mut data_bytes, mut skipped) = (0, 0, Vec::new());
        for group in groups {
            let taken = self.take(group);
            let mut results = Vec::new();
            for volume in group {
                let send = || taken.clone().and_then(|()| self.send(volume));
                let result = Notices::default().until_back(|| taken.is_ok(), send);
                match &result {
                    Ok(sent) => (count, data_bytes) = (count + 1, data_bytes + sent.data_bytes),
                    Err(failure) if failure.kind == FailureKind::Unreachable => {
                        return Err(failure.clone());
                    }
                    Err(failure) if failure.code == Code::NotFound && self.is_deleted(volume) => {}
                    Err(failure) => {
                        self.report(volume, failure)?;
                        skipped.push((&volume.name, failure.message.clone()));
                    }
                }
                // The snapshot that the directory has is the base of the next increment.
                let is_kept = |it: &Snapshot| match &result {
                    Ok(_) => it.name == self.snapshot && self.directory.options.increments > 0,
                    Err(_) => it.name != self.snapshot,
                };
                self.delete_snapshots(&volume.name, is_kept);
                results.push(result);
            }
            // Otherwise the old chains may have the last instant that all volumes of the group share.
            if results.iter().all(Result::is_ok) {
                for (volume, sent) in group.iter().zip(results.iter().flatten()) {
                    if let Err(failure) = self.delete_old_chains(sent) {
                        self.report(volume, &failure)?;
                        skipped.push((&volume.name, failure.message));
                    }
                }
            }
        }
        match skipped.first() {
            None => Ok((count, data_bytes)),
            Some((first, why)) => Err(Failure::failed(format!(
                "it has skipped {} ({first}: {why})",
                first_few(skipped.iter().map(|it| it.0.as_str()))
            ))
            .advise("their earlier backups stay, and the other volumes are backed up; remove the cause, and repeat the command")),
        }
    }

    fn report(&self, volume: &VolumeCreate, failure: &Failure) -> Result<(), Failure> {
        let skipped = json!({ "skipped": { "volume": volume.name, "error": failure } });
        self.context.output.line(&skipped, || {
            let advice = failure
                .advice
                .as_ref()
                .map(|it| format!("; {it}"))
                .unwrap_or_default();
            plain(&format!(
                "{}: SKIPPED: {}{advice}",
                volume.name, failure.message
            ))
            .into_owned()
        })
    }

    /// Guests come and go during a backup.
    fn is_deleted(&self, volume: &VolumeCreate) -> bool {
        let all = ask(self.context, &commands::VolumeList::default());
        all.is_ok_and(|all| {
            all.iter()
                .all(|it| Some(&it.naa) != volume.identity.as_ref().map(|it| &it.naa))
        })
    }

    fn take(&self, group: &[&VolumeCreate]) -> Result<(), Failure> {
        let create = commands::SnapshotCreate {
            name: self.snapshot.clone(),
            volumes: group.iter().map(|it| it.name.clone()).collect(),
            domain: None,
            reserve: false,
        };
        match ask(self.context, &create) {
            // The reply to the first try was lost.
            Err(failure) if failure.code == Code::Exists => Ok(()),
            taken => taken.map(drop),
        }
    }

    fn send(&self, volume: &VolumeCreate) -> Result<Sent, Failure> {
        let (context, name) = (self.context, &volume.name);
        let snapshots = snapshots_of(context, name)?;
        let shown = context.ask(commands::VolumeShow { name: name.clone() })?;
        let new = snapshots.iter().find(|it| it.name == self.snapshot);
        let Some(new) = new.filter(|_| {
            volume
                .identity
                .as_ref()
                .is_some_and(|it| it.naa == shown.naa)
        }) else {
            return Err(Failure::not_found(
                "the volume or its snapshot was replaced during the backup",
            ));
        };
        // A tenant's restore stops only the backup of that volume.
        if shown.labels.contains_key(RESTORING) {
            return Err(Failure::wrong_state("it is not completely restored"));
        }
        let folder = self.directory.of(volume)?;
        delete_partial_files(&folder)?;
        directory::write_if_changed(
            &folder.join(SETTINGS),
            &crate::pool::backup::text_of(&settings_of(self.config, volume))?,
        )?;
        let catalog = catalog_of(&folder)?;
        // A restore takes the image with the latest time.
        if let Some(later) = catalog
            .entries
            .last()
            .filter(|it| it.label.time >= new.time)
        {
            return Err(Failure::refused(format!("{} is dated {}, which is in the future", later.path.display(), later.label.time))
                .advise("correct the server's clock; if it was wrong at that time, move the images with such dates away"));
        }
        let usable = |image: &Entry| {
            let is_it = |it: &&Snapshot| {
                it.uuid == image.label.uuid.to_string() && it.state != SnapshotState::Lost
            };
            Some((
                snapshots.iter().find(is_it)?.name.clone(),
                image.path.file_name()?.to_str()?.to_owned(),
            ))
        };
        let (since, base_file) = chains::base(&catalog, self.directory.options.increments.into())
            .and_then(usable)
            .unzip();
        // Runs that were killed may have left snapshots.
        self.delete_snapshots(name, |it| {
            it.name == self.snapshot || Some(&it.name) == since.as_ref()
        });
        let args = SendArgs {
            snapshot: One {
                volume: name.clone(),
                name: self.snapshot.clone(),
            },
            file: folder.join(format!(
                "{}@{}.qcow2",
                backup_file::file_name(name),
                self.snapshot
            )),
            since,
            base_file,
            format: None,
            skip_damaged: self.args.skip_damaged,
        };
        let (data_bytes, damaged) = send::back_up(context, &args)?;
        damaged
            .iter()
            .for_each(|range| warn(&format!("the image lacks these damaged blocks: {range}")));
        let is_complete = args.since.is_none();
        let line = json!({ "backed_up": {
            "volume": name, "snapshot": self.snapshot, "complete": is_complete, "data_bytes": data_bytes, "damaged": damaged,
        }});
        context.output.line(&line, || {
            let what = if is_complete {
                "a complete image"
            } else {
                "an increment"
            };
            format!("{name}: {what} with {} of data", HumanSize(data_bytes))
        })?;
        Ok(Sent {
            data_bytes,
            folder,
            is_whole_chain: is_complete && damaged.is_empty(),
        })
    }

    /// Deletes the snapshots of a volume that were taken for this directory, unless `is_kept`. The next run tries again.
    fn delete_snapshots(&self, volume: &str, is_kept: impl Fn(&Snapshot) -> bool) {
        let is_own = |name: &str| {
            name.starts_with(chains::PREFIX)
                && name
                    .rsplit_once('.')
                    .is_some_and(|it| it.1 == self.directory.id)
        };
        let delete = || {
            let all = snapshots_of(self.context, volume)?.into_iter();
            let mut unused = all
                .filter(|it| is_own(&it.name) && !is_kept(it) && !it.held && it.used_by.is_empty());
            unused.try_for_each(|it| {
                self.context.ask(commands::SnapshotDelete {
                    name: it.name,
                    volumes: vec![it.volume],
                    domain: None,
                    force: false,
                })
            })
        };
        if let Err(failure) = delete() {
            warn(&format!(
                "volume {volume} keeps a snapshot that no backup needs: {}",
                failure.message
            ));
        }
    }

    /// Also deletes what an earlier run has left, after reading the newest chain again.
    fn delete_old_chains(&self, sent: &Sent) -> Result<(), Failure> {
        let catalog = catalog_of(&sent.folder)?;
        let newest = catalog
            .entries
            .last()
            .filter(|it| it.label.snapshot == self.snapshot);
        let chain = newest.and_then(|it| chains::chain_of(&catalog, it));
        let chain = chain.ok_or_else(|| {
            Failure::failed(format!(
                "an image of the newest chain has vanished from {}",
                sent.folder.display()
            ))
        })?;
        let expired = chains::expired(&catalog, self.directory.options.chains.into());
        let is_whole = || {
            let verified = directory::verify(self.context, &chain);
            verified.map_err(|failure| {
                failure.advise("move that image away, and the next backup begins a new chain")
            })
        };
        if expired.is_empty() || !(sent.is_whole_chain || is_whole()?) {
            return Ok(());
        }
        expired.iter().try_for_each(|it| {
            std::fs::remove_file(&it.path).map_err(|error| failed(&it.path, &error))
        })
    }
}

fn delete_partial_files(folder: &Path) -> Result<(), Failure> {
    let delete = || {
        folder
            .read_dir()?
            .try_for_each(|entry| match entry?.path() {
                path if path.extension().is_some_and(|it| it == "partial") => {
                    std::fs::remove_file(path)
                }
                _ => Ok(()),
            })
    };
    delete().map_err(|error| failed(folder, &error))
}

/// What `snapshot restore --settings` needs for one volume. It has no secrets.
fn settings_of(config: &Backup, volume: &VolumeCreate) -> Backup {
    let domains = config
        .domains
        .iter()
        .filter(|it| it.volumes.contains(&volume.name));
    let domains = domains.map(|it| commands::DomainCreate {
        members: BTreeMap::new(),
        mailbox: None,
        ..it.clone()
    });
    Backup {
        format: config.format.clone(),
        version: config.version,
        target_name: config.target_name.clone(),
        volumes: vec![volume.clone()],
        domains: domains.collect(),
        protected: config
            .protected
            .iter()
            .filter(|it| **it == volume.name)
            .cloned()
            .collect(),
        ..Backup::default()
    }
}
