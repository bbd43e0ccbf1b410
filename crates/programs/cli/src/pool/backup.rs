//! `ringfence pool backup` and `ringfence pool restore`.

mod replace;

use std::path::{Path, PathBuf};

use api::commands;
use api::failure::Failure;
use api::line::LINE_MAX_BYTES;
use api::model::Restore;
use api::protocol::{Backup, DomainCreate, LayoutName, OPTIONS_LEFT_OUT, VolumeCreate};
use api::size::HumanSize;
use clap::Args;
use host::saved_text;
use serde_json::json;

use super::super::Context;
use super::super::confirm::{confirm, show_first};
use super::super::output::{fields, names, table};

/// What has to be typed.
const WORD: &str = "restore";

/// `pool backup`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence pool backup /srv/backup/pool.json
  ringfence pool backup -                         write to standard output

The backup contains the volumes (LUN, identifiers, size and layout), the grants, the fence domains, the target's name, \
refused certificates and the pool's addresses. It contains no data and no keys. It never contains tokens, certificates, \
command alerts or the CHAP file.

The file changes only when the configuration does, so you can compare backups and keep them in git.")]
pub struct BackupArgs {
    /// The file to write. If it holds an older backup of this pool, it is replaced
    pub file: PathBuf,
    /// Include webhooks, CHAP accounts, and the options of fence agents, which may contain passwords
    #[arg(long)]
    pub secrets: bool,
    /// Replace the file even if it is another pool's backup, is damaged, or has volumes while this pool has none
    #[arg(long)]
    pub force: bool,
}

/// `pool restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence device add disk1 /dev/disk/by-id/nvme-NEW      use the device names in the backup
  ringfence pool restore /srv/backup/pool.json --dry-run
  ringfence pool restore /srv/backup/pool.json
  ssh archive cat pool.json | ringfence pool restore - --yes

This creates the backup's volumes and fence domains on empty devices. Initiators see the same disks as before, but the \
disks are empty. Shut the guests down first, and restore their data from your data backup. Pool addresses are not \
restored; the output lists the commands that add them.")]
pub struct RestoreArgs {
    /// A file written by 'ringfence pool backup' (at most 64 MiB), or - for standard input
    pub file: PathBuf,
    /// Show what would be created and whether that is possible, without changing anything
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

pub(crate) fn text_of(backup: &Backup) -> Result<String, Failure> {
    serde_json::to_string_pretty(backup)
        .map_err(|error| Failure::failed(format!("the backup cannot be written: {error}")))
}

/// Writes the backup of `pool` to a file. Without `force`, it replaces only an older backup of that pool.
pub(crate) fn write(
    backup: &Backup,
    pool: Option<&str>,
    file: &Path,
    force: bool,
) -> Result<(), Failure> {
    let text = &(text_of(backup)? + "\n");
    replace::New { backup, text, pool }.write(file, force)
}

/// Carries `pool backup` out.
pub(super) fn backup(context: &Context, args: &BackupArgs) -> Result<(), Failure> {
    let secrets = args.secrets;
    let backup = context.ask(commands::PoolBackup { secrets })?;
    if args.file == Path::new("-") {
        let text = text_of(&backup)?;
        return context.output.show(&backup, |_| text);
    }
    let pool = context.ask(commands::PoolShow {})?;
    write(&backup, pool.uuid.as_deref(), &args.file, args.force)?;
    let file = args.file.display().to_string();
    context.output.show(&json!({ "written": file }), |_| {
        let mut told = format!("{} written to {file}", counted(&backup.volumes, &backup.domains));
        if has_gaps(&backup) {
            told += "\nthe options of fence agents were left out, because they may contain passwords; use --secrets to include them";
        }
        for device in &backup.devices {
            if let Some(needs_bytes) = device.needs_bytes {
                told += &format!(
                    "\ndevice {} has grown and is full: a restore requires a device of {needs_bytes} bytes in its place",
                    device.name
                );
            }
        }
        told
    })
}

/// Carries `pool restore` out.
pub(super) fn restore(context: &Context, args: &RestoreArgs) -> Result<(), Failure> {
    let backup = read(&args.file)?;
    let ask = |dry_run| {
        let backup = Box::new(backup.clone());
        context.ask(commands::PoolRestore { backup, dry_run })
    };
    let planned = ask(true)?;
    if args.dry_run {
        return context
            .output
            .show(&planned, |planned| describe(&backup, planned));
    }
    show_first(context, &describe(&backup, &planned));
    if !args.yes {
        confirm(&format!("'{WORD}'"), WORD)?;
    }
    let restored = ask(false)?;
    context.output.show(&restored, |restored| {
        let mut told = format!("{} restored", counted(&backup.volumes, &backup.domains));
        for warning in &restored.warnings {
            told += &format!("\nwarning: {warning}");
        }
        told
    })
}

/// Reads a backup that must fit into one request.
pub(crate) fn read(path: &Path) -> Result<Backup, Failure> {
    let backup = crate::backup_file::read(path)?;
    // The request is one line, with a few bytes around the backup.
    let length = serde_json::to_vec(&backup).map_or(0, |bytes| bytes.len() as u64);
    if length + 1024 > LINE_MAX_BYTES {
        return Err(Failure::usage(format!(
            "{}: the backup is {} without indentation, and the limit is {}",
            saved_text::shown(path),
            HumanSize(length),
            HumanSize(LINE_MAX_BYTES)
        ))
        .advise("remove grants from the file, and add them again after the restore"));
    }
    Ok(backup)
}

fn has_gaps(backup: &Backup) -> bool {
    let members = backup
        .domains
        .iter()
        .flat_map(|domain| domain.members.values());
    let mut methods = members.flat_map(|member| &member.methods);
    methods.any(|method| method.ends_with(OPTIONS_LEFT_OUT))
}

fn counted(volumes: &[VolumeCreate], domains: &[DomainCreate]) -> String {
    let count = |count: usize, what: &str| match count {
        1 => format!("1 {what}"),
        many => format!("{many} {what}s"),
    };
    let volumes = count(volumes.len(), "volume");
    match domains.len() {
        0 => volumes,
        some => format!("{volumes} and {}", count(some, "fence domain")),
    }
}

/// What a restore makes.
fn describe(backup: &Backup, restore: &Restore) -> String {
    let rows = backup.volumes.iter().map(|volume| {
        let columns = volume.shape.columns.unwrap_or(1);
        vec![
            volume.name.clone(),
            volume
                .lun
                .map_or_else(|| "-".to_owned(), |lun| lun.to_string()),
            match volume.thin {
                Some(true) => format!("{} thin", HumanSize(volume.size_bytes)),
                _ => HumanSize(volume.size_bytes).to_string(),
            },
            match volume.shape.layout {
                Some(LayoutName::Striped) => format!("striped over {columns}"),
                _ => "linear".to_owned(),
            },
            volume.shape.mirrors.unwrap_or(1).to_string(),
            names(&volume.on),
            (volume.grants.len() + volume.prefix_grants.len()).to_string(),
        ]
    });
    let header = ["VOLUME", "LUN", "SIZE", "LAYOUT", "COPIES", "ON", "GRANTS"];
    let mut parts = vec![
        fields(&[("Target", backup.target_name.clone())]),
        table(&header, &[1, 2, 4, 6], rows),
    ];
    if !backup.domains.is_empty() {
        let rows = backup.domains.iter().map(|domain| {
            let members: Vec<String> = domain.members.keys().cloned().collect();
            vec![domain.name.clone(), names(&domain.volumes), names(&members)]
        });
        parts.push(table(&["FENCE DOMAIN", "VOLUMES", "MEMBERS"], &[], rows));
    }
    let refused = Vec::from_iter(backup.refused_certificates.iter().cloned());
    if !refused.is_empty() {
        parts.push(fields(&[("Refused certificates", names(&refused))]));
    }
    if backup.version == 1 {
        parts.push(
            "The backup lists no refused certificates and no pool addresses, so none are restored. Older versions of ringfence\n\
             did not record them: if the pool had any, repeat 'ringfence certificate refuse' and 'ringfence pool address add'."
                .to_owned(),
        );
    }
    let warnings = restore.warnings.iter();
    parts.extend(warnings.map(|warning| format!("WARNING: {warning}")));
    parts.push(
        "The volumes are created empty, but initiators see them as the same disks as before. Guests that used these disks\n\
         must stay off until you have restored their data from your data backup, for example with\n\
         'ringfence snapshot restore VOLUME DIRECTORY'."
            .to_owned(),
    );
    parts.join("\n\n")
}
