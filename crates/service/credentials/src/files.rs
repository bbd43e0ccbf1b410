//! The files of the state directory that hold credentials, and what happens when one is damaged.
//!
//! There are three files. `tokens.json` and `alerts.json` have the form that older versions read and change. `credentials.json`
//! is this server's copy of the pool's document, plus the alerts that run a program. It is written only after the other two
//! files, so those are never older. An entry that is only in `credentials.json` was therefore removed, and an entry that is only
//! in one of the other files was added. The exception is tokens that older versions cannot read: they are stored only in
//! `credentials.json`.

use std::collections::BTreeSet;
use std::path::Path;

use api::alert::Alert;
use api::credentials::Webhook;
use host::state_file::{StateFile, Unusable};
use host::token::{self, Stored, Tokens};
use jiff::Timestamp;
use monitoring::alert;
use monitoring::alert::Alerts;
use monitoring::health::Damaged;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::document::{Document, id_of, token_id};

/// The file with this server's copy of the pool's document.
pub const FILE: StateFile<Cache> = StateFile::new("credentials.json").queued();

/// The content of `credentials.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cache {
    /// The pool that the CHAP accounts belong to.
    pub pool: Option<Uuid>,
    /// This server's copy of the pool's tokens, webhooks and CHAP accounts.
    pub document: Document,
    /// The ids of entries that the pool or another server may have.
    pub published: BTreeSet<String>,
    /// The settings of this server's command alerts: the alerts that run a program.
    pub commands: Vec<Alert>,
}

/// The combined content of `credentials.json`, `tokens.json` and `alerts.json`.
pub struct Loaded {
    /// The credentials.
    pub cache: Cache,
    /// The alerts, each with its queue of undelivered messages.
    pub alerts: Vec<Alert>,
    /// The unusable files that were renamed to `NAME.damaged`, by this start or an earlier one.
    pub damaged: Vec<Damaged>,
    /// Whether the files must be written again, because they may not agree with `cache`.
    pub must_write: bool,
}

/// Reads `credentials.json`, `tokens.json` and `alerts.json`. An unusable file is renamed to `NAME.damaged`, and its content is
/// recovered from the other files.
pub fn load(state: &Path) -> Loaded {
    let mut damaged = Vec::new();
    let mut cache = usable(state, FILE.name, FILE.read(state), &mut damaged).unwrap_or_default();
    let tokens = usable(state, token::FILE, Tokens::read(state), &mut damaged);
    let alerts = usable(state, alert::FILE, Alerts::read(state), &mut damaged);
    if let Some(tokens) = &tokens {
        follow_tokens(&mut cache.document, tokens);
    }
    if let Some(alerts) = &alerts {
        follow_webhooks(&mut cache.document, alerts);
        let commands = alerts.iter().filter(|alert| alert.to.url().is_none());
        cache.commands = commands.map(Alert::settings).collect();
    }
    // An outdated `alerts.json` may list a webhook that was removed. Drop that webhook, so that its queue is not delivered.
    let mut alerts = alerts.unwrap_or_default();
    let webhooks = &cache.document.webhooks;
    alerts.retain(|alert| {
        alert.to.url().is_none() || webhooks.iter().any(|(id, w)| is_same(id, w, alert))
    });
    Loaded {
        must_write: cache != Cache::default(),
        cache,
        alerts,
        damaged,
    }
}

fn usable<T>(
    state: &Path,
    file: &'static str,
    read: Result<Option<T>, Unusable>,
    damaged: &mut Vec<Damaged>,
) -> Option<T> {
    let (path, aside) = (state.join(file), state.join(format!("{file}.damaged")));
    let since = Timestamp::now();
    let (content, kept_at, why) = match read {
        Ok(content) if !aside.exists() => return content,
        Ok(content) => (
            content,
            aside,
            "it was damaged at an earlier start".to_owned(),
        ),
        Err(why) => {
            let why = why.to_string();
            tracing::error!(path = %path.display(), why, "the file cannot be used, and was set aside");
            let older = state.join(format!("{file}.damaged.{}", since.as_nanosecond()));
            let has_room = !aside.exists() || std::fs::rename(&aside, older).is_ok();
            let is_moved = has_room && std::fs::rename(&path, &aside).is_ok();
            (None, if is_moved { aside } else { path }, why)
        }
    };
    damaged.push(Damaged {
        file,
        kept_at,
        why,
        since,
    });
    content
}

fn follow_tokens(document: &mut Document, file: &[Stored]) {
    let tokens = file.iter().map(|token| (token_id(token), token.clone()));
    let mut change = Document {
        tokens: tokens.collect(),
        ..Document::default()
    };
    // A file that lists a removed token is outdated. Tokens that are missing from such a file do not count as removed.
    if !change.ids().any(|id| document.may_have_removed(id)) {
        let gone = document.tokens.iter().filter(|(id, token)| {
            token.is_for_older_versions() && !change.tokens.contains_key(*id)
        });
        change.removed = gone.map(|(id, _)| id.clone()).collect();
    }
    change.retain(|id| !document.may_have_removed(id));
    document.apply(&change);
}

/// Whether `alert`, which was read from `alerts.json`, is the webhook with the id `id`. An older version drops the id and the
/// options when it writes that file, so an alert without an id is compared by its other fields.
fn is_same(id: &str, webhook: &Webhook, alert: &Alert) -> bool {
    match &alert.id {
        Some(known) => known == id,
        None => {
            alert.to.url() == Some(&webhook.url)
                && (alert.from, alert.heartbeat_seconds)
                    == (webhook.from, webhook.heartbeat_seconds)
                && (alert.name == webhook.name || alert.name == webhook.second_name(id))
        }
    }
}

fn follow_webhooks(document: &mut Document, file: &[Alert]) {
    let mut change = Document::default();
    for alert in file {
        let is_known = document
            .webhooks
            .iter()
            .any(|(id, w)| is_same(id, w, alert));
        if let Some(webhook) = Webhook::of(alert, None).filter(|_| !is_known) {
            let id = alert.id.clone().unwrap_or_else(|| id_of(&webhook));
            change.webhooks.insert(id, webhook);
        }
    }
    let mut ids = file.iter().filter_map(|alert| alert.id.as_ref());
    if !ids.any(|id| document.may_have_removed(id)) {
        let webhooks = document.webhooks.iter();
        let gone = webhooks.filter(|(id, w)| !file.iter().any(|alert| is_same(id, w, alert)));
        change.removed = gone.map(|(id, _)| id.clone()).collect();
    }
    change.retain(|id| !document.may_have_removed(id));
    document.apply(&change);
}
