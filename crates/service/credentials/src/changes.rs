//! The changes that operators make to credentials. Each change is in force on this server when its function returns. The caller
//! then shares the change with the pool.

use api::alert::{Alert, Format};
use api::credentials::{ChapAccount, ChapUser, Webhook};
use api::failure::Failure;
use api::model::{ChapSource, Token, TokenRole};
use api::names::{object_name, token_name};
use jiff::Timestamp;
use monitoring::alert;

use super::document::{MAX_BYTES, id_of, token_id};
use super::{Credentials, Document, State};

/// An upper bound on the size of one token in the encoded document.
const TOKEN_BYTES: usize = 300;

impl State {
    /// Refuses a change that adds `more_bytes` to the document, if the document would then exceed `MAX_BYTES`. Removals need no
    /// such check: a removal replaces an entry with its id, which is shorter.
    pub(super) fn check_room(&self, more_bytes: usize) -> Result<(), Failure> {
        if self.cache.document.encode().len() + more_bytes > MAX_BYTES {
            return Err(Failure::refused(
                "tokens, webhooks and CHAP accounts would take more than 180 KiB",
            )
            .advise("remove those that are no longer used"));
        }
        Ok(())
    }

    /// The CHAP accounts of `--chap-file`, followed by those of the pool.
    pub(super) fn chap_accounts(&self) -> Vec<ChapAccount> {
        let file = self.chap_file.iter().flat_map(host::chap_file::accounts);
        file.chain(self.cache.document.chap.values().cloned())
            .collect()
    }
}

impl Credentials {
    /// Creates a token. Only the return value contains its secret; the server stores a hash.
    pub fn add_token(
        &self,
        name: &str,
        role: TokenRole,
        expires: Option<jiff::Timestamp>,
    ) -> Result<Token, Failure> {
        let name = token_name(name).map_err(Failure::usage)?;
        let mut state = self.state.lock();
        state.check_room(TOKEN_BYTES)?;
        let added = self.tokens.add(name, role, expires)?;
        let tokens = self.tokens.stored().into_iter();
        let change = Document {
            tokens: tokens.map(|token| (token_id(&token), token)).collect(),
            ..Document::default()
        };
        self.apply(&mut state, &change);
        Ok(added)
    }

    /// Removes all tokens of this name. Returns whether the pool or another server may have one of them.
    pub fn remove_token(&self, name: &str) -> Result<bool, Failure> {
        let mut state = self.state.lock();
        let tokens = state.cache.document.tokens.iter();
        let named = tokens.filter(|(_, token)| token.name == name);
        let ids: Vec<String> = named.map(|(id, _)| id.clone()).collect();
        if ids.is_empty() {
            return Err(Failure::not_found(format!("there is no token {name}"))
                .advise("'ringfence token list' shows them"));
        }
        Ok(self.remove(&mut state, ids))
    }

    /// Adds an alert, and returns it without its secrets.
    pub fn add_alert(&self, mut alert: Alert) -> Result<Alert, Failure> {
        object_name(&alert.name).map_err(Failure::usage)?;
        alert.options.format = alert.options.format.or(alert.to.url().map(Format::guess));
        alert::check(&alert)?;
        let mut state = self.state.lock();
        let find = || {
            self.alerts
                .list()
                .into_iter()
                .find(|other| other.name == alert.name)
        };
        if find().is_some() {
            return Err(
                Failure::exists(format!("alert {} already exists", alert.name))
                    .advise("choose another name, or remove it first"),
            );
        }
        match Webhook::of(&alert, Some(Timestamp::now())) {
            Some(webhook) => {
                let mut change = Document::default();
                change.webhooks.insert(id_of(&webhook), webhook);
                state.check_room(change.encode().len())?;
                self.apply(&mut state, &change);
            }
            None => {
                state.cache.commands.push(alert.clone());
                self.put_in_force(&mut state);
            }
        }
        Ok(find().as_ref().unwrap_or(&alert).shown())
    }

    /// Removes an alert and its queue. An alert that runs a program is removed only if `commands_too` is set. Returns whether the
    /// pool or another server may have the alert.
    pub fn remove_alert(&self, name: &str, commands_too: bool) -> Result<bool, Failure> {
        let mut state = self.state.lock();
        let found = self
            .alerts
            .list()
            .into_iter()
            .find(|alert| alert.name == name);
        match found.ok_or_else(|| alert::unknown(name))?.id {
            Some(id) => Ok(self.remove(&mut state, vec![id])),
            None if commands_too => {
                state.cache.commands.retain(|alert| alert.name != name);
                self.put_in_force(&mut state);
                Ok(false)
            }
            None => Err(Failure::refused(format!(
                "alert {name} runs a program, and can be removed only on the server"
            ))
            .advise("run the command there, as root")),
        }
    }

    /// The CHAP accounts of the pool and of `--chap-file`, sorted by user name.
    pub fn chap_users(&self) -> Vec<ChapUser> {
        let state = self.state.lock();
        let file = state.chap_file.iter().flat_map(host::chap_file::accounts);
        let pool = state.cache.document.chap.values();
        let mut users: Vec<ChapUser> = pool
            .map(|account| account.shown(ChapSource::Pool))
            .collect();
        users.extend(file.map(|account| account.shown(ChapSource::File)));
        users.sort();
        users
    }

    /// Adds all of `accounts` to the pool's CHAP accounts, or none of them if one is refused. With `replace`, a new account
    /// replaces the existing account of the same user.
    pub fn add_chap(&self, accounts: Vec<ChapAccount>, replace: bool) -> Result<(), Failure> {
        let mut state = self.state.lock();
        let is_new = |user: &str| accounts.iter().any(|account| account.user == user);
        let mut change = Document::default();
        for (id, old) in state
            .cache
            .document
            .chap
            .iter()
            .filter(|(_, old)| is_new(&old.user))
        {
            if !replace {
                return Err(
                    Failure::exists(format!("CHAP account {} already exists", old.user))
                        .advise("change it with --replace"),
                );
            }
            change.removed.insert(id.clone());
        }
        let mut others = state.chap_accounts();
        others.retain(|other| !is_new(&other.user));
        for mut account in accounts {
            account.added = Some(Timestamp::now());
            account.check(&others)?;
            others.push(account.clone());
            change.chap.insert(id_of(&account), account);
        }
        state.check_room(change.encode().len())?;
        self.apply(&mut state, &change);
        Ok(())
    }

    /// Removes a CHAP account of the pool. Removing the last account needs `force`, because CHAP is then no longer required.
    /// Returns whether the pool or another server may have the account.
    pub fn remove_chap(&self, user: &str, force: bool) -> Result<bool, Failure> {
        let mut state = self.state.lock();
        let accounts = &state.cache.document.chap;
        let named = accounts.iter().filter(|(_, account)| account.user == user);
        let ids: Vec<String> = named.map(|(id, _)| id.clone()).collect();
        if ids.is_empty() {
            return Err(Failure::not_found(format!("the pool has no CHAP account {user}")).advise(
                "'ringfence chap list' shows them; remove an account of --chap-file from that file",
            ));
        }
        if ids.len() == accounts.len() && state.chap_file.is_none() && !force {
            return Err(Failure::refused(format!(
                "{user} is the last CHAP account: without it, every initiator can log in without CHAP"
            ))
            .advise("add another account first, or turn CHAP off with --force"));
        }
        Ok(self.remove(&mut state, ids))
    }

    fn remove(&self, state: &mut State, ids: Vec<String>) -> bool {
        let is_published = ids.iter().any(|id| state.cache.published.contains(id));
        let change = Document {
            removed: ids.into_iter().collect(),
            ..Document::default()
        };
        self.apply(state, &change);
        is_published
    }
}
