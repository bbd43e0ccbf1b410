//! `backup restore`: a whole pool from a directory.
//!
//! The volumes are created without grants, and with the label [`RESTORING`]. A volume gets its grants when it and the rest of its
//! fence domain have their data, and the members are fenced. It loses the label last. So no guest sees incomplete data, a
//! repeated command continues, and a volume that is in use is never touched.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api::commands;
use api::failure::{Failure, FailureKind};
use api::labels::RESTORING;
use api::names::first_few;
use api::plain::plain;
use api::protocol::{Backup, DomainCreate, OPTIONS_LEFT_OUT, VolumeCreate};
use api::size::HumanSize;
use clap::Args;
use fencing::Method;
use images::sent::{Catalog, Entry};
use serde_json::json;

use super::chains;
use super::directory::{self, CONFIGURATION};
use crate::Context;
use crate::backup_file::{self, RESTORING_ALONE};
use crate::confirm::{confirm, show_first};
use crate::output::{counted, table, warn};
use crate::snapshot::backup::{catalog_of, restore, settings};
use crate::snapshot::text::time;

/// The value of [`RESTORING`] once a group has its data and its fences.
const FILLED: &str = "filled";
/// What has to be typed.
const WORD: &str = "restore";
/// A member that has no session is fenced at once, unless a disk hangs.
const FENCE_WAIT_MS: u64 = 120_000;

/// `backup restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence backup restore /backup --dry-run               shows the plan, or the devices that are missing
  ringfence backup restore /backup
  ringfence backup restore /backup --at backup-20270105 --members vm1,vm2

The pool must have no volumes, and its devices must have the names of the old ones. Shut the guests down first. Each volume gets its \
old identity, settings and data, and then its grants. Backups have no keys and no fences, so the members of fence domains start fenced \
unless you name them. After an interruption, repeat the command.

For one volume, use 'ringfence snapshot restore'.")]
pub struct RestoreArgs {
    /// A directory of 'ringfence backup create'
    pub directory: PathBuf,
    /// Restore the data of this backup, or of the last one before it. A date in UTC is enough [default: the newest]
    #[arg(long, value_name = "NAME", value_parser = backup_name)]
    pub at: Option<String>,
    /// The members of fence domains that get access, as MEMBER or DOMAIN/MEMBER. They must have been shut down since the loss
    #[arg(long, value_name = "MEMBER,...", value_delimiter = ',')]
    pub members: Vec<String>,
    /// Show what would be restored and whether that is possible, without changing anything
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

/// Takes `backup-20270105-020000.3f2a1c`, its beginning, or a date such as `2027-01-05`.
fn backup_name(text: &str) -> Result<String, String> {
    let text = text.trim().trim_start_matches(chains::PREFIX);
    let stamp = match jiff::civil::Date::strptime("%Y-%m-%d", text) {
        Ok(date) => date.strftime("%Y%m%d").to_string(),
        Err(_) => text.to_owned(),
    };
    match stamp.get(..8).is_some_and(|it| jiff::civil::Date::strptime("%Y%m%d", it).is_ok()) {
        true => Ok(format!("{}{stamp}", chains::PREFIX)),
        false => Err("give a name that 'ringfence backup list DIRECTORY' shows, or a date in UTC like 2027-01-05".to_owned()),
    }
}

/// Volumes that get their grants together: those of a fence domain, or one other.
struct Group<'a> {
    domain: Option<&'a DomainCreate>,
    volumes: Vec<(&'a VolumeCreate, &'a Catalog, &'a Entry)>,
}

/// Chooses the images. Volumes without any are left out.
fn groups<'a>(
    config: &'a Backup,
    catalogs: &'a BTreeMap<&str, Catalog>,
    at: Option<&str>,
    warnings: &mut Vec<String>,
) -> Vec<Group<'a>> {
    let by_name = BTreeMap::from_iter(config.volumes.iter().map(|it| (&it.name, it)));
    let in_domains = BTreeSet::from_iter(config.domains.iter().flat_map(|it| &it.volumes));
    let of_domains = config
        .domains
        .iter()
        .map(|it| (Some(it), Vec::from_iter(&it.volumes)));
    let others = by_name
        .keys()
        .filter(|it| !in_domains.contains(**it))
        .map(|it| (None, vec![*it]));
    let mut groups = Vec::new();
    for (domain, names) in of_domains.chain(others) {
        let (saved, catalogs): (Vec<_>, Vec<_>) = names
            .into_iter()
            .filter_map(|it| by_name.get(it).copied().zip(catalogs.get(&**it)))
            .unzip();
        let goals = chains::goals(&catalogs, at);
        let all = saved.into_iter().zip(catalogs).zip(goals);
        let volumes = Vec::from_iter(
            all.filter_map(|((saved, catalog), goal)| Some((saved, catalog, goal?))),
        );
        if let Some(domain) = domain.filter(|_| {
            volumes
                .iter()
                .any(|it| it.2.label.time != volumes[0].2.label.time)
        }) {
            warnings.push(format!("the volumes of fence domain {} have no backup from one instant, so each gets its newest", domain.name));
        }
        for (saved, catalog, goal) in &volumes {
            let is_newer = |it: &Entry| it.label.time > goal.label.time;
            if at.is_none()
                && (!catalog.unreadable.is_empty() || catalog.entries.iter().any(is_newer))
            {
                warnings.push(format!(
                    "volume {} may not get its newest data: an image is damaged, or another volume of its fence domain lacks one",
                    saved.name
                ));
            }
        }
        groups.extend((!volumes.is_empty()).then_some(Group { domain, volumes }));
    }
    groups
}

/// The configuration that is restored first: only what has images, without grants, and without what the backup lacks.
fn without_access(config: &Backup, groups: &[Group], warnings: &mut Vec<String>) -> Backup {
    let names = BTreeSet::from_iter(
        groups
            .iter()
            .flat_map(|it| &it.volumes)
            .map(|it| &it.0.name),
    );
    let mut first = Backup {
        protected: Vec::new(),
        ..config.clone()
    };
    let absent = Vec::from_iter(
        first
            .volumes
            .extract_if(.., |it| !names.contains(&it.name))
            .map(|it| it.name),
    );
    if !absent.is_empty() {
        warnings.push(format!(
            "these volumes have no backup, and are not created: {}",
            absent.join(", ")
        ));
    }
    first.placement.retain(|name, _| !absent.contains(name));
    for volume in &mut first.volumes {
        (volume.grants, volume.prefix_grants) = Default::default();
        volume.labels.insert(RESTORING.to_owned(), String::new());
    }
    first
        .domains
        .iter_mut()
        .for_each(|it| it.volumes.retain(|name| names.contains(name)));
    for domain in first.domains.extract_if(.., |it| it.volumes.is_empty()) {
        domain
            .mailbox
            .iter()
            .for_each(|it| drop(first.placement.remove(&it.name)));
        first
            .schedules
            .retain(|it| it.domain.as_ref() != Some(&domain.name));
    }
    first
        .schedules
        .retain(|it| it.volumes.iter().all(|name| names.contains(name)));
    for domain in &mut first.domains {
        for (name, member) in &mut domain.members {
            for method in member
                .methods
                .extract_if(.., |it| it.ends_with(OPTIONS_LEFT_OUT))
            {
                warnings.push(format!(
                    "member {name} of fence domain {} loses its method {}, because the backup was made without --secrets; remove \
                     the member, and add it again with that method",
                    domain.name,
                    method.trim_end_matches(OPTIONS_LEFT_OUT)
                ));
            }
            if member.methods.is_empty() {
                member.methods.push(Method::Reservation.to_string());
            }
        }
    }
    first
}

fn is_named(members: &[String], domain: &str, member: &str) -> bool {
    members
        .iter()
        .any(|it| it == member || it.rsplit_once('/') == Some((domain, member)))
}

/// The domain and the name of each member.
fn members_of<'a>(groups: &[Group<'a>]) -> Vec<(&'a String, &'a String)> {
    let domains = groups.iter().filter_map(|it| it.domain);
    domains
        .flat_map(|domain| domain.members.keys().map(move |it| (&domain.name, it)))
        .collect()
}

/// The names of the volumes of `first` that an earlier command has created, and has not finished.
fn unfinished(
    context: &Context,
    first: &Backup,
    warnings: &mut Vec<String>,
) -> Result<BTreeSet<String>, Failure> {
    let (all, domains) = (
        context.ask(commands::VolumeList::default())?,
        context.ask(commands::DomainList {})?,
    );
    let saved = BTreeMap::from_iter(
        first
            .volumes
            .iter()
            .filter_map(|it| Some((&it.identity.as_ref()?.naa, &it.name))),
    );
    let labelled = Vec::from_iter(all.iter().filter(|it| {
        it.labels
            .get(RESTORING)
            .is_some_and(|it| it != RESTORING_ALONE)
    }));
    if let Some(other) = labelled
        .iter()
        .find(|it| saved.get(&it.naa) != Some(&&it.name))
    {
        return Err(Failure::refused(format!(
            "volume {} is being restored, but has no such backup",
            other.name
        ))
        .advise("repeat the command as it was first given, or delete that volume"));
    }
    let (names, present) = (
        BTreeSet::from_iter(labelled.iter().map(|it| it.name.clone())),
        BTreeSet::from_iter(all.iter().map(|it| &it.naa)),
    );
    let absent = Vec::from_iter(
        saved
            .iter()
            .filter(|it| !present.contains(*it.0))
            .map(|it| it.1.as_str()),
    );
    let lacks_domain = |it: &DomainCreate| {
        it.volumes.iter().any(|it| names.contains(it))
            && domains.iter().all(|other| other.name != it.name)
    };
    let has_no_data = all
        .iter()
        .all(|it| it.mailbox || names.contains(&it.name) && it.snapshots.is_none());
    if !names.is_empty()
        && (!absent.is_empty() && has_no_data || first.domains.iter().any(lacks_domain))
    {
        return Err(Failure::refused("an earlier restore has created only a part of the volumes and fence domains")
            .advise("delete those that 'ringfence domain list', 'volume list' and 'tenant list' show, and repeat the command"));
    }
    if !names.is_empty() && !absent.is_empty() {
        warnings.push(format!(
            "these volumes are not in the pool, and a repeated restore does not create them: {}",
            absent.join(", ")
        ));
    }
    Ok(names)
}

pub(super) fn run(context: &Context, args: &RestoreArgs) -> Result<(), Failure> {
    let path = &args.directory;
    directory::check_has_backups(path)?;
    let (config, mut folders) = (
        crate::pool::backup::read(&path.join(CONFIGURATION))?,
        directory::volumes_in(path)?,
    );
    let mut catalogs = BTreeMap::new();
    for volume in &config.volumes {
        if let Some(folder) = folders.remove(backup_file::identity(volume)) {
            catalogs.insert(&*volume.name, catalog_of(&folder)?);
        }
    }
    let mut warnings = Vec::new();
    let mut groups = groups(&config, &catalogs, args.at.as_deref(), &mut warnings);
    if groups.is_empty() {
        return Err(Failure::not_found(format!(
            "{} has no image to restore{}",
            path.display(),
            args.at
                .as_ref()
                .map(|it| format!(" from {it} or earlier"))
                .unwrap_or_default()
        ))
        .advise(format!(
            "'{}' shows what it has",
            advice::command!("backup list {}", path.display())
        )));
    }
    let members = members_of(&groups);
    let is_known = |name: &&String| {
        members
            .iter()
            .any(|it| is_named(std::slice::from_ref(name), it.0, it.1))
    };
    if let Some(name) = args.members.iter().find(|it| !is_known(it)) {
        return Err(Failure::usage(format!(
            "no fence domain of the backup has a member {name}"
        )));
    }
    let first = without_access(&config, &groups, &mut warnings);
    warnings.extend((!folders.is_empty()).then(|| deleted_volumes(path, folders.len())));
    warnings.push(
        "no backup has tokens, command alerts, certificates or the files in /etc/ringfence"
            .to_owned(),
    );
    let create = |dry_run| {
        context.ask(commands::PoolRestore {
            backup: Box::new(first.clone()),
            dry_run,
        })
    };
    let unfinished = unfinished(context, &first, &mut warnings)?;
    let mut of_pool;
    if unfinished.is_empty() {
        if let Some(volume) = context.ask(commands::VolumeList::default())?.first() {
            return Err(Failure::refused(format!(
                "the pool has volume {}: a backup can be restored only to empty devices",
                volume.name
            ))
            .advise("restore into a new pool; for one volume, use 'ringfence snapshot restore'"));
        }
        of_pool = create(true)?.warnings;
    } else {
        of_pool = still_to_do(&config);
        groups
            .iter_mut()
            .for_each(|group| group.volumes.retain(|it| unfinished.contains(&it.0.name)));
        groups.retain(|it| !it.volumes.is_empty());
    }
    let mut fenced = members_of(&groups);
    // A cluster that lacks a disk must not start unasked.
    let is_whole = |name: &String| {
        let whole = |domain: &DomainCreate| {
            domain
                .volumes
                .iter()
                .all(|name| first.volumes.iter().any(|it| it.name == *name))
        };
        config
            .domains
            .iter()
            .any(|it| it.name == *name && whole(it))
    };
    fenced.retain(|(domain, member)| !is_named(&args.members, domain, member) || !is_whole(domain));
    let planned = Vec::from_iter(groups.iter().flat_map(|it| &it.volumes));
    let result = |is_done: bool, of_pool: &[String]| {
        let volumes = planned.iter().map(|(saved, _, goal)| json!({ "volume": saved.name, "snapshot": goal.label.snapshot, "time": goal.label.time }));
        let fenced = fenced
            .iter()
            .map(|(domain, member)| json!({ "domain": domain, "member": member }));
        json!({ "restore": {
            "restored": is_done, "volumes": Vec::from_iter(volumes), "fenced": Vec::from_iter(fenced), "warnings": ([&warnings, of_pool].concat()),
        }})
    };
    let notes = |of_pool: &[String]| {
        let warnings = warnings
            .iter()
            .chain(of_pool)
            .map(|it| format!("\nwarning: {}", plain(it)));
        let fenced = fenced.iter().map(|(domain, member)| {
            format!(
                "\n{member} starts fenced; shut it down, and then run: {}",
                advice::command!("unfence {} {}", domain, member)
            )
        });
        String::from_iter(warnings.chain(fenced))
    };
    let rows = planned.iter().map(|(saved, _, goal)| {
        vec![
            saved.name.clone(),
            HumanSize(saved.size_bytes).to_string(),
            time(goal.label.time),
        ]
    });
    let plan = format!(
        "{}\n{}",
        table(&["VOLUME", "SIZE", "DATA OF"], &[1], rows),
        notes(&of_pool)
    );
    if args.dry_run {
        return context.output.line(&result(false, &of_pool), || plan);
    }
    show_first(context, &plan);
    if !args.yes {
        confirm(&format!("'{WORD}'"), WORD)?;
    }
    if unfinished.is_empty() {
        of_pool = create(false)?.warnings;
    }
    restore_all(context, &config, &groups, &fenced)?;
    context.output.line(&result(true, &of_pool), || {
        format!(
            "{} restored{}\nbefore the timer can use the directory again, run once: {}",
            counted(planned.len(), "volume", "volumes"),
            notes(&of_pool),
            advice::command!("backup create {} --adopt", path.display())
        )
    })
}

/// The warnings that the daemon gave when it created the volumes, as far as guests depend on them.
fn still_to_do(config: &Backup) -> Vec<String> {
    let of_tenants = config.tenants.iter().flat_map(|it| &it.chap_left_out);
    let users = config
        .credentials
        .iter()
        .flat_map(|it| &it.chap_left_out)
        .chain(of_tenants);
    let users = Vec::from_iter(users.map(String::as_str));
    let chap = (!users.is_empty()).then(|| {
        format!(
            "the pool required CHAP, and the backup lacks the secrets of {}; initiators log in without CHAP until you add them with \
             'ringfence chap add'",
            users.join(", ")
        )
    });
    let others = "this continues an earlier restore, whose other warnings still apply; see also 'ringfence health'";
    let addresses = config.addresses.iter().map(|it| it.left_out());
    chap.into_iter()
        .chain(addresses)
        .chain([others.to_owned()])
        .collect()
}

fn deleted_volumes(path: &Path, count: usize) -> String {
    format!(
        "the backups of {} are not restored; '{}' shows them",
        counted(count, "deleted volume", "deleted volumes"),
        advice::command!("backup list {}", path.display())
    )
}

/// One group that fails does not keep the others from their guests.
fn restore_all(
    context: &Context,
    config: &Backup,
    groups: &[Group],
    fenced: &[(&String, &String)],
) -> Result<(), Failure> {
    let mut failed = Vec::new();
    for group in groups {
        match restore_group(context, config, group, fenced) {
            Ok(()) => {}
            Err(failure) if failure.kind == FailureKind::Unreachable => {
                return Err(failure.advise(
                    "the restore is not complete: repeat the command when the daemon runs",
                ));
            }
            Err(failure) => {
                warn(&format!(
                    "{}{}",
                    failure.message,
                    failure
                        .advice
                        .map(|it| format!("; {it}"))
                        .unwrap_or_default()
                ));
                failed.extend(group.volumes.iter().map(|it| it.0.name.as_str()));
            }
        }
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(Failure::failed(format!("these volumes are not completely restored: {}", first_few(failed.into_iter())))
            .advise("remove the cause, and repeat the command; if an image is damaged, choose an earlier backup with --at")),
    }
}

fn restore_group(
    context: &Context,
    config: &Backup,
    group: &Group,
    fenced: &[(&String, &String)],
) -> Result<(), Failure> {
    // Guests may have written since, and members may have been unfenced.
    let is_filled = group.volumes.iter().try_fold(false, |found, (saved, ..)| {
        let labels = context
            .ask(commands::VolumeShow {
                name: saved.name.clone(),
            })?
            .labels;
        Ok::<_, Failure>(found || labels.get(RESTORING).is_some_and(|it| it == FILLED))
    })?;
    if !is_filled {
        // A volume cannot go back to an earlier backup. So none is filled if another one will need --at.
        for (_, catalog, goal) in group.volumes.iter().filter(|_| group.volumes.len() > 1) {
            directory::verify(
                context,
                &chains::chain_of(catalog, goal).unwrap_or_default(),
            )?;
        }
        for (saved, catalog, goal) in &group.volumes {
            restore::fill(context, catalog, saved, goal)
                .map_err(|it| it.about(&format!("volume {}", saved.name)))?;
        }
        for (domain, member) in fenced
            .iter()
            .filter(|it| Some(it.0) == group.domain.map(|it| &it.name))
        {
            // A member's own methods might power its guest off.
            context.ask(commands::Fence {
                domain: (*domain).clone(),
                member: (*member).clone(),
                methods: vec![Method::Reservation],
                wait_ms: FENCE_WAIT_MS,
                asked_by: Vec::new(),
            })?;
        }
    }
    let set = |saved: &VolumeCreate, label: Option<&str>| {
        context.ask(commands::VolumeSet {
            name: saved.name.clone(),
            protected: config.protected.contains(&saved.name).then_some(true),
            labels: [(RESTORING.to_owned(), label.map(str::to_owned))].into(),
            ..Default::default()
        })
    };
    for (saved, ..) in &group.volumes {
        set(saved, Some(FILLED))?;
    }
    for (saved, ..) in &group.volumes {
        settings::grant(context, saved)?;
        set(saved, None)?;
    }
    Ok(())
}
