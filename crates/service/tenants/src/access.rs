//! The tokens and CHAP accounts of a tenant. They are in a document of its own, which is deleted together with the tenant.

use std::sync::Arc;

use api::commands::{ChapAdd, TokenAdd};
use api::credentials::{ChapAccount, ChapUser};
use api::events::{Operator, ServiceEvent};
use api::failure::{Code, Failure};
use api::model::{ChapSource, Token};
use api::names::{tenant, token_name};
use host::token;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use volume_manager::config::{DocumentKind, DocumentRecord};

use crate::Tenants;

/// The kind of these documents.
pub(crate) const KIND: DocumentKind<Access> = DocumentKind::new("tenant-access");

const TOKENS_MAX: usize = 64;
const ACCOUNTS_MAX: usize = 256;

/// The tokens and CHAP accounts of one tenant. An unknown field is a parse error, because a newer version may have added the
/// field to restrict access, and ignoring it would allow too much.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Access {
    /// The tokens, each named `TENANT/NAME`.
    pub(crate) tokens: Vec<token::Stored>,
    pub(crate) chap: Vec<ChapAccount>,
}

impl Access {
    pub(crate) fn decode(tenant: &str, document: &DocumentRecord) -> Result<Self, Failure> {
        // Drop the parse error, because it may quote a secret.
        KIND.decode(document).map_err(|_| {
            Failure::failed(format!(
                "the tokens and CHAP accounts of tenant {tenant} cannot be read"
            ))
            .advise("use the version of ringfence that wrote them")
        })
    }

    pub(crate) fn add_accounts(
        &mut self,
        accounts: Vec<ChapAccount>,
        replace: bool,
    ) -> Result<(), Failure> {
        for mut account in accounts {
            if account.user.contains('/') || account.secrets.len() > 4 {
                return Err(Failure::usage(
                    "a tenant's CHAP account has no '/' in its user name, and at most four secrets",
                ));
            }
            if !replace && self.chap.iter().any(|old| old.user == account.user) {
                return Err(Failure::exists(format!(
                    "CHAP account {} already exists",
                    account.user
                ))
                .advise("change it with --replace"));
            }
            self.chap.retain(|old| old.user != account.user);
            check_room(self.chap.len(), ACCOUNTS_MAX, "CHAP accounts")?;
            account.check(&self.chap)?;
            account.added = Some(Timestamp::now());
            self.chap.push(account);
        }
        self.chap.sort();
        Ok(())
    }
}

fn check_room(count: usize, most: usize, what: &str) -> Result<(), Failure> {
    match count < most {
        true => Ok(()),
        false => Err(
            Failure::refused(format!("a tenant has at most {most} {what}"))
                .with_code(Code::OverQuota),
        ),
    }
}

/// Removes the entries that `is_meant` selects. Fails if there is none.
fn remove<T>(
    entries: &mut Vec<T>,
    what: &str,
    is_meant: impl Fn(&T) -> bool,
) -> Result<(), Failure> {
    match entries.extract_if(.., |entry| is_meant(entry)).count() {
        0 => Err(Failure::not_found(format!("there is no {what}"))),
        _ => Ok(()),
    }
}

impl Tenants {
    pub(crate) fn edit_access<T>(
        &self,
        name: &str,
        edit: impl FnOnce(&mut Access) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.change(|| {
            // Read the tenants from the pool again before editing. An earlier removal of a token or account may have been
            // reported as failed and still have taken effect. Editing the cached copy would bring that entry back.
            self.put_in_force(self.read()?);
            let mut access = Arc::unwrap_or_clone(self.get(name)?.access);
            let result = edit(&mut access)?;
            let document = tenant::join(Some(name), "access");
            self.on_pool(async move |pool| pool.documents_of(KIND).store(&document, &access).await)
                .map(|()| result)
        })
    }

    pub(crate) fn tokens(&self, name: &str) -> Result<Vec<Token>, Failure> {
        Ok(self
            .get(name)?
            .access
            .tokens
            .iter()
            .map(|token| token.show(None))
            .collect())
    }

    pub(crate) fn add_token(
        &self,
        name: &str,
        add: &TokenAdd,
        by: &Operator,
    ) -> Result<Token, Failure> {
        let token = tenant::join(Some(name), &token_name(&add.name).map_err(Failure::usage)?);
        let end = |seconds| Timestamp::now().checked_add(std::time::Duration::from_secs(seconds));
        let expires = add
            .lifetime_s
            .map(end)
            .transpose()
            .map_err(|_| Failure::usage("a token cannot last that long"))?;
        let added = self.edit_access(name, |access| {
            if access.tokens.iter().any(|old| old.name == token) {
                return Err(Failure::exists(format!("token {token} already exists"))
                    .advise("choose another name, or remove it first"));
            }
            check_room(access.tokens.len(), TOKENS_MAX, "tokens")?;
            let (stored, shown) = token::Stored::create(token.clone(), add.role, expires)?;
            access.tokens.push(stored);
            access.tokens.sort();
            Ok(shown)
        })?;
        self.record(ServiceEvent::TokenAdded {
            token,
            role: add.role,
            by: by.clone(),
        });
        Ok(added)
    }

    pub(crate) fn remove_token(
        &self,
        name: &str,
        token: &str,
        by: &Operator,
    ) -> Result<(), Failure> {
        let token = tenant::join(Some(name), token);
        self.edit_access(name, |access| {
            remove(&mut access.tokens, &format!("token {token}"), |old| {
                old.name == token
            })
        })?;
        self.record(ServiceEvent::TokenRemoved {
            token,
            by: by.clone(),
        });
        Ok(())
    }

    pub(crate) fn accounts(&self, name: &str) -> Result<Vec<ChapUser>, Failure> {
        Ok(self
            .get(name)?
            .access
            .chap
            .iter()
            .map(|account| account.shown(ChapSource::Pool))
            .collect())
    }

    pub(crate) fn add_accounts(
        &self,
        name: &str,
        add: ChapAdd,
        by: &Operator,
    ) -> Result<Vec<ChapUser>, Failure> {
        let users: Vec<String> = add
            .accounts
            .iter()
            .map(|account| account.user.clone())
            .collect();
        self.edit_access(name, |access| {
            access.add_accounts(add.accounts, add.replace)
        })?;
        for user in users {
            self.record(ServiceEvent::ChapAdded {
                tenant: Some(name.to_owned()),
                user,
                by: by.clone(),
            });
        }
        self.accounts(name)
    }

    /// Removes a CHAP account of the tenant `name`. Without any account, the tenant's initiators can log in only from the
    /// networks in its setting `from`.
    pub(crate) fn remove_account(
        &self,
        name: &str,
        user: String,
        by: &Operator,
    ) -> Result<(), Failure> {
        self.edit_access(name, |access| {
            remove(&mut access.chap, &format!("CHAP account {user}"), |old| {
                old.user == user
            })
        })?;
        self.record(ServiceEvent::ChapRemoved {
            tenant: Some(name.to_owned()),
            user,
            by: by.clone(),
        });
        Ok(())
    }
}
