//! Tests with copies of the credentials that are stale, damaged, or changed by an older version.

use std::collections::BTreeSet;
use std::fs;

use api::alert::{Alert, Destination};
use api::health::Level;
use api::model::TokenRole;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const POOL: Uuid = Uuid::from_u128(1);
const FILES: [&str; 3] = ["tokens.json", "alerts.json", "credentials.json"];

struct Server {
    state: TempDir,
    credentials: Arc<Credentials>,
}

impl Server {
    fn new() -> Self {
        let state = tempfile::tempdir().unwrap();
        let credentials = Credentials::start(state.path()).unwrap();
        Self { state, credentials }
    }

    fn restart(&mut self) {
        self.credentials = Credentials::start(self.state.path()).unwrap();
    }

    fn file(&self, name: &str) -> PathBuf {
        self.state.path().join(name)
    }

    fn add_token(&self, name: &str) -> String {
        let added = self.credentials.add_token(name, TokenRole::Read, None);
        added.unwrap().token.unwrap()
    }

    fn add_alert(&self, name: &str, to: Destination) {
        let mut alert = Alert::new(name.into(), to, Level::Warning, None);
        alert.options.fences = true;
        self.credentials.add_alert(alert).unwrap();
    }

    fn accepts(&self, token: &str) -> bool {
        self.credentials.tokens.find(token).is_some()
    }

    fn alerts(&self) -> Vec<String> {
        let alerts = self.credentials.alerts.list().into_iter();
        alerts.map(|alert| alert.name).collect()
    }

    fn edit(&self, name: &str, change: impl FnOnce(&mut Value)) {
        let mut content = serde_json::from_slice(&fs::read(self.file(name)).unwrap()).unwrap();
        change(&mut content);
        fs::write(self.file(name), content.to_string()).unwrap();
    }
}

fn webhook(path: &str) -> Destination {
    Destination::Webhook(format!("http://127.0.0.1:1/{path}"))
}

/// Runs every sequence of five additions, removals and merges on three copies of the document. After merging all copies, exactly
/// the tokens that were added and never removed must remain.
#[test]
fn in_any_order_of_merges_all_agree_and_nothing_removed_returns() {
    let token = host::token::Stored {
        name: "t".into(),
        role: TokenRole::Read,
        expires: None,
        added: Timestamp::UNIX_EPOCH,
        sha256: String::new(),
    };
    // `history` encodes one sequence of steps. The short test run takes every third sequence: those in which copy 0 acts first.
    // The other sequences differ only by a rotation of the copies.
    let stride = if random::is_long() { 1 } else { 3 };
    for mut history in (0..9_u32.pow(5)).step_by(stride) {
        let mut copies: [Document; 3] = Default::default();
        let (mut added, mut removed) = (BTreeSet::new(), BTreeSet::new());
        for step in 0..5 {
            let (who, action) = ((history % 3) as usize, history / 3 % 3);
            history /= 9;
            let mut change = Document::default();
            match action {
                0 => drop(change.tokens.insert(step.to_string(), token.clone())),
                1 => change
                    .removed
                    .extend(copies[who].tokens.keys().next().cloned()),
                _ => change = copies[(who + 1) % 3].clone(),
            }
            added.extend(change.tokens.keys().cloned());
            removed.extend(change.removed.iter().cloned());
            copies[who].apply(&change);
        }
        for first in 0..3 {
            let mut all = copies[first].clone();
            copies
                .iter()
                .for_each(|copy| all.merge(copy, &BTreeSet::new()));
            assert!(all.tokens.keys().eq(added.difference(&removed)));
        }
    }
}

#[test]
fn any_one_file_may_be_empty_and_nothing_is_lost() {
    for file in FILES {
        let mut server = Server::new();
        let (kept, removed) = (server.add_token("kept"), server.add_token("removed"));
        server.credentials.remove_token("removed").unwrap();
        server.add_alert("hook", webhook("a"));
        server.add_alert("mail", Destination::Command("/bin/true".into()));
        fs::write(server.file(file), "").unwrap();
        for _ in 0..2 {
            server.restart();
            assert!(server.accepts(&kept) && !server.accepts(&removed), "{file}");
            assert_eq!(server.alerts(), ["hook", "mail"], "{file}");
            assert_eq!(server.credentials.facts().damaged[0].file, file);
        }
        fs::remove_file(server.file(&format!("{file}.damaged"))).unwrap();
        assert_eq!(server.credentials.facts().damaged, []);
    }
}

#[test]
fn old_files_bring_back_nothing() {
    let mut server = Server::new();
    server.credentials.serve(Some(POOL), Ok(None)).unwrap();
    let token = server.add_token("t");
    server.add_alert("hook", webhook("a"));
    let old = FILES.map(|file| fs::read(server.file(file)).unwrap());
    server.credentials.remove_token("t").unwrap();
    server.credentials.remove_alert("hook", false).unwrap();
    let newer = server.add_token("newer");
    server.add_alert("newer", webhook("b"));
    let in_pool = server.credentials.publish().encode();
    for count in 1..=FILES.len() {
        for (file, content) in FILES.iter().zip(&old).take(count) {
            fs::write(server.file(file), content).unwrap();
        }
        server.restart();
        if count == FILES.len() {
            server
                .credentials
                .serve(Some(POOL), serde_json::from_slice(&in_pool))
                .unwrap();
        }
        assert!(
            !server.accepts(&token) && server.accepts(&newer) && server.alerts() == ["newer"],
            "{count} files"
        );
    }
}

#[test]
fn what_an_older_version_removes_stays_removed_and_what_it_drops_is_kept() {
    let mut server = Server::new();
    let token = server.add_token("t");
    server.add_alert("gone", webhook("a"));
    server.add_alert("stays", webhook("b"));
    let in_pool = server.credentials.publish().encode();
    server.edit("tokens.json", |file| file["tokens"] = json!([]));
    server.edit("alerts.json", |file| {
        file["alerts"].as_array_mut().unwrap().remove(0);
        let stays = file["alerts"][0].as_object_mut().unwrap();
        stays.retain(|field, _| !["id", "format", "fences"].contains(&field.as_str()));
    });
    server.restart();
    server
        .credentials
        .serve(Some(POOL), serde_json::from_slice(&in_pool))
        .unwrap();
    assert!(!server.accepts(&token));
    assert_eq!(server.alerts(), ["stays"]);
    assert!(server.credentials.alerts.list()[0].options.fences);
}

#[test]
fn a_standby_accepts_no_token_until_it_knows_every_removal() {
    let (serving, standby) = (Server::new(), Server::new());
    let (kept, removed) = (serving.add_token("kept"), serving.add_token("removed"));
    standby.credentials.merge(&serving.credentials.document());
    standby.credentials.stand_by(POOL, 7);
    // `see` shows the standby the active server's digests, but every exchange with the active server fails.
    let see = || {
        let credentials = Some(serving.credentials.digests());
        standby.credentials.see(
            credentials,
            std::sync::Arc::new(|_| Err(api::failure::Failure::refused("no answer"))),
        );
    };
    assert!(!standby.accepts(&kept), "before it has read the devices");
    serving.add_token("new");
    see();
    assert!(standby.accepts(&kept));
    serving.credentials.remove_token("removed").unwrap();
    see();
    assert!(!standby.accepts(&removed));
    standby.credentials.merge(&serving.credentials.document());
    see();
    assert!(standby.accepts(&kept) && !standby.accepts(&removed));
}

#[test]
fn alerts_of_the_same_name_from_two_servers_both_work_and_programs_stay() {
    let (a, mut b) = (Server::new(), Server::new());
    a.add_alert("ops", webhook("a"));
    a.add_alert("mail", Destination::Command("/bin/true".into()));
    b.add_alert("ops", webhook("b"));
    b.credentials.merge(&a.credentials.publish());
    b.restart();
    let names = b.alerts();
    assert!(
        names.len() == 2 && names[0] == "ops" && names[1].starts_with("ops-"),
        "{names:?}"
    );
}

#[test]
fn a_document_of_a_newer_version_lets_nobody_in() {
    let server = Server::new();
    let token = server.add_token("t");
    let newer = br#"{"tenants":{}}"#;
    server
        .credentials
        .serve(Some(POOL), serde_json::from_slice(newer))
        .unwrap_err();
    assert!(!server.accepts(&token));
    let accounts = server.credentials.chap().unwrap();
    assert!(accounts.iscsi.initiators.is_empty() && accounts.hosts.is_empty());
    assert!(server.credentials.facts().unreadable.is_some());
}

/// Fills the list of removed ids, so that the active server clears it and begins a new generation. Returns the pool's document.
fn forget_removals(active: &Server) -> Document {
    let mut in_pool = active.credentials.publish();
    in_pool
        .removed
        .extend((0..document::MAX_REMOVALS).map(|it| it.to_string()));
    in_pool.forget_removals_if_many();
    let (_, now) = active.credentials.merge(&in_pool);
    assert!(now.removed.is_empty());
    in_pool
}

#[test]
fn old_files_bring_back_nothing_whose_removal_is_forgotten() {
    let mut server = Server::new();
    let token = server.add_token("t");
    server.add_alert("hook", webhook("a"));
    let old = FILES.map(|file| fs::read(server.file(file)).unwrap());
    server.credentials.remove_token("t").unwrap();
    server.credentials.remove_alert("hook", false).unwrap();
    let newer = server.add_token("newer");
    let in_pool = forget_removals(&server);
    for count in 1..=FILES.len() {
        for (file, content) in FILES.iter().zip(&old).take(count) {
            fs::write(server.file(file), content).unwrap();
        }
        server.restart();
        server
            .credentials
            .serve(Some(POOL), Ok(Some(in_pool.clone())))
            .unwrap();
        assert!(!server.accepts(&token) && server.accepts(&newer) && server.alerts().is_empty());
    }
}

#[test]
fn a_standby_that_has_missed_a_generation_shares_only_its_own_changes() {
    let (active, standby) = (Server::new(), Server::new());
    let [kept, forgotten, removed] =
        ["kept", "forgotten", "removed"].map(|it| active.add_token(it));
    standby.credentials.merge(&active.credentials.publish());
    standby.credentials.stand_by(POOL, 7);
    let answering = active.credentials.clone();
    let ask: exchange::Ask = Arc::new(move |offer| Ok(answering.merge(&offer.document).1));
    standby
        .credentials
        .see(Some(active.credentials.digests()), ask.clone());
    active.credentials.remove_token("forgotten").unwrap();
    forget_removals(&active);
    standby.credentials.remove_token("removed").unwrap();
    let added = standby.add_token("added");
    standby.credentials.exchange().unwrap();
    assert_eq!(
        active.credentials.document(),
        standby.credentials.document()
    );
    standby
        .credentials
        .see(Some(active.credentials.digests()), ask);
    for server in [active, standby] {
        let accepted = [&kept, &added, &forgotten, &removed].map(|it| server.accepts(it));
        assert_eq!(accepted, [true, true, false, false]);
    }
}

#[test]
fn the_generation_of_one_pool_removes_nothing_from_another() {
    let (server, other) = (Server::new(), Server::new());
    server.credentials.serve(Some(POOL), Ok(None)).unwrap();
    forget_removals(&server);
    let token = other.add_token("t");
    let imported = Ok(Some(other.credentials.publish()));
    server
        .credentials
        .serve(Some(Uuid::from_u128(2)), imported)
        .unwrap();
    assert!(server.accepts(&token));
}
