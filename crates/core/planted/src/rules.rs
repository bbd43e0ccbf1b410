//! The rules that can be broken. `docs/simulation.md` says which simulation notices each.

use std::fmt;
use std::str::FromStr;

macro_rules! rules {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// Something that the product does, and that a planted bug leaves out. Its name is like `locked-read`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rule {
            $($(#[$doc])+ $name,)+
        }

        impl Rule {
            /// Every rule.
            pub const ALL: &[Rule] = &[$(Rule::$name),+];
        }
    };
}

rules! {
    // Fences

    /// A fence is acknowledged only after the I/O of the loser has ended.
    DrainBeforeAnswer,
    /// A change of the keys is stored before it is acknowledged.
    StoredKeys,
    /// The keys and the configuration are stored twice on each device.
    MetadataTwice,
    /// A domain fences a member on all its volumes.
    FenceOnEveryVolume,
    /// A change of a domain is stored before it is acknowledged.
    StoredDomain,
    /// A quorum device remembers what it has granted.
    StoredQuorum,
    /// A volume that is opened stays closed to the fenced members of its domain.
    FencesAtStart,

    // Servers

    /// A server answers only while it holds its lease.
    LeaseBeforeAnswer,
    /// A lent disk takes writes only from the server with the highest ballot.
    HighestBallot,
    /// A server takes the shared disks from the others before it uses them.
    TakenDisks,
    /// A late read pauses the wait for a heartbeat, and does not restart it.
    PausedWait,
    /// A guest is pinged before a write on a path that it may have left.
    PingBeforeLateWrite,

    // Devices and mirrors

    /// A flush reaches the device.
    RealFlush,
    /// A write to a durable volume is flushed before it is acknowledged.
    DurableWrite,
    /// Every write reaches the device.
    EveryWrite,
    /// A write lands at its own address.
    WriteInPlace,
    /// A device that is written advances its counter.
    DeviceCounters,
    /// A device is checked after each reconnect.
    CheckedReconnect,
    /// A device is not used again while an abandoned write may land.
    AbandonedWrites,
    /// A write that a copy has missed is acknowledged only after that copy is detached.
    DetachBeforeAnswer,
    /// A region of a mirror without checksums is dirty in the log before it is written.
    DirtyWithoutChecksums,
    /// What a stale copy has missed in an extent is durable before the extent leaves the log.
    MissedBeforeClean,
    /// After a crash, all of an active extent counts as written.
    WrittenAfterCrash,
    /// All copies are flushed before an extent leaves the log.
    FlushBeforeClean,
    /// A returning copy is sent the extents that its own log lists.
    OwnExtentsAtReturn,
    /// A write to a volume with wide regions begins locally only when the standby knows of it.
    AnnouncedFirst,

    // Checksums

    /// A read holds its lock until it has verified its data.
    LockedRead,
    /// A region is dirty in the log before it is written.
    DirtyBeforeWrite,
    /// It is dirty in the logs of both servers.
    DirtyOnBothServers,
    /// Both copies of the dirty page are written.
    DirtyPageTwice,
    /// A region becomes clean only after its checksums are stored.
    StoredBeforeClean,
    /// The dirty regions are in doubt after a crash.
    DoubtAfterCrash,
    /// A leaf counts only in the version that its directory names.
    LeafVersion,
    /// A guest's read is verified.
    VerifiedRead,
    /// The rest of a block is verified before a part of it is written.
    VerifiedRest,
    /// The source of a new or returning copy is verified.
    VerifiedSource,
    /// Data is read twice before it gets a checksum, or a verification calls it damaged.
    SecondRead,
    /// A damaged block is not copied as lost while a detached copy may have it.
    AbsentCopyCounts,

    // Thin volumes

    /// A slot is flushed, whole or zeroed, before its entry is written.
    SlotBeforeEntry,
    /// After an opening, no free slot counts as zeroed.
    NoSlotIsZeroedAtFirst,
    /// An entry is erased or overwritten only after the entries that hide it are flushed.
    HiderBeforeErasure,
    /// A slot is reused only after its erasure is flushed.
    ErasureBeforeReuse,
    /// A slot is reused only after all I/O to it has ended.
    IdleBeforeReuse,
    /// UNMAP flushes its zero entry before it erases.
    ZeroesBeforeErasure,
    /// A chunk whose table write has failed is read only after that write was repeated.
    EntryBeforeRead,
    /// Chunks that nobody reads are freed.
    FreedChunks,
    /// A thin volume gets a further copy without rewriting the first one.
    CopyInPlace,

    // Sites

    /// A replica stores every frame that it acknowledges.
    EveryFrame,
    /// A domain arrives at the other site with its fences.
    FencesFollow,
    /// The damaged blocks of a replica are sent again, and block a switch until then.
    HealedReplica,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, letter) in format!("{self:?}").char_indices() {
            let dash = if at > 0 && letter.is_uppercase() {
                "-"
            } else {
                ""
            };
            write!(f, "{dash}{}", letter.to_ascii_lowercase())?;
        }
        Ok(())
    }
}

impl FromStr for Rule {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let names = Vec::from_iter(Rule::ALL.iter().map(Rule::to_string));
        match names.iter().position(|it| it == name) {
            Some(at) => Ok(Rule::ALL[at]),
            None => Err(format!(
                "no rule is called {name}; there are {}",
                names.join(", ")
            )),
        }
    }
}
