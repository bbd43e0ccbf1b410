//! `backup list`.

use std::path::Path;

use api::commands;
use api::failure::Failure;
use api::time::seconds_text;
use serde_json::json;

use super::chains::chain_of;
use super::directory::{self, CONFIGURATION};
use crate::Context;
use crate::backup_file;
use crate::output::table;
use crate::snapshot::backup::catalog_of;
use crate::snapshot::text::time;

pub(super) fn of_pool(context: &Context) -> Result<(), Failure> {
    let all = context.ask(commands::PoolShow {})?.backups;
    context.output.show(&all, |all| {
        if all.is_empty() {
            return "the pool has no backups; make one with: ringfence backup create DIRECTORY"
                .to_owned();
        }
        let rows = all.iter().map(|it| {
            vec![
                it.directory.clone(),
                it.volumes.clone(),
                it.last_good.map_or_else(|| "none".to_owned(), time),
                it.warn_after_s
                    .map_or_else(|| "never".to_owned(), |it| seconds_text(it.into())),
                it.failure.clone().unwrap_or_else(|| "-".to_owned()),
            ]
        });
        table(
            &["DIRECTORY", "VOLUMES", "LAST GOOD", "WARN AFTER", "FAILURE"],
            &[],
            rows,
        )
    })
}

pub(super) fn of_directory(context: &Context, path: &Path) -> Result<(), Failure> {
    directory::check_has_backups(path)?;
    let config = backup_file::read(&path.join(CONFIGURATION))?;
    let mut volumes = Vec::from_iter(directory::volumes_in(path)?);
    volumes.sort_by(|a, b| a.1.cmp(&b.1));
    let (mut listed, mut rows) = (Vec::new(), Vec::new());
    for (identity, folder) in volumes {
        let catalog = catalog_of(&folder)?;
        let good = Vec::from_iter(
            catalog
                .entries
                .iter()
                .filter(|it| chain_of(&catalog, it).is_some())
                .map(|it| &it.label),
        );
        let name = folder
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .replace('+', "/");
        let is_deleted = config
            .volumes
            .iter()
            .all(|it| backup_file::identity(it) != identity);
        let snapshots = Vec::from_iter(good.iter().map(|it| json!({ "name": it.snapshot, "time": it.time, "complete": it.base_uuid.is_none() })));
        listed.push(json!({ "volume": name, "deleted": is_deleted, "directory": folder.to_string_lossy(), "snapshots": snapshots }));
        let shown = |label: Option<&&images::sent::Label>| {
            label.map_or_else(|| "-".to_owned(), |it| it.snapshot.clone())
        };
        let note = if is_deleted { " (deleted)" } else { "" };
        rows.push(vec![
            format!("{name}{note}"),
            match catalog.entries.len() + catalog.unreadable.len() - good.len() {
                0 => good.len().to_string(),
                broken => format!("{}, and {broken} that cannot be restored", good.len()),
            },
            shown(good.first()),
            shown(good.last()),
        ]);
    }
    context.output.show(&listed, |_| {
        table(&["VOLUME", "BACKUPS", "OLDEST", "NEWEST"], &[], rows)
    })
}
