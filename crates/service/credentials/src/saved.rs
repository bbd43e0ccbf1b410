//! The credentials in a backup of the pool.
//!
//! A backup never contains tokens. A backup cannot know that a token was removed after the backup was made, so a restore would
//! bring that token back.

use api::credentials::Saved;
use api::events::Operator;
use api::failure::Failure;
use api::names::object_name;
use monitoring::alert;

use super::{Credentials, Document};

impl Credentials {
    /// The credentials to put into a backup. Returns `None` if there are none, so that older versions can restore the backup.
    pub fn saved(&self, secrets: bool) -> Option<Saved> {
        let Document { webhooks, chap, .. } = self.document();
        let mut saved = Saved::default();
        if secrets {
            (saved.webhooks, saved.chap) = (webhooks, chap);
        } else {
            saved.chap_left_out = chap.into_values().map(|account| account.user).collect();
            saved.chap_left_out.sort();
        }
        (saved != Saved::default()).then_some(saved)
    }

    /// What restoring `saved` would add, and the warnings for the operator. An entry that is known to be removed stays removed.
    pub fn plan_restore(
        &self,
        saved: &Saved,
        by: &Operator,
    ) -> Result<(Document, Vec<String>), Failure> {
        if saved.has_secrets() && matches!(by, Operator::Token { .. }) {
            return Err(Failure::refused(
                "a backup with webhooks or CHAP accounts can be restored only on the server",
            )
            .advise("run the command there, as root"));
        }
        let state = self.state.lock();
        let known = &state.cache.document;
        let (mut change, mut warnings) = (Document::default(), Vec::new());
        let removed =
            |what: String| format!("{what} was removed after the backup, and is not restored");
        for (id, webhook) in &saved.webhooks {
            let what = format!("alert {}", webhook.name);
            object_name(&webhook.name).map_err(Failure::usage)?;
            alert::check(&webhook.alert(id)).map_err(|failure| failure.about(&what))?;
            if known
                .webhooks
                .values()
                .any(|other| other.name == webhook.name)
            {
                continue;
            }
            match known.removed.contains(id) {
                true => warnings.push(removed(what)),
                false => drop(change.webhooks.insert(id.clone(), webhook.clone())),
            }
        }
        let mut accounts = state.chap_accounts();
        for (id, account) in &saved.chap {
            if known.chap.values().any(|other| other.user == account.user) {
                continue;
            }
            if known.removed.contains(id) {
                warnings.push(removed(format!("CHAP account {}", account.user)));
                continue;
            }
            account.check(&accounts)?;
            accounts.push(account.clone());
            change.chap.insert(id.clone(), account.clone());
        }
        let missing = saved.chap_left_out.iter().map(String::as_str);
        let missing: Vec<&str> = missing
            .filter(|user| accounts.iter().all(|a| a.user != *user))
            .collect();
        if !missing.is_empty() {
            warnings.push(format!(
                "the backup has no secrets for the CHAP accounts {}: add them with 'ringfence chap add'",
                missing.join(", ")
            ));
        }
        if accounts.is_empty() && !(saved.chap.is_empty() && missing.is_empty()) {
            warnings.push(
                "the pool required CHAP; now every initiator can log in without it".to_owned(),
            );
        }
        state.check_room(change.encode().len())?;
        Ok((change, warnings))
    }
}
