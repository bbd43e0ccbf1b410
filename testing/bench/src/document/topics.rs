//! The tables of the page, and the rows that are repeated at its top and in the README.

/// The subject of one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Topic {
    /// The name in the marker above the table.
    pub key: &'static str,
    /// The heading of the column that ringfence is compared with.
    pub other: &'static str,
}

const fn topic(key: &'static str, other: &'static str) -> Topic {
    Topic { key, other }
}

pub const ISCSI: Topic = topic("iscsi", "tgt");
pub const DURABLE: Topic = topic("durable", "tgt or fio");
pub const RESERVATIONS: Topic = topic("reservations", "tgt");
pub const FENCE: Topic = topic("fence", "loop on tgt");
pub const SPDK_MEMORY: Topic = topic("spdk-memory", "SPDK");
pub const SPDK_DISK: Topic = topic("spdk-disk", "SPDK");
pub const NVME: Topic = topic("nvme", "comparison");
pub const CONDITIONS: Topic = topic("conditions", "without the condition");
pub const CACHE: Topic = topic("cache", "comparison");
pub const CORES: Topic = topic("cores", "on one processor");
pub const NETWORK: Topic = topic("network", "the LUN itself");
pub const LAYER: Topic = topic("layer", "plain files");
pub const MOVES: Topic = topic("moves", "comparison");
pub const SERVERS: Topic = topic("servers", "comparison");
pub const SNAPSHOTS: Topic = topic("snapshots", "comparison");
pub const TENANTS: Topic = topic("tenants", "comparison");
pub const WEB: Topic = topic("web", "comparison");
pub const MEMORY: Topic = topic("memory", "tgt");
pub const MANY: Topic = topic("many", "-");
pub const METRICS: Topic = topic("metrics", "without metrics");

/// In the order of the page.
pub const ALL: [Topic; 20] = [
    ISCSI,
    DURABLE,
    RESERVATIONS,
    FENCE,
    SPDK_MEMORY,
    SPDK_DISK,
    NVME,
    CONDITIONS,
    CACHE,
    CORES,
    NETWORK,
    LAYER,
    MOVES,
    SERVERS,
    SNAPSHOTS,
    TENANTS,
    WEB,
    MEMORY,
    MANY,
    METRICS,
];

/// A row of a table that is repeated at the top of the page.
#[derive(Debug)]
pub struct Headline {
    pub topic: Topic,
    /// The row's name in its table.
    pub row: &'static str,
    /// A name that is clear without that table.
    pub name: &'static str,
    /// What ringfence is compared with.
    pub other: &'static str,
}

/// The README shows this many of the headlines, from the first.
pub const IN_README: usize = 6;

pub const HEADLINES: [Headline; 10] = [
    Headline {
        topic: ISCSI,
        row: "random 4 KiB reads, depth 32, IOPS",
        name: "cached random 4 KiB reads, depth 32, IOPS",
        other: "tgt",
    },
    Headline {
        topic: ISCSI,
        row: "random 4 KiB writes, depth 32, IOPS",
        name: "cached random 4 KiB writes, depth 32, IOPS",
        other: "tgt",
    },
    Headline {
        topic: ISCSI,
        row: "sequential 256 KiB reads, depth 8, IOPS",
        name: "cached sequential 256 KiB reads, depth 8, IOPS",
        other: "tgt",
    },
    Headline {
        topic: ISCSI,
        row: "sequential 256 KiB writes, depth 8, IOPS",
        name: "cached sequential 256 KiB writes, depth 8, IOPS",
        other: "tgt",
    },
    Headline {
        topic: RESERVATIONS,
        row: "PREEMPT, µs (limit: 1 × write + fdatasync)",
        name: "time of a durable PREEMPT, µs",
        other: "tgt, not durable",
    },
    Headline {
        topic: FENCE,
        row: "1000 volumes, ms (loop: one process per volume)",
        name: "time to fence a machine on 1,000 volumes, ms",
        other: "tgt, one process per volume",
    },
    Headline {
        topic: DURABLE,
        row: "durable 4 KiB writes, depth 32, IOPS",
        name: "durable random 4 KiB writes, depth 32, IOPS",
        other: "tgt",
    },
    Headline {
        topic: SPDK_MEMORY,
        row: "random 4 KiB reads, depth 32, IOPS",
        name: "cached random 4 KiB reads on one processor, depth 32, IOPS",
        other: "SPDK",
    },
    Headline {
        topic: SPDK_DISK,
        row: "random 4 KiB reads, depth 1, IOPS",
        name: "direct random 4 KiB reads on one processor, depth 1, IOPS",
        other: "SPDK",
    },
    Headline {
        topic: MOVES,
        row: "migration, MiB/s (compared with dd)",
        name: "migration of a volume, MiB/s",
        other: "dd",
    },
];
