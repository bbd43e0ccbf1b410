//! Inspecting replicas that may not be fit to serve, and recovering from one of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use reservation::machine::apply;
use reservation::{Event, LostUntil, LuReservations, State};
use uuid::Uuid;

use super::commit_record::CommitRecord;
use super::table::Table;
use super::{PrivateRegion, PrivateRegionError, identity, inconsistent};
use block::BlockDevice;
use page_store::header::Content;
use page_store::{self, Beginning, HeaderRead, PageChange, PageStore, Replica, StoreVerdict};

/// The state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    /// Identity of the replica.
    pub uuid: Uuid,
    /// Its device.
    pub device: Uuid,
    /// The device's name.
    pub device_name: String,
    /// Why it is unusable; `None` when it has a version.
    pub problem: Option<String>,
    /// The problem is that its device fails or does not answer.
    pub unreadable: bool,
    /// Sequence of its newest valid header.
    pub sequence: Option<u64>,
}

/// One version of a private region, on one replica or more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The replicas that have it.
    pub replicas: Vec<Uuid>,
    /// Names of their devices.
    pub device_names: Vec<String>,
    /// Number of the opening that wrote it.
    pub epoch: u64,
    /// Number of the commit.
    pub sequence: u64,
    /// The replicas whose majority had to have it.
    pub members: Vec<Uuid>,
    /// Identifies the version, so that a later recovery uses the one that was shown.
    pub token: u64,
    /// What it holds, or why that cannot be read.
    pub state: Result<State, String>,
}

/// The state of the replicas of a private region. Inspecting writes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// Why it cannot be served; `None` when it can.
    pub problem: Option<String>,
    /// Each replica that was read.
    pub replicas: Vec<ReplicaReport>,
    /// Each version, the newest first. A fork has two with the same number, or of two writers.
    pub versions: Vec<Version>,
    /// Position in `versions` of the one that an opening would take, if any.
    pub current: Option<usize>,
}

/// All replicas, read once.
struct Look {
    headers: page_store::Inspection,
    inspection: Inspection,
    /// The content of each version.
    contents: Vec<Content>,
}

fn token(content: &Content) -> u64 {
    let header = page_store::Header {
        content: content.clone(),
        claim: 0,
        is_duplicated: false,
        replica: Uuid::nil(),
    };
    let crc = crc32c::crc32c(&header.encode(identity(Uuid::nil())));
    content.sequence << 32 | u64::from(crc)
}

async fn look<D: BlockDevice>(
    volume: Uuid,
    replicas: &[Replica<D>],
) -> Result<Look, PrivateRegionError> {
    let headers = page_store::inspect(identity(volume), replicas).await?;
    let mut contents: Vec<Content> = Vec::new();
    let mut versions: Vec<Version> = Vec::new();
    let mut reports = Vec::new();
    for (replica, read) in replicas.iter().zip(&headers.reads) {
        let name = replica.device.name();
        let (problem, sequence) = match read {
            HeaderRead::Valid(header) => (None, Some(header.content.sequence)),
            HeaderRead::Bad(error) => (Some(error.to_string()), None),
            HeaderRead::Unreadable(error) => (Some(error.clone()), None),
        };
        reports.push(ReplicaReport {
            uuid: replica.uuid,
            device: replica.device.uuid(),
            device_name: name.clone(),
            problem,
            unreadable: matches!(read, HeaderRead::Unreadable(_)),
            sequence,
        });
        let HeaderRead::Valid(header) = read else {
            continue;
        };
        let content = &header.content;
        match contents.iter().position(|known| known == content) {
            Some(index) => {
                versions[index].replicas.push(replica.uuid);
                versions[index].device_names.push(name);
            }
            None => {
                versions.push(Version {
                    replicas: vec![replica.uuid],
                    device_names: vec![name],
                    epoch: content.epoch,
                    sequence: content.sequence,
                    members: content.members.clone(),
                    token: token(content),
                    state: state_of(volume, replicas, content)
                        .await
                        .map_err(|error| error.to_string()),
                });
                contents.push(content.clone());
            }
        }
    }
    let mut order: Vec<usize> = (0..versions.len()).collect();
    order.sort_by_key(|index| {
        let version = &versions[*index];
        std::cmp::Reverse((version.epoch, version.sequence))
    });
    let versions: Vec<Version> = order.iter().map(|index| versions[*index].clone()).collect();
    let contents: Vec<Content> = order.iter().map(|index| contents[*index].clone()).collect();
    let current = headers
        .content()
        .and_then(|content| contents.iter().position(|known| known == content));
    let problem = match (&headers.verdict, current) {
        (StoreVerdict::Current { .. }, Some(index)) => versions[index].state.clone().err(),
        _ => page_store::refusal(replicas, &headers).map(|error| error.to_string()),
    };
    Ok(Look {
        headers,
        inspection: Inspection {
            problem,
            replicas: reports,
            versions,
            current,
        },
        contents,
    })
}

/// Reads and validates the state that `content` describes.
async fn state_of<D: BlockDevice>(
    volume: Uuid,
    replicas: &[Replica<D>],
    content: &Content,
) -> Result<State, PrivateRegionError> {
    let used: Vec<u32> = content.used_pages().collect();
    let pages = page_store::read_version(replicas, content).await?;
    let table = Table::decode(volume, &content.record, &used, &pages)?;
    Ok(table.state().clone())
}

impl<D: BlockDevice> PrivateRegion<D> {
    /// Reads each replica, even if the region cannot be served, and writes nothing. A replica whose device does not answer
    /// within a few seconds is reported as unreadable.
    ///
    /// # Errors
    /// [`page_store::StoreError::AreaTooSmall`]. The state of the replicas is never an error.
    pub async fn inspect(
        volume: Uuid,
        replicas: &[Replica<D>],
    ) -> Result<Inspection, PrivateRegionError> {
        Ok(look(volume, replicas).await?.inspection)
    }

    /// Creates a new private region on `targets` from version `token` of replica `from`. An operator chooses that version when
    /// `replicas` have no majority or contradict one another. [`Event::InformationLost`] is applied to it, so the information
    /// is marked as lost (SPC-4 5.13.5.3) `until` the given event.
    ///
    /// The targets must have identities and areas that no replica had before. The new region outranks everything in `replicas`.
    /// Those are not written, so nothing changes until the configuration names the targets instead.
    ///
    /// # Errors
    /// [`PrivateRegionError::NotThatVersion`], damage in that version, or the failure of any target.
    pub async fn recover_from(
        volume: Uuid,
        replicas: &[Replica<D>],
        from: Uuid,
        token: u64,
        until: LostUntil,
        targets: Vec<Replica<D>>,
    ) -> Result<(), PrivateRegionError> {
        let look = look(volume, replicas).await?;
        let chosen = look
            .inspection
            .versions
            .iter()
            .zip(&look.contents)
            .find(|(version, _)| version.token == token && version.replicas.contains(&from));
        let Some((_, content)) = chosen else {
            return Err(PrivateRegionError::NotThatVersion);
        };
        // The version is used only if all of it is valid.
        let used: Vec<u32> = content.used_pages().collect();
        let pages = page_store::read_version(replicas, content).await?;
        let table = Table::decode(volume, &content.record, &used, &pages)?;
        let survived = LuReservations::from(table.state().clone());
        let lost = apply(&survived, &Event::InformationLost { until }).state;
        let (table, dirty) = table.with(&lost.persistent)?;
        let mut pages: BTreeMap<u32, Bytes> = used.into_iter().zip(pages).collect();
        for (page, change) in table.pages(volume, &dirty) {
            match change {
                PageChange::Write(bytes) => pages.insert(page, bytes),
                PageChange::Free => pages.remove(&page),
            };
        }
        // Keep the boot id of the copy, so that the first opening detects a power cycle since then.
        let copy = CommitRecord::decode(&content.record)
            .map_err(|problem| inconsistent(problem.into()))?;
        let record = table.record(copy.boot_id, copy.persist_always);
        let highest = look
            .headers
            .reads
            .iter()
            .filter_map(|read| match read {
                HeaderRead::Valid(header) => Some(header.claim.max(header.content.epoch)),
                _ => None,
            })
            .max()
            .unwrap_or(0);
        let beginning = Beginning {
            epoch: highest.saturating_add(1),
            record: record.encode(),
            pages: pages.into_iter().collect(),
        };
        PageStore::create(identity(volume), targets, beginning).await?;
        Ok(())
    }
}
