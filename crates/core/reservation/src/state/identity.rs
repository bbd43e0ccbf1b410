//! Who is one registrant: a nexus, or an initiator with all of its nexuses.

use std::borrow::Cow;
use std::sync::Arc;

use super::{InitiatorPort, Nexus, State};

/// What counts as one iSCSI registrant of a logical unit. An NVMe host is always one registrant with all of its queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Identity {
    /// Each nexus, as the standard has it (SPC-4 5.13.1): an initiator that comes back with another ISID is another one.
    #[default]
    Session,
    /// Each initiator name: what one of its sessions registers, reserves or loses, all do. For initiators that take a new ISID
    /// whenever they start, such as a guest's disk in a QEMU that it was migrated to (docs/decisions/0010).
    Initiator,
}

impl Nexus {
    /// The registrant that stands for every nexus of an initiator. No nexus looks like it: relative target port identifiers
    /// begin at one.
    pub fn whole_initiator(name: Arc<str>) -> Self {
        Self {
            initiator: InitiatorPort {
                name,
                isid: [0; 6],
                host: None,
            },
            target_port: 0,
        }
    }

    /// The registrant that stands for every queue of this NVMe host, or for every nexus of this iSCSI initiator.
    #[must_use]
    pub fn whole(&self) -> Self {
        let mut whole = Self::whole_initiator(self.initiator.name.clone());
        whole.initiator.host = self.initiator.host;
        whole
    }

    /// Whether this belongs to an NVMe host.
    pub const fn is_host(&self) -> bool {
        self.initiator.host.is_some()
    }

    /// Whether this stands for every nexus of its initiator.
    pub const fn is_whole_initiator(&self) -> bool {
        self.target_port == 0
    }

    /// Whether `nexus` is this one, or one of those that this stands for.
    pub fn covers(&self, nexus: &Nexus) -> bool {
        match self.is_whole_initiator() {
            true => {
                self.initiator.name == nexus.initiator.name
                    && self.initiator.host == nexus.initiator.host
            }
            false => self == nexus,
        }
    }
}

impl Identity {
    /// The registrant that `nexus` is, or would be.
    pub fn registrant_of<'a>(self, nexus: &'a Nexus) -> Cow<'a, Nexus> {
        let is_own_registrant = self == Identity::Session && !nexus.is_host();
        match is_own_registrant || self.allows(nexus) {
            true => Cow::Borrowed(nexus),
            false => Cow::Owned(nexus.whole()),
        }
    }

    /// Whether a registration of `nexus` can be in a state with this setting.
    pub const fn allows(self, nexus: &Nexus) -> bool {
        match self {
            Identity::Session if !nexus.is_host() => !nexus.is_whole_initiator(),
            _ => nexus.is_whole_initiator() && matches!(nexus.initiator.isid, [0, 0, 0, 0, 0, 0]),
        }
    }
}

impl State {
    /// The registrant that `nexus` is, or would be.
    pub fn registrant_of<'a>(&self, nexus: &'a Nexus) -> Cow<'a, Nexus> {
        self.identity.registrant_of(nexus)
    }
}
