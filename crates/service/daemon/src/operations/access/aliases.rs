//! The aliases of initiators, which are names that an operator gives them. All aliases are stored in one document of the pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::events::{Event, Operator, ServiceEvent};
use api::failure::Failure;
use api::model::Alias;
use api::names::{initiator_name, object_name};
use volume_manager::config::DocumentKind;

use super::AccessOps;
use crate::explain::explain;
use crate::operations::{Operations, lock};

/// The kind and name of the document. An older daemon that does not know this kind leaves the document unchanged.
const KIND: DocumentKind<Aliases> = DocumentKind::new("aliases").removed_when(Aliases::is_empty);
const NAME: &str = "aliases";

/// Held while the document is read, changed and written.
static EDITING: Mutex<()> = Mutex::new(());

/// The aliases by initiator.
type Aliases = BTreeMap<String, String>;

api::handles! { Operations (self, operator, sink):
    AliasList {} => self.access.alias_list(),
    AliasSet { initiator, alias } => self.access.alias_set(&initiator, alias, operator),
}

/// Checks the aliases of a request or a backup, and brings their initiators into normal form.
pub(in crate::operations) fn check(aliases: &[Alias]) -> Result<Aliases, Failure> {
    let one = |it: &Alias| {
        let wrong = |why: String| {
            Failure::usage(format!(
                "the alias {:?} of {:?}: {why}",
                it.alias, it.initiator
            ))
        };
        Ok((
            initiator_name(&it.initiator).map_err(wrong)?,
            object_name(&it.alias).map_err(wrong)?,
        ))
    };
    aliases.iter().map(one).collect()
}

impl AccessOps {
    fn stored_aliases(&self) -> Result<Aliases, Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads
            .on_control(move || async move { pool.documents_of(KIND).load(NAME).await })?
            .map(Option::unwrap_or_default)
            .map_err(|error| Failure::failed(format!("the pool's aliases cannot be read: {error}")))
    }

    fn edit_aliases(
        &self,
        edit: impl FnOnce(&mut Aliases) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (_pool, _editing) = (self.locks.shared()?, lock(&EDITING));
        let mut aliases = self.stored_aliases()?;
        edit(&mut aliases)?;
        let pool = Arc::clone(&self.pool);
        self.threads
            .on_control(move || async move { pool.documents_of(KIND).store(NAME, &aliases).await })?
            .map_err(|error| explain(&error))
    }

    pub(in crate::operations) fn alias_list(&self) -> Result<Vec<Alias>, Failure> {
        let aliases = self.stored_aliases()?.into_iter();
        Ok(aliases
            .map(|(initiator, alias)| Alias { initiator, alias })
            .collect())
    }

    fn alias_set(
        &self,
        initiator: &str,
        alias: Option<String>,
        operator: &Operator,
    ) -> Result<Vec<Alias>, Failure> {
        let initiator = initiator_name(initiator).map_err(Failure::usage)?;
        let alias = alias
            .as_deref()
            .map(object_name)
            .transpose()
            .map_err(Failure::usage)?;
        self.edit_aliases(|aliases| {
            match &alias {
                Some(alias) => drop(aliases.insert(initiator.clone(), alias.clone())),
                None if aliases.remove(&initiator).is_some() => {}
                None => {
                    return Err(Failure::not_found(format!("{initiator} has no alias"))
                        .advise("'ringfence alias' lists them"));
                }
            }
            Ok(())
        })?;
        let by = operator.clone();
        self.audit
            .log()
            .record(Event::Service(ServiceEvent::AliasSet {
                initiator,
                alias,
                by,
            }));
        self.alias_list()
    }

    /// Stores all aliases of a backup in one commit.
    pub(in crate::operations) fn restore_aliases(&self, saved: &[Alias]) -> Result<(), Failure> {
        let new = check(saved)?;
        if new.is_empty() {
            return Ok(());
        }
        self.edit_aliases(|aliases| {
            aliases.extend(new);
            Ok(())
        })
    }
}
