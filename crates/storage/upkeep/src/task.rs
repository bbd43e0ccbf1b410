//! The names of the keeper's tasks. At most one task of each name runs at a time.

use uuid::Uuid;

/// The name of a task. The UUID identifies the volume, device or job that the task works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    /// Detaches plexes of a volume.
    Detach(Uuid),
    /// Reattaches plexes of a volume.
    Attach(Uuid),
    /// Copies the data that plexes of a volume lack.
    Copy(Uuid),
    /// Starts a queued job of a volume.
    Queue(Uuid),
    /// Ends the job of a volume.
    Finish(Uuid),
    /// Waits until all I/O has ended that began before a volume's plexes last changed. Only from then on do the new plexes get
    /// every write. The task that drops a region log which is no longer needed has this name too.
    Drain(Uuid),
    /// Stores the checksums of a volume, and clears the idle regions of its log.
    Sweep(Uuid),
    /// Changes the format of a volume's log.
    LogFormat(Uuid),
    /// Finishes the stuck atomic writes of a volume.
    Intents(Uuid),
    /// Acts on the reads of a volume that a plex has not answered in time.
    LateReads(Uuid),
    /// Checks the replicas of a volume's keys.
    Keys(Uuid),
    /// Checks the copies of the configuration.
    Config,
    /// Verifies the labels, the configuration and the keys.
    Metadata,
    /// Handles a device that fails or hangs.
    Device(Uuid),
    /// Returns extents that are no longer used to the pool's free space.
    Retire(Uuid),
    /// Takes a replaced device out of the pool.
    RemoveReplaced(Uuid),
    /// Decides which lost copies are rebuilt.
    Repairs,
    /// Starts or abandons the repair of a volume.
    Repair(Uuid),
    /// Saves the old data of a volume for its snapshots.
    Save(Uuid),
    /// Adds the missing second copy of the metadata inside a store: of a snapshot store's table of saved chunks, or of a map of
    /// filled chunks.
    Duplicate(Uuid),
    /// Rolls a volume back to a snapshot.
    Restore(Uuid),
    /// Makes a store match its volume, or deletes the store. It also deletes a volume that was being created by a transfer of
    /// data which ended early.
    Store(Uuid),
    /// Reads the snapshot of a view or clone for guests, and fills a clone or zeroes new space.
    Fill(Uuid),
    /// Computes the missing checksums of a volume.
    Checksums(Uuid),
    /// Handles the damage that the checksums of a volume have revealed.
    Findings(Uuid),
    /// Converts the "checksums at rest" of a volume: the checksums, one for each MiB, that an earlier version of ringfence has
    /// stored.
    ChecksumsAtRest(Uuid),
    /// Runs the conversion or relocation that has this job ID.
    Move(Uuid),
    /// Empties a sparse slab.
    Empty,
    /// Looks after the slabs and branches of thin volumes.
    Thin,
}
