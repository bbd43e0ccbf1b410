//! Documents: records of the configuration whose content the pool does not interpret. Fence domains are kept in them.

use block::BlockDevice;
use pool_config::{Change, Config, DocumentRecord, Extent, MAX_DOCUMENT_BYTES};
use pool_device::fresh_uuid::fresh_uuid;
use uuid::Uuid;

use super::{Inner, Pool, PoolError, quorum};

/// All documents of a kind, by name.
pub async fn list<D: BlockDevice>(pool: &Pool<D>, kind: &str) -> Vec<DocumentRecord> {
    pool.inner.lock_first().await.documents(kind, |_| true)
}

/// As [`list`], when the outcome of the last commit is known.
///
/// # Errors
/// [`PoolError`] while the outcome cannot be determined.
pub async fn list_settled<D: BlockDevice>(
    pool: &Pool<D>,
    kind: &str,
) -> Result<Vec<DocumentRecord>, PoolError> {
    find(pool, kind, |_| true).await
}

/// As [`list_settled`], but it copies only those that are `wanted`. That runs under the pool's lock.
///
/// # Errors
/// As for [`list_settled`].
pub async fn find<D: BlockDevice>(
    pool: &Pool<D>,
    kind: &str,
    wanted: impl Fn(&DocumentRecord) -> bool,
) -> Result<Vec<DocumentRecord>, PoolError> {
    Ok(pool.settled_first().await?.documents(kind, wanted))
}

/// The document of a kind and name.
pub async fn get<D: BlockDevice>(pool: &Pool<D>, kind: &str, name: &str) -> Option<DocumentRecord> {
    let inner = pool.inner.lock_first().await;
    inner
        .documents(kind, |document| document.name == name)
        .pop()
}

/// Durably sets the content of the document with this kind and name, which has no extents. Nothing is written if the
/// content is unchanged.
///
/// # Errors
/// As for [`put`].
pub async fn keep<D: BlockDevice>(
    pool: &Pool<D>,
    kind: &str,
    name: &str,
    body: Vec<u8>,
) -> Result<(), PoolError> {
    let kept = find(pool, kind, |document| document.name == name);
    let kept = kept.await?.pop();
    if kept.as_ref().is_some_and(|kept| kept.body == body) {
        return Ok(());
    }
    put(
        pool,
        DocumentRecord {
            uuid: kept.map_or_else(fresh_uuid, |kept| kept.uuid),
            kind: kind.to_owned(),
            name: name.to_owned(),
            extents: Vec::new(),
            body,
        },
    )
    .await
}

/// Durably creates a document, or replaces the one with its UUID. It may keep its old extents and add the one from
/// `reserve`. Extents that it drops are freed.
///
/// # Errors
/// [`PoolError::NameTaken`] when another one of its kind has the name, [`PoolError::InvalidDocument`],
/// [`PoolError::ConfigFull`]; the document is as before then.
pub async fn put<D: BlockDevice>(pool: &Pool<D>, record: DocumentRecord) -> Result<(), PoolError> {
    let mut inner = pool.settled_first().await?;
    let had = inner.config()?.documents.get(&record.uuid);
    let same = had.is_some_and(|had| had.extents == record.extents);
    let _quorum = if same || (had.is_none() && record.extents.is_empty()) {
        // A commit that decides a fence does not wait for a quorum device that hangs.
        None
    } else {
        drop(inner);
        let quorum = quorum::turn(pool).await;
        inner = pool.settled_first().await?;
        Some(quorum)
    };
    let config = inner.config()?;
    check(config, &record)?;
    let old = config.documents.get(&record.uuid);
    let had: Vec<Extent> = old.map_or_else(Vec::new, |old| old.extents.clone());
    let reserved = inner.quorum_regions.get(&record.uuid);
    let is_reserved =
        |extent: &Extent| reserved.is_some_and(|reserved| reserved.extents().contains(extent));
    let (added, kept): (Vec<Extent>, Vec<Extent>) = record
        .extents
        .iter()
        .partition(|extent| !had.contains(extent));
    if !added.iter().all(is_reserved) {
        return Err(PoolError::InvalidDocument {
            problem: "it has an extent that was not reserved for it".into(),
        });
    }
    let gone: Vec<Extent> = had.into_iter().filter(|old| !kept.contains(old)).collect();
    let freed = inner.space.hold(gone);
    let uuid = record.uuid;
    inner
        .commit(vec![Change::Document(Box::new(record))])
        .await?;
    freed.freed();
    if !added.is_empty()
        && let Some(reserved) = inner.quorum_regions.remove(&uuid)
    {
        reserved.committed();
    }
    Ok(())
}

/// Refuses while the configuration has no room for additions. A document that also records fences may use the reserve, so
/// its owner asks this before it adds anything else.
///
/// # Errors
/// [`PoolError::ConfigFull`].
pub async fn check_room<D: BlockDevice>(pool: &Pool<D>) -> Result<(), PoolError> {
    let inner = pool.inner.lock_first().await;
    match inner.config.as_ref().map(|store| store.space()) {
        Some(space) if space.used_bytes >= space.size_bytes => {
            Err(pool_config::ConfigError::Full(space).into())
        }
        _ => Ok(()),
    }
}

/// Removes a document and frees its extents. It is no error if the document does not exist.
///
/// # Errors
/// [`PoolError`]; the document is as before then.
pub async fn remove<D: BlockDevice>(pool: &Pool<D>, uuid: Uuid) -> Result<(), PoolError> {
    let _quorum = quorum::turn(pool).await;
    let mut inner = pool.settled_first().await?;
    let Some(record) = inner.config()?.documents.get(&uuid) else {
        return Ok(());
    };
    let extents = record.extents.clone();
    let freed = inner.space.hold(extents);
    inner.commit(vec![Change::Remove(uuid)]).await?;
    freed.freed();
    Ok(())
}

impl<D: BlockDevice> Inner<D> {
    /// Copies of the documents of a kind that are `wanted`, by name.
    fn documents(
        &self,
        kind: &str,
        wanted: impl Fn(&DocumentRecord) -> bool,
    ) -> Vec<DocumentRecord> {
        let all = self
            .config
            .iter()
            .flat_map(|store| store.config().documents.values());
        let found = all.filter(|record| record.kind == kind && wanted(record));
        let mut found: Vec<_> = found.cloned().collect();
        found.sort_by(|a, b| a.name.cmp(&b.name));
        found
    }

    /// The display names of the documents that have an extent on a device.
    pub(super) fn documents_on(&self, device: Uuid) -> Vec<String> {
        self.config
            .as_ref()
            .map_or_else(Vec::new, |store| documents_on(store.config(), device))
    }
}

/// The display names of the documents that have an extent on a device, such as `domain NAME (quorum)`.
pub(super) fn documents_on(config: &Config, device: Uuid) -> Vec<String> {
    let all = config.documents.values();
    let mut names: Vec<String> = all
        .filter(|record| record.extents.iter().any(|extent| extent.device == device))
        .map(|record| format!("{} {} (quorum)", record.kind, record.name))
        .collect();
    names.sort();
    names
}

pub(super) fn check(config: &Config, record: &DocumentRecord) -> Result<(), PoolError> {
    super::check_name("document", &record.kind)?;
    super::check_owned_name("document", &record.name)?;
    let wrong = |problem: String| Err(PoolError::InvalidDocument { problem });
    if record.body.len() > MAX_DOCUMENT_BYTES {
        return wrong(format!(
            "it has {} bytes, and at most {MAX_DOCUMENT_BYTES} are kept",
            record.body.len()
        ));
    }
    let uuid = record.uuid;
    if uuid == config.pool.uuid
        || config.devices.contains_key(&uuid)
        || config.volumes.contains_key(&uuid)
    {
        return wrong(format!("its identity {uuid} is that of something else"));
    }
    let mut others = config.documents.values().filter(|other| other.uuid != uuid);
    if others.any(|other| (&other.kind, &other.name) == (&record.kind, &record.name)) {
        return Err(PoolError::NameTaken {
            what: "document",
            name: record.name.clone(),
        });
    }
    Ok(())
}
