//! `ringfence cluster`.

use std::collections::BTreeMap;

use api::commands;
use api::failure::Failure;
use api::model::{Cluster, ClusterSoftware};
use api::names::{iscsi_names, object_name};
use api::size::parse_size_not_zero;
use clap::{ArgGroup, Args};

use crate::Context;
use crate::output::{fields, names};

/// `cluster`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("new").args(["disks", "guests"]).multiple(true).required(true)))]
#[command(after_help = "Examples:
  ringfence cluster web --for pacemaker --disk data=100G --disk logs=10G \\
      --guest vm1=iqn.2026-11.com.example:vm1 --guest vm2=iqn.2026-11.com.example:vm2
  ringfence cluster web --disk archive=1T                          adds a disk
  ringfence cluster web --guest vm3=iqn.2026-11.com.example:vm3    adds a guest

It creates the volumes and lets all guests write to them. For pacemaker, fence-ringfence and node it also creates a fence domain with \
the cluster's name, whose members are the guests. What exists already stays, so you can repeat the command after a failure.")]
pub struct ClusterArgs {
    /// A name for the cluster: letters, digits, '-', '_', '.'
    #[arg(value_parser = object_name)]
    pub name: String,
    /// The cluster software. It is required for a new cluster
    #[arg(long = "for", value_name = "SOFTWARE")]
    pub software: Option<ClusterSoftware>,
    /// A new volume. Repeat the option for more
    #[arg(long = "disk", value_name = "NAME=SIZE", value_parser = disk)]
    pub disks: Vec<(String, u64)>,
    /// A guest, with its iSCSI names or host NQNs separated by commas. Repeat the option for more
    #[arg(long = "guest", value_name = "NAME=INITIATOR", value_parser = guest)]
    pub guests: Vec<(String, Vec<String>)>,
    /// The copies of each new volume [default: 1, or 2 if two servers have disks]
    #[arg(long, value_name = "N", value_parser = crate::new_volume::mirrors)]
    pub copies: Option<usize>,
    /// Take space only for the chunks that are written. Writes can fail when the pool is full
    #[arg(long)]
    pub thin: bool,
}

fn disk(text: &str) -> Result<(String, u64), String> {
    let (name, size) = text
        .split_once('=')
        .ok_or("write NAME=SIZE, such as data=100G")?;
    Ok((object_name(name.trim())?, parse_size_not_zero(size)?))
}

fn guest(text: &str) -> Result<(String, Vec<String>), String> {
    let (name, initiators) = text
        .split_once('=')
        .ok_or("write NAME=INITIATOR, such as vm1=iqn.2026-11.com.example:vm1")?;
    Ok((object_name(name.trim())?, iscsi_names(initiators)?))
}

/// Carries `cluster` out.
pub fn run(context: &Context, args: ClusterArgs) -> Result<(), Failure> {
    let (mut disks, mut guests) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
    for (name, size_bytes) in args.disks {
        if disks.insert(name.clone(), size_bytes).is_some() {
            return Err(Failure::usage(format!("disk {name} is named twice")));
        }
    }
    for (name, initiators) in args.guests {
        if guests.insert(name.clone(), initiators).is_some() {
            return Err(Failure::usage(format!("guest {name} is named twice"))
                .advise("separate the initiators of one guest with commas"));
        }
    }
    let request = commands::ClusterAdd {
        name: args.name,
        software: args.software,
        disks,
        guests,
        copies: args.copies,
        thin: args.thin,
    };
    context.output.show(&context.ask(request)?, describe)
}

fn describe(cluster: &Cluster) -> String {
    let page = match cluster.software {
        ClusterSoftware::Pacemaker => "pacemaker.md#fence_scsi",
        ClusterSoftware::FenceRingfence => "pacemaker.md#fence_ringfence",
        ClusterSoftware::Node => "node.md",
        ClusterSoftware::Windows => "windows.md",
        ClusterSoftware::OracleRac => "oracle-rac.md",
        ClusterSoftware::Sbd => "sbd-sanlock.md",
    };
    let rows = [
        (
            "Cluster",
            format!("{}, for {}", cluster.name, cluster.software),
        ),
        ("Disks", names(&cluster.volumes)),
        ("Initiators", names(&cluster.initiators)),
        (
            "Fence domain",
            cluster
                .domain
                .clone()
                .unwrap_or_else(|| "none; the cluster software fences".to_owned()),
        ),
    ];
    format!(
        "{}\n\n'{}' shows how a guest logs in. Then set up the fencing: docs/operators/{page}",
        fields(&rows),
        advice::command!(
            "volume connection {}",
            cluster.volumes.first().map_or("VOLUME", |it| it)
        )
    )
}
