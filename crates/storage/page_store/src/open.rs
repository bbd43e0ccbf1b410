//! Reading the headers of the replicas, and opening a store from them.

use std::time::Duration;

use uuid::Uuid;

use super::header::{self, Content, HeaderError};
use super::pages::{BadCopy, Pages, complete, scan};
use super::replica::{
    HeaderCopies, QUORUM_PATIENCE, READ_PATIENCE, ReplicaState, STRAGGLER_PATIENCE, geometry_of,
};
use super::verdict::{HeaderRead, StoreVerdict, verdict};
use super::{
    Geometry, Header, Identity, PAGE_BYTES, PageStore, Replica, ReplicaHealth, Source, StoreError,
};
use block::BlockDevice;
use block::join::{boxed, join_with_patience};
use pool_device::fresh_uuid::fresh_uuid;

/// The result of reading one replica, and the header copy that it came from.
pub(super) struct CopyRead {
    pub(super) read: HeaderRead,
    pub(super) copy: u8,
    pub(super) other: OtherCopy,
}

/// What is in the header copy beside the one that counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OtherCopy {
    /// The same header.
    Same,
    /// An older header, or none yet. A commit was interrupted, or its writer made no duplicates.
    Older,
    /// It has this problem.
    Damaged(String),
}

impl OtherCopy {
    fn beside(chosen: &HeaderRead, other: &HeaderRead, copy: u8) -> OtherCopy {
        let HeaderRead::Valid(header) = chosen else {
            return OtherCopy::Older;
        };
        let problem = match other {
            HeaderRead::Valid(other) if other == header && header.is_duplicated => {
                return OtherCopy::Same;
            }
            HeaderRead::Valid(_) => return OtherCopy::Older,
            HeaderRead::Bad(HeaderError::Empty) if !header.is_duplicated => {
                return OtherCopy::Older;
            }
            HeaderRead::Bad(error) => error.to_string(),
            HeaderRead::Unreadable(error) => error.clone(),
        };
        let doubt = match header.is_duplicated || header.content.members.len() > 1 {
            true => "",
            false => "; an older version stored it only once, so its last change may be lost",
        };
        OtherCopy::Damaged(format!("header copy {copy}: {problem}{doubt}"))
    }
}

/// How long to wait for replicas that do not answer.
#[derive(Clone, Copy)]
pub(super) struct ReadPatience {
    /// When a majority has answered.
    pub(super) rest: Duration,
    /// When no majority has answered yet.
    pub(super) quorum: Duration,
    /// A late read is abandoned, so that others leave its device out. At an opening, one bad sector would then keep the other
    /// stores on that device closed.
    abandons: bool,
}

/// Used before anything is served, when a disk may have to spin up.
pub(super) const OPENING: ReadPatience = ReadPatience {
    rest: READ_PATIENCE,
    quorum: QUORUM_PATIENCE,
    abandons: false,
};

/// Used while volumes are served, or a caller is waiting.
const WHILE_SERVING: ReadPatience = ReadPatience {
    rest: STRAGGLER_PATIENCE,
    quorum: READ_PATIENCE,
    abandons: true,
};

async fn read_copy<D: BlockDevice>(
    replica: &Replica<D>,
    geometry: Geometry,
    identity: Identity,
    source: Source,
    copy: u8,
) -> HeaderRead {
    let offset = geometry.header_offset_bytes(copy);
    let mut buf = match replica.read(source, offset, PAGE_BYTES).await {
        Ok(buf) => buf,
        Err(error) => return HeaderRead::Unreadable(error.to_string()),
    };
    if let Some(length) = header::announced_bytes(&buf)
        && length > buf.len()
        && length as u64 <= geometry.header_copy_bytes
    {
        let length = (length as u64).next_multiple_of(PAGE_BYTES);
        buf = match replica.read(source, offset, length).await {
            Ok(buf) => buf,
            Err(error) => return HeaderRead::Unreadable(error.to_string()),
        };
    }
    decode(&buf, replica.uuid, geometry, identity)
}

fn decode(bytes: &[u8], replica: Uuid, geometry: Geometry, identity: Identity) -> HeaderRead {
    match Header::decode(bytes, identity, replica, geometry.capacity_pages) {
        Ok(header) => HeaderRead::Valid(Box::new(header)),
        Err(error) => HeaderRead::Bad(error),
    }
}

/// Reads both header copies. Those of a small store lie side by side, and take one request unless that fails.
async fn read_copies<D: BlockDevice>(
    replica: &Replica<D>,
    geometry: Geometry,
    identity: Identity,
    source: Source,
) -> [HeaderRead; 2] {
    if source == Source::Cache
        && geometry.header_copy_bytes == PAGE_BYTES
        && let Ok(both) = replica.read(source, 0, 2 * PAGE_BYTES).await
    {
        let (first, second) = both.split_at(PAGE_BYTES as usize);
        return [first, second].map(|it| decode(it, replica.uuid, geometry, identity));
    }
    [
        read_copy(replica, geometry, identity, source, 0).await,
        read_copy(replica, geometry, identity, source, 1).await,
    ]
}

/// Reads both header copies of a replica and takes the newer valid one. The replica does not count if the other
/// copy may have a later acknowledged commit: a later version wrote it, or it is unreadable and was not duplicated.
pub(super) async fn read_replica<D: BlockDevice>(
    replica: &Replica<D>,
    geometry: Geometry,
    identity: Identity,
    source: Source,
) -> CopyRead {
    let [first, second] = read_copies(replica, geometry, identity, source).await;
    // A device that has failed between the two reads has more than a bad sector.
    let suffices = |header: &Header| header.is_duplicated && replica.device.is_online();
    let take_first = match (&first, &second) {
        (HeaderRead::Valid(header), HeaderRead::Unreadable(_)) if suffices(header) => true,
        (HeaderRead::Unreadable(_), HeaderRead::Valid(header)) if suffices(header) => false,
        (HeaderRead::Unreadable(_), _) => true,
        (_, HeaderRead::Unreadable(_)) => false,
        (HeaderRead::Bad(HeaderError::Unsupported { .. }), _) => true,
        (_, HeaderRead::Bad(HeaderError::Unsupported { .. })) => false,
        (HeaderRead::Valid(a), HeaderRead::Valid(b)) => a.age() >= b.age(),
        (HeaderRead::Valid(_), HeaderRead::Bad(_)) => true,
        (HeaderRead::Bad(_), HeaderRead::Valid(_)) => false,
        // Neither is valid. Prefer the more informative error to an empty copy.
        (HeaderRead::Bad(HeaderError::Empty), HeaderRead::Bad(_)) => false,
        (HeaderRead::Bad(_), HeaderRead::Bad(_)) => true,
    };
    let (copy, read, other) = match take_first {
        true => (0, first, second),
        false => (1, second, first),
    };
    let other = OtherCopy::beside(&read, &other, 1 - copy);
    CopyRead { read, copy, other }
}

impl Header {
    /// Orders the headers of one replica.
    fn age(&self) -> (u64, u64, u64) {
        (self.content.epoch, self.content.sequence, self.claim)
    }
}

/// The headers of all replicas of a store. Reading them changes nothing.
pub struct Inspection {
    /// Per replica, in the order given.
    pub reads: Vec<HeaderRead>,
    /// The verdict on them.
    pub verdict: StoreVerdict,
}

impl Inspection {
    /// The current content, when the verdict has one.
    pub fn content(&self) -> Option<&Content> {
        match &self.verdict {
            StoreVerdict::Current { best, .. } => match &self.reads[*best] {
                HeaderRead::Valid(header) => Some(&header.content),
                _ => None,
            },
            _ => None,
        }
    }
}

/// Reads the headers of all replicas and nothing else. Replicas that do not answer within a few seconds are unreadable.
///
/// # Errors
/// [`StoreError::AreaTooSmall`].
pub async fn inspect<D: BlockDevice>(
    identity: Identity,
    replicas: &[Replica<D>],
) -> Result<Inspection, StoreError> {
    let (reads, verdict) = read_all(identity, replicas, WHILE_SERVING).await?;
    Ok(Inspection {
        reads: reads.into_iter().map(|(_, copy)| copy.read).collect(),
        verdict,
    })
}

pub(super) async fn read_all<D: BlockDevice>(
    identity: Identity,
    replicas: &[Replica<D>],
    patience: ReadPatience,
) -> Result<(Vec<(Geometry, CopyRead)>, StoreVerdict), StoreError> {
    let geometries = replicas
        .iter()
        .map(geometry_of)
        .collect::<Result<Vec<_>, _>>()?;
    let silent = || HeaderRead::Unreadable("no answer".into());
    let Some(clock) = replicas.first().map(|replica| replica.device.clock()) else {
        return Ok((Vec::new(), verdict(&[])));
    };
    let mut readings =
        Vec::from_iter(replicas.iter().zip(&geometries).map(|(replica, geometry)| {
            let (replica, geometry) = (replica.clone(), *geometry);
            boxed(async move { read_replica(&replica, geometry, identity, Source::Cache).await })
        }));
    let copies = join_with_patience(
        readings.iter_mut().map(boxed),
        |copies: &[Option<CopyRead>]| {
            let reads: Vec<HeaderRead> = copies
                .iter()
                .map(|copy| copy.as_ref().map_or_else(silent, |copy| copy.read.clone()))
                .collect();
            Some(match verdict(&reads) {
                StoreVerdict::Current { .. } => patience.rest,
                _ => patience.quorum,
            })
        },
        |duration| clock.sleep(duration),
    )
    .await;
    let copies: Vec<CopyRead> = copies
        .into_iter()
        .zip(replicas.iter().zip(readings))
        .map(|(copy, (replica, reading))| {
            copy.unwrap_or_else(|| {
                replica.device.count_hang();
                if !patience.abandons {
                    clock.detach(boxed(async { drop(reading.await) }));
                }
                CopyRead {
                    read: silent(),
                    other: OtherCopy::Older,
                    copy: 0,
                }
            })
        })
        .collect();
    let reads: Vec<HeaderRead> = copies.iter().map(|copy| copy.read.clone()).collect();
    let verdict = verdict(&reads);
    Ok((geometries.into_iter().zip(copies).collect(), verdict))
}

/// Describes the state of each replica, for messages.
pub(super) fn detail<D: BlockDevice>(replicas: &[Replica<D>], reads: &[HeaderRead]) -> String {
    let parts: Vec<String> = replicas
        .iter()
        .zip(reads)
        .map(|(replica, read)| {
            let device = replica.device.name();
            match read {
                HeaderRead::Valid(header) => format!(
                    "{device}: sequence {} of epoch {}",
                    header.content.sequence, header.content.epoch
                ),
                HeaderRead::Bad(error) => format!("{device}: {error}"),
                HeaderRead::Unreadable(error) => format!("{device}: {error}"),
            }
        })
        .collect();
    parts.join("; ")
}

/// Why the store cannot be opened from these headers; `None` when it can.
pub fn refusal<D: BlockDevice>(
    replicas: &[Replica<D>],
    inspection: &Inspection,
) -> Option<StoreError> {
    let detail = || detail(replicas, &inspection.reads);
    Some(match inspection.verdict {
        StoreVerdict::Current { .. } => return None,
        StoreVerdict::LostQuorum { valid, need, of } => StoreError::LostQuorum {
            valid,
            need,
            of,
            detail: detail(),
        },
        StoreVerdict::Fork { .. } => StoreError::Fork { detail: detail() },
        StoreVerdict::Foreign(uuid) => StoreError::Foreign { uuid },
        StoreVerdict::Unsupported(version) => StoreError::Unsupported { version },
        StoreVerdict::Torn => StoreError::Torn { detail: detail() },
        StoreVerdict::Empty => StoreError::Empty,
    })
}

/// Reads the pages of one version. Each comes from any replica on which it matches that version's checksum.
pub async fn read_version<D: BlockDevice>(
    replicas: &[Replica<D>],
    content: &Content,
) -> Result<Vec<bytes::Bytes>, StoreError> {
    let places = replicas
        .iter()
        .map(|replica| Ok((replica, geometry_of(replica)?)))
        .collect::<Result<Vec<_>, StoreError>>()?;
    let pages = complete(&places, content, Pages::new()).await?;
    Ok(pages.into_values().collect())
}

impl<D: BlockDevice> PageStore<D> {
    /// Opens a store and repairs replicas that are behind. If a commit in flight is adopted, or `settle` is set, the content is
    /// committed again before this returns, so that what is served is durable. Replicas with an abandoned operation are read
    /// but not written.
    ///
    /// # Errors
    /// [`StoreError`] when no content is proven current, or when too few replicas may be written yet.
    pub async fn open(
        identity: Identity,
        replicas: Vec<Replica<D>>,
        settle: bool,
    ) -> Result<PageStore<D>, StoreError> {
        // An abandoned write may still land over a new one. That includes the writes of an earlier opening that failed.
        let with_abandoned_writes: Vec<Uuid> = replicas
            .iter()
            .filter(|replica| replica.device.abandoned() > 0)
            .map(|replica| replica.uuid)
            .collect();
        let patience = if settle { WHILE_SERVING } else { OPENING };
        let (copies, verdict) = read_all(identity, &replicas, patience).await?;
        let reads: Vec<HeaderRead> = copies.iter().map(|(_, copy)| copy.read.clone()).collect();
        let inspection = Inspection { reads, verdict };
        let StoreVerdict::Current { best, settled, .. } = inspection.verdict else {
            return Err(refusal(&replicas, &inspection).unwrap_or(StoreError::Empty));
        };
        let reads = inspection.reads;
        let HeaderRead::Valid(newest) = &reads[best] else {
            return Err(StoreError::Empty);
        };
        let content = newest.content.clone();
        let highest_claim = reads
            .iter()
            .filter_map(|read| match read {
                HeaderRead::Valid(header) => Some(header.claim),
                _ => None,
            })
            .max()
            .unwrap_or(0);
        let mut states = Vec::new();
        let mut others = Vec::new();
        let mut repairable: Vec<Uuid> = Vec::new();
        for (replica, (geometry, copy)) in replicas.into_iter().zip(copies) {
            if !content.members.contains(&replica.uuid) {
                continue;
            }
            // A replica of another store or of a later version is not overwritten.
            let ours = matches!(
                copy.read,
                HeaderRead::Valid(_) | HeaderRead::Bad(HeaderError::Empty | HeaderError::Torn)
            );
            let writing = with_abandoned_writes.contains(&replica.uuid);
            let sequence = match &copy.read {
                HeaderRead::Valid(header) => Some(header.content.sequence),
                _ => None,
            };
            let headers = HeaderCopies::as_read(copy.copy, copy.other == OtherCopy::Same);
            others.push(copy.other);
            let (health, own) = match copy.read {
                HeaderRead::Valid(header) if header.content == content => {
                    (ReplicaHealth::Current, None)
                }
                HeaderRead::Valid(header) => (
                    ReplicaHealth::Stale(format!("at sequence {}", header.content.sequence)),
                    Some(*header),
                ),
                HeaderRead::Bad(error) => (ReplicaHealth::Stale(error.to_string()), None),
                HeaderRead::Unreadable(error) => (ReplicaHealth::Stale(error), None),
            };
            let health = if writing && health == ReplicaHealth::Current {
                ReplicaHealth::Stale("an abandoned operation has not ended".into())
            } else {
                health
            };
            let state = ReplicaState {
                replica,
                geometry,
                health,
                headers,
                own,
                sequence,
                writing,
            };
            if ours && !writing && !state.is_current() && state.fits(&content) {
                repairable.push(state.uuid());
            }
            states.push(state);
        }
        let mut store = PageStore {
            pages: Pages::new(),
            identity,
            replicas: states,
            content,
            writer: fresh_uuid(),
            highest_claim,
            claimed: false,
            unsettled: None,
            superseded: false,
            limit: Some(patience.quorum),
        };
        // Nothing is written before every page was found.
        let bad = Box::pin(store.load_pages(&others)).await?;
        let has_duplicates = Box::pin(store.restore_duplicates(&others, bad)).await;
        // A single replica may show a header that is only in a cache, from a commit whose flush failed in an earlier process.
        if !settled || !has_duplicates || settle || store.content.members.len() == 1 {
            store.commit_again(&repairable).await?;
        } else {
            for uuid in repairable {
                if let Err(error) = store.repair(uuid).await {
                    tracing::warn!(%error, "a stale copy could not be repaired");
                }
            }
            // With two members, claim the epoch now. If one died before the claim, nothing could be committed, not even its
            // removal.
            if store.content.members.len() == 2
                && let Err(error) = store.establish().await
            {
                tracing::warn!(%error, "the second of two copies is not there");
            }
        }
        store.limit = None;
        Ok(store)
    }

    /// Reads the pages into memory, and returns the bad copies that it saw on each replica. `others` has an entry for each
    /// replica. A failover waits for this, so after one flawless replica it reads only those whose header copies differ.
    async fn load_pages(&mut self, others: &[OtherCopy]) -> Result<Vec<Vec<BadCopy>>, StoreError> {
        let used: Vec<u32> = self.used_pages().collect();
        let (mut found, mut has_flawless) = (Pages::new(), false);
        let (mut bad, mut stale) = (vec![Vec::new(); others.len()], Vec::new());
        for (index, state) in self.replicas.iter().enumerate() {
            if !state.is_current() {
                stale.push(state.area());
            } else if !has_flawless || others[index] != OtherCopy::Same {
                match scan(
                    state.area(),
                    Source::Cache,
                    &self.content,
                    &used,
                    &mut found,
                )
                .await
                {
                    Ok(copies) if copies.is_empty() => has_flawless = true,
                    Ok(copies) => bad[index] = copies,
                    Err(error) => {
                        tracing::warn!(%error, "a copy could not be read; trying the next")
                    }
                }
            }
        }
        self.pages = complete(&stale, &self.content, found).await?;
        Ok(bad)
    }

    /// Makes the current replicas hold everything twice again, after damage, a crash or an upgrade. Returns false if one of
    /// them could not be given its second header.
    async fn restore_duplicates(&mut self, others: &[OtherCopy], bad: Vec<Vec<BadCopy>>) -> bool {
        let mut has_headers = true;
        for (index, (other, bad)) in others.iter().zip(bad).enumerate() {
            if !self.replicas[index].is_current() || *other == OtherCopy::Same && bad.is_empty() {
                continue;
            }
            // The header comes first. An unreadable one may belong to a later commit, whose pages are in the bad copies.
            let mut written = Ok(());
            if *other != OtherCopy::Same {
                written = self.refill(index, &[]).await;
                has_headers &= written.is_ok();
            }
            if written.is_ok() {
                written = self.rewrite_copies(index, &bad).await;
            }
            let damage = match other {
                OtherCopy::Same => {
                    let damaged = bad.iter().find(|it| !it.is_left_by_a_commit(&self.content));
                    damaged.map(BadCopy::to_string)
                }
                OtherCopy::Damaged(problem) => Some(problem.clone()),
                OtherCopy::Older => None,
            };
            match (written, damage) {
                (Ok(()), Some(problem)) => self.note_repair(index, problem),
                (Ok(()), None) => {}
                (Err(error), _) => tracing::warn!(%error, "metadata could not be stored twice"),
            }
        }
        has_headers
    }

    /// Reopens the store on `replicas` after a commit with an unknown outcome, and commits the content that it finds. `self`
    /// commits nothing afterwards, even if this fails.
    ///
    /// # Errors
    /// As for [`PageStore::open`].
    pub async fn reopen(&mut self, replicas: Vec<Replica<D>>) -> Result<PageStore<D>, StoreError> {
        self.supersede();
        PageStore::open(self.identity, replicas, true).await
    }

    /// Blocks further commits, because the store is about to be reopened. Even a failed reopening may leave its claim on a
    /// replica, and that claim could outrank later commits of this opening.
    pub fn supersede(&mut self) {
        self.superseded = true;
    }

    /// Reads the headers of all replicas again, and the current pages from the devices, without changing anything.
    ///
    /// # Errors
    /// [`StoreError`] as for opening.
    pub async fn read_back(
        &self,
    ) -> Result<(Content, Vec<HeaderRead>, Vec<bytes::Bytes>), StoreError> {
        let replicas: Vec<Replica<D>> = self
            .replicas
            .iter()
            .map(|state| state.replica.clone())
            .collect();
        let inspection = inspect(self.identity, &replicas).await?;
        let Some(content) = inspection.content().cloned() else {
            return Err(StoreError::Torn {
                detail: detail(&replicas, &inspection.reads),
            });
        };
        let pages = read_version(&replicas, &content).await?;
        Ok((content, inspection.reads, pages))
    }
}
