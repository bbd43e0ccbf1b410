//! Records of the pool that this version cannot read. Such a record is never treated as empty, and never overwritten. The
//! features that need it stop working until an operator discards it, or runs the version that wrote it.

use std::sync::Arc;

use api::events::{Event, Operator};
use api::failure::Failure;
use api::health::Level;
use api::model::Pool;
use cluster::target_ports;
use monitoring::health::Finding;
use uuid::Uuid;
use volume_manager::config::{DocumentRecord, RepairRecord};
use volume_manager::pool::documents;

use super::{PoolOps, backups};
use crate::domains::{boots, certificates};
use crate::explain::explain;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    PoolDiscardRecord { record } => self.whole_pool.discard_record(&record, operator),
}

/// A kind of record in the pool, such as the target ports, that `pool discard-record` can discard if it is unreadable. It is
/// stored in the pool's documents of the kind `kind`.
struct Record {
    /// What operators call it.
    name: &'static str,
    kind: &'static str,
    is_unreadable: fn(&DocumentRecord) -> bool,
    level: Level,
    /// The consequence if the record cannot be read, as text for health.
    effect: &'static str,
    /// What an operator does after discarding it.
    afterwards: &'static str,
}

static RECORDS: [Record; 5] = [
    Record {
        name: "target-ports",
        kind: target_ports::KIND.kind,
        is_unreadable: |it| it.name == target_ports::NAME && target_ports::KIND.decode(it).is_err(),
        level: Level::Critical,
        effect: "the servers' own iSCSI portals are closed",
        afterwards: "restart the daemon, and let the guests register again",
    },
    Record {
        name: "boots",
        kind: boots::KIND.kind,
        is_unreadable: |it| boots::KIND.decode(it).is_err(),
        level: Level::Critical,
        effect: "fence agents cannot unfence the members of a domain",
        afterwards: "make sure that each fenced guest restarts before it returns",
    },
    Record {
        name: "certificates",
        kind: certificates::KIND.kind,
        is_unreadable: |it| certificates::KIND.decode(it).is_err(),
        level: Level::Critical,
        effect: "the fence agents of a domain are refused",
        afterwards: "give each of its members a new certificate with 'ringfence client pacemaker'",
    },
    Record {
        name: "repair",
        kind: RepairRecord::KIND.kind,
        is_unreadable: |it| RepairRecord::is_document(it) && RepairRecord::KIND.decode(it).is_err(),
        level: Level::Warning,
        effect: "no automatic repair starts",
        afterwards: "run 'ringfence pool set --repair-after 10m'",
    },
    Record {
        name: "backups",
        kind: backups::KIND.kind,
        is_unreadable: |it| backups::KIND.decode(it).is_err(),
        level: Level::Warning,
        effect: "no backup is made",
        afterwards: "make a backup",
    },
];

impl PoolOps {
    /// The documents that cannot be read, in the order of [`RECORDS`].
    fn unreadable(&self) -> Result<Vec<(&'static Record, Uuid)>, Failure> {
        let pool = Arc::clone(&self.pool);
        self.threads.run(move || async move {
            let mut found = Vec::new();
            for record in &RECORDS {
                let documents = documents::list(&pool, record.kind).await.into_iter();
                found.extend(
                    documents
                        .filter(record.is_unreadable)
                        .map(|it| (record, it.uuid)),
                );
            }
            found
        })
    }

    /// One problem for each record that cannot be read.
    pub(in crate::operations) fn record_findings(&self) -> Result<Vec<Finding>, Failure> {
        let mut found = self.unreadable()?;
        found.dedup_by_key(|(record, _)| record.name);
        let findings = found.into_iter().map(|(record, _)| {
            let name = record.name;
            let what = format!(
                "the pool's record {name} cannot be read, so {}",
                record.effect
            );
            Finding::new("record-unreadable", name, record.level, what).advise(format!(
                "run the version that wrote it; or run '{}', and then {}",
                advice::command!("pool discard-record {}", name),
                record.afterwards
            ))
        });
        Ok(findings.collect())
    }

    fn discard_record(&self, name: &str, operator: &Operator) -> Result<Pool, Failure> {
        let _shared = self.locks.shared()?;
        let mut found = self.unreadable()?;
        found.retain(|(record, _)| record.name == name);
        if found.is_empty() {
            return Err(Failure::not_found(format!(
                "the pool has no unreadable record named {}",
                name.escape_debug()
            ))
            .advise("'ringfence health' names the records that cannot be read"));
        }
        for (_, uuid) in found {
            let pool = Arc::clone(&self.pool);
            self.threads
                .run(move || async move { documents::remove(&pool, uuid).await })?
                .map_err(|error| explain(&error))?;
        }
        self.audit.log().record(Event::RecordDiscarded {
            record: name.to_owned(),
            by: operator.clone(),
        });
        self.pool_show()
    }
}
