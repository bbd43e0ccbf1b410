//! The disks of a cluster of guests.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::words::words;

words! {
    /// What fences the guests of a cluster. `docs/operators/fencing.md` compares them.
    #[derive(clap::ValueEnum)]
    pub enum ClusterSoftware {
        /// Pacemaker with fence_scsi or fence_mpath, also with GFS2
        Pacemaker => "pacemaker",
        /// Pacemaker with fence_ringfence
        FenceRingfence => "fence-ringfence",
        /// Your own software with 'ringfence node'
        Node => "node",
        /// A Windows failover cluster, also with SQL Server
        Windows => "windows",
        /// Oracle RAC
        OracleRac => "oracle-rac",
        /// SBD or sanlock
        Sbd => "sbd",
    }
}

impl ClusterSoftware {
    /// Whether it needs a fence domain. The others decide by themselves, and a second decision could fence both halves.
    pub fn needs_domain(self) -> bool {
        matches!(self, Self::Pacemaker | Self::FenceRingfence | Self::Node)
    }
}

/// The disks of a cluster, and the guests that use them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Cluster {
    /// Its name.
    pub name: String,
    /// What fences its guests.
    pub software: ClusterSoftware,
    /// Its volumes.
    pub volumes: Vec<String>,
    /// The initiators of its guests.
    pub initiators: Vec<String>,
    /// Its fence domain. Null if its software needs none.
    pub domain: Option<String>,
}
