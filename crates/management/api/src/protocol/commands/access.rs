//! Commands on grants, keys and sessions.

use crate::model::{self, AccessRight, LostUntil};
use crate::protocol::arguments::WhichKeys;
use crate::protocol::command::commands;

/// Whether a grant is for more than one initiator.
fn is_group(grantee: &str) -> bool {
    let grantee = crate::names::Grantee::parse(grantee);
    grantee.is_pattern() || grantee.domain().is_some() || grantee == crate::names::Grantee::Everyone
}

commands! { $
    /// Sets the access of an initiator. The reply comes when I/O that is no longer allowed has drained.
    Grant {
        /// The volume.
        volume: String,
        /// An iSCSI name, a host NQN, `domain:NAME`, `PREFIX*`, or `*` for everyone else. The first of these that matches an
        /// initiator applies.
        initiator: String,
        /// The access right.
        access: AccessRight,
        /// Refuse while any other initiator has access to the volume, or could still write to it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        only: bool,
    } -> model::Grant,
    route: PUT "/volumes/{volume}/grants/{initiator}", role: Volumes, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            self.access != AccessRight::ReadWrite && is_group(&self.initiator)
        }
    };

    /// Removes a grant, so that the more general ones apply. The reply comes when I/O that is no longer allowed has drained.
    GrantRemove {
        /// The volume.
        volume: String,
        /// The initiator, domain or prefix whose grant is removed.
        initiator: String,
    } -> model::Grants,
    route: DELETE "/volumes/{volume}/grants/{initiator}", role: Volumes, runs_on: Serving, rules: {
        fn has_warnings(&self) -> bool {
            is_group(&self.initiator)
        }
    };

    /// Lists the grants of a volume.
    Grants {
        /// The volume.
        volume: String,
    } -> model::Grants,
    route: GET "/volumes/{volume}/grants", role: Read, runs_on: Serving;

    /// Lists the grants of all volumes.
    #[derive(Default)]
    GrantsOfAll {
        /// Return only what comes after this name of a volume. With this or `limit`, the list is sorted by it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<String>,
        /// Return at most this many.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        limit: Option<usize>,
    } -> Vec<model::Grants>,
    route: GET "/grants", role: Read, runs_on: Serving;

    /// Lists what an initiator, the members of a fence domain or everyone may use.
    GrantsTo {
        /// As for `grant`.
        initiator: String,
    } -> Vec<model::GrantInForce>,
    route: GET "/grants/{initiator}", role: Read, runs_on: Serving;

    /// Lists the aliases of initiators.
    AliasList {} -> Vec<model::Alias>,
    route: GET "/aliases", role: Read, runs_on: Serving;

    /// Gives an initiator an alias, or removes its alias. The reply has all aliases.
    AliasSet {
        /// An iSCSI name or a host NQN.
        initiator: String,
        /// The alias. Null removes it.
        #[serde(default)]
        alias: Option<String>,
    } -> Vec<model::Alias>,
    route: PUT "/aliases/{initiator}", role: Operate, runs_on: Serving;

    /// Shows the registrations and the reservation, as read from the copies.
    Keys {
        /// The volume.
        volume: String,
    } -> model::Keys,
    route: GET "/volumes/{volume}/keys", role: Read, runs_on: Serving;

    /// Shows what recovering the keys from one device would do.
    KeysRecoverShow {
        /// The volume.
        volume: String,
        /// The device whose copy would be used.
        from: String,
    } -> model::KeysRecovery,
    route: GET "/volumes/{volume}/keys/recovery", role: Read, runs_on: Serving;

    /// Recovers the keys from one device.
    KeysRecover {
        /// The volume.
        volume: String,
        /// The device whose copy is used.
        from: String,
        /// The `proof` value from the preview of the recovery.
        proof: u64,
        /// Afterwards, stop reporting the loss to initiators, as `keys-clear-lost` does.
        #[serde(default)]
        clear: bool,
        /// What ends the reporting of the loss, if `clear` is not set.
        #[serde(default)]
        until: LostUntil,
    } -> model::Keys,
    route: POST "/volumes/{volume}/keys/recover", role: Operate, runs_on: Serving;

    /// Stops reporting lost keys to initiators that cannot clear that condition. All registrations and the reservation are
    /// removed.
    KeysClearLost {
        /// The volume.
        volume: String,
    } -> model::Keys,
    route: POST "/volumes/{volume}/keys/clear-lost", role: Operate, runs_on: Serving;

    /// Removes registrations, and their reservation, from a served volume. The reply comes when the I/O of their owners has
    /// ended.
    KeysRemove {
        /// The volume.
        volume: String,
        /// The registrations to remove.
        which: WhichKeys,
        /// The expected generation of the keys. If the current generation differs, nothing is removed.
        generation: u32,
    } -> model::Keys,
    route: POST "/volumes/{volume}/keys/remove", role: Operate, runs_on: Serving;

    /// Lists the iSCSI sessions and NVMe controllers.
    SessionList {} -> Vec<model::Session>,
    route: GET "/sessions", role: Read, runs_on: Serving;

    /// Ends a session. The reply comes when its connection is closed.
    SessionDrop {
        /// The ID of the session, as listed.
        id: u64,
    } -> (),
    route: DELETE "/sessions/{id}", role: Operate, runs_on: Serving;
}
