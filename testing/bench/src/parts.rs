//! The parts of the benchmark. Each published part has one block in `docs/benchmarks.md`.

use clap::ValueEnum;

/// In the order in which they run: first those that the README shows, then the other published ones, then those for developers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, ValueEnum)]
pub enum Part {
    /// Two servers on files in memory, compared with SPDK's RAID-1 over NVMe/TCP (--spdk)
    Raid,
    /// The default volume on two servers, compared with a minimal C program and another build (--baseline). Requires root
    Floor,
    /// Scattered writes on two servers, compared with a minimal C program, and a mix with reads during a resync
    Database,
    /// iSCSI on files in memory, compared with SPDK (--spdk) or another build (--baseline)
    Cached,
    /// Fencing a guest on many volumes, compared with loops of PREEMPT on SPDK and tgt
    Fence,
    /// Two servers and a witness, compared with a single server. Requires root
    Servers,
    /// The pause when a server dies in a large pool, and in a planned switch. Requires root
    Failover,
    /// iSCSI with direct I/O on a disk, compared with SPDK (--spdk) or another build (--baseline)
    Direct,
    /// Writes that are on the disk when they are acknowledged, compared with tgt and fio
    Durable,
    /// NVMe/TCP, compared with SPDK (--spdk)
    Nvme,
    /// Volumes with snapshots, compared with volumes without, with qcow2 and with dd
    Snapshots,
    /// Thin volumes, compared with thick ones, with SPDK (--spdk) and with qcow2
    Thin,
    /// A mirror with checksums, compared with the same mirror without
    Checksums,
    /// Replication to another site, compared with qemu-img over NBD, and on a slow link
    Replication,
    /// Migration, new copies and resynchronization compared with dd, and the effect of a migration on a client
    Moves,
    /// Pools with thousands of volumes
    Many,
    /// Persistent reservations, compared with SPDK and tgt
    Reservations,
    /// iSCSI on all processors, compared with tgt or another build (--baseline)
    Tgt,
    /// Memory for sessions and volumes, compared with tgt or another build (--baseline)
    Memory,
    /// The cost of digests, many sessions, many volumes and a large volume
    Conditions,
    /// Two processors, compared with one
    Cores,
    /// A volume on a disk over the network, compared with that disk
    Network,
    /// Volumes compared with plain files, in one process
    Layer,
    /// The effect of earlier writes on a cached file on a disk. Requires root
    History,
    /// Rate limits under overload, and pools with many tenants
    Tenants,
    /// Fences, grants and lists while 500 clones fill or a disk fails, compared with an idle pool. Requires root
    Busy,
    /// A new volume of 1 TiB on a slow disk, and a clone of 4 TiB with little data. Requires root
    Large,
    /// I/O, a fence, a resync and a failover, compared with the last release, which it builds
    Release,
    /// The web UI in Chromium, with 10,000 volumes
    Web,
    /// The cost of collecting metrics. It builds ringfence a second time
    Metrics,
}

impl Part {
    /// The name for `--part`, and in the marker of its block.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }

    /// The parts that help to choose or size a system. They run when no part is named.
    pub fn published() -> impl Iterator<Item = Self> {
        Self::all().filter(|part| part.is_published())
    }

    pub fn is_published(self) -> bool {
        self <= Self::Many
    }

    pub fn is_in_readme(self) -> bool {
        HEADLINES.iter().any(|headline| headline.part == self)
    }

    /// The default number of rounds, and the seconds of a run.
    pub fn rounds_and_seconds(self) -> (u32, f64) {
        match self {
            // Each round fills the region log first, and a run must outlast its first evictions.
            Self::Database => (3, 2.0),
            _ if self.is_in_readme() => (7, 0.5),
            _ => (5, 0.3),
        }
    }

    /// The share of the processors' time that others may take. A hypervisor that emulates the disk takes its time for that from
    /// busy processors: up to a fifth with direct I/O at depth 32.
    pub fn tolerance_percent(self) -> u32 {
        match self {
            Self::Direct
            | Self::Servers
            | Self::Floor
            | Self::Database
            | Self::Snapshots
            | Self::Thin
            | Self::Checksums
            | Self::Replication
            | Self::Moves
            | Self::Network
            | Self::Layer
            | Self::Tenants
            | Self::Many
            | Self::Busy
            | Self::Failover
            | Self::Large
            | Self::Release => 30,
            _ => 5,
        }
    }

    /// Whether SPDK is among its peers.
    pub fn uses_spdk(self) -> bool {
        matches!(
            self,
            Self::Cached
                | Self::Direct
                | Self::Reservations
                | Self::Fence
                | Self::Nvme
                | Self::Raid
                | Self::Thin
        )
    }
}

/// A row of the page that the README repeats.
#[derive(Debug)]
pub struct Headline {
    pub part: Part,
    /// The row's name. Of several rows with this name, the README shows the first.
    pub row: &'static str,
    /// A name that is clear without the text around the row's table.
    pub name: &'static str,
}

pub const HEADLINES: [Headline; 6] = [
    Headline {
        part: Part::Raid,
        row: "the default volume, 4 KiB writes, depth 32, IOPS",
        name: "default volume in memory, 4 KiB writes, depth 32, IOPS",
    },
    Headline {
        part: Part::Raid,
        row: "the default volume, 256 KiB writes, depth 8, IOPS",
        name: "default volume in memory, 256 KiB writes, depth 8, IOPS",
    },
    Headline {
        part: Part::Floor,
        row: "files, 4 KiB writes, depth 32, IOPS",
        name: "default volume on a disk, 4 KiB writes within 128 MiB, depth 32, IOPS",
    },
    Headline {
        part: Part::Database,
        row: "200 GiB, 4 KiB writes, depth 32, IOPS",
        name: "default volume on a disk, 4 KiB writes over 200 GiB, depth 32, IOPS",
    },
    Headline {
        part: Part::Cached,
        row: "random 4 KiB reads, depth 32, IOPS",
        name: "one copy in memory, 4 KiB reads, depth 32, IOPS",
    },
    Headline {
        part: Part::Fence,
        row: "1,000 volumes, volumes per second",
        name: "durable fence of a guest on 1,000 volumes, volumes per second",
    },
];
