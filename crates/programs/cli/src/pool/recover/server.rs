//! `ringfence pool recover --lost`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use api::commands;
use api::failure::Failure;
use api::model::ServerRecovery;
use pool_model::recovery::{Surviving, SurvivingVolume};

use super::RecoverArgs;
use crate::Context;
use crate::confirm::{confirm, show_first};
use crate::output::{fields, names, table};
use crate::place;

/// How long the restart and the recovery of the keys may take.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long the lost devices may take to leave after that. One that a volume or a domain still needs stays.
const DEVICES_PATIENCE: Duration = Duration::from_secs(15);

pub(super) fn run(context: &Context, args: &RecoverArgs) -> Result<(), Failure> {
    let paths = args.paths.iter();
    let paths = paths.map(|path| context.absolute(place::split(path).1));
    let paths: Vec<PathBuf> = paths.collect::<Result<_, _>>()?;
    let ask = |dry_run| {
        context.ask(commands::ServerRecover {
            lost: args.lost.clone(),
            paths: paths.clone(),
            keep_snapshots: args.keep_snapshots,
            accept_older_data: args.accept_older_data,
            dry_run,
        })
    };
    let plan = ask(true)?;
    // The dry run has changed nothing, and has found this server's name.
    let why = format!("the pool would continue on {}", plan.server);
    for path in &args.paths {
        place::on_server(path, Some(&plan.server), &why)?;
    }
    if args.dry_run {
        return context.output.show(&plan, describe);
    }
    show_first(context, &describe(&plan));
    // The daemon refuses older data that was not accepted, so nobody is asked in vain.
    let is_refused =
        !args.accept_older_data && plan.volumes.iter().any(|it| it.data == Surviving::Older);
    if !args.yes && !is_refused {
        let lost = plan.lost.join(",");
        confirm(
            &format!("the names of the servers and the witness that stay off ({lost})"),
            &lost,
        )?;
    }
    let done = ask(false)?;
    if !comes_true(PATIENCE, || is_served(context, &done)) {
        return Err(Failure::failed(
            "the recovery has begun, but not all of its volumes are served yet",
        )
        .advise(
            "'ringfence health' shows why; the recovery continues by itself, also after a restart",
        ));
    }
    let has_left = comes_true(DEVICES_PATIENCE, || {
        let devices = context.ask(commands::DeviceList {})?;
        Ok(devices
            .iter()
            .all(|it| !done.devices_lost.contains(&it.name)))
    });
    context.output.show(&done, |done| {
        let mut text = format!("{} serves the pool alone.", done.server);
        if !done.has_majority {
            text += " The keys are marked as recovered: check the grants and fences, and see 'ringfence health'.";
        }
        if !has_left {
            text += &format!(
                "\nA lost device stays until nothing is on it ('ringfence device list'). Delete a volume that has no copy here, and \
                 move a quorum device: '{}'.",
                advice::command!("domain quorum DOMAIN --device {}", done.devices.first().map_or("NAME", String::as_str))
            );
        }
        text + "\nLet a new server and a witness join with 'ringfence server invite', and then run 'ringfence pool protect'."
    })
}

/// Whether the restarted daemon serves every volume of which it has a copy.
fn is_served(context: &Context, plan: &ServerRecovery) -> Result<bool, Failure> {
    if !matches!(&context.ask(commands::MachineList {})?[..], [only] if only.serving) {
        return Ok(false);
    }
    let has_data = |name: &str| {
        plan.volumes
            .iter()
            .any(|it| it.volume == name && it.data != Surviving::Nothing)
    };
    let unserved = context.ask(commands::PoolShow {})?.volumes_not_served;
    Ok(!unserved.iter().any(|name| has_data(name)))
}

/// Asks until the answer is yes. A daemon that restarts gives errors.
fn comes_true(patience: Duration, ask: impl Fn() -> Result<bool, Failure>) -> bool {
    let deadline = Instant::now() + patience;
    while !matches!(ask(), Ok(true)) {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    true
}

fn describe(plan: &ServerRecovery) -> String {
    let addresses: Vec<String> = plan.addresses.iter().map(ToString::to_string).collect();
    let mut rows = vec![
        ("Pool", plan.pool.clone()),
        (
            "Continues on",
            format!("{} with {}", plan.server, names(&plan.devices)),
        ),
        ("Configuration", format!("sequence {}", plan.sequence)),
        ("Removed", names(&plan.lost)),
        ("Devices removed", names(&plan.devices_lost)),
        ("Addresses kept", names(&addresses)),
    ];
    if !plan.devices_missing.is_empty() {
        rows.push(("OWN DEVICES MISSING", names(&plan.devices_missing)));
    }
    let mut parts = vec![fields(&rows)];
    if !plan.volumes.is_empty() {
        parts.push(table(
            &["VOLUME", "DATA", "SNAPSHOTS"],
            &[],
            plan.volumes.iter().map(row),
        ));
    }
    let has_complete_loss =
        |it: &SurvivingVolume| it.data == Surviving::Complete && it.snapshots_lost > 0;
    if !plan.has_majority && plan.volumes.iter().any(has_complete_loss) {
        parts.push(
            "To keep the snapshots of complete copies, add --keep-snapshots. That is safe unless a snapshot was deleted or\n\
             lost in the last minute before the failure: such a snapshot may return with wrong data."
                .to_owned(),
        );
    }
    if !plan.has_majority {
        parts.push(
            "If the pool was served while this server was away, THOSE WRITES, REVOKED GRANTS AND FENCES ARE LOST, and this\n\
             server cannot tell. If the disks of another server still exist, compare their sequence first: see\n\
             docs/operators/two-servers.md. The keys are marked as recovered, so guests get errors until they register again."
                .to_owned(),
        );
    }
    parts.push(
        "The removed copies can no longer repair damaged blocks. Without a majority, or in an older copy, guests then read\n\
         those blocks as if they were good. If any are known, the daemon's log names them now."
            .to_owned(),
    );
    parts.push("The other servers must stay off. Together with the witness or a third server, one could serve the pool a second time.".to_owned());
    parts.join("\n\n")
}

fn row(volume: &SurvivingVolume) -> Vec<String> {
    let data = match volume.data {
        Surviving::Complete => "a complete copy",
        Surviving::Older => "OLDER: it has missed writes, and may be a mixture of old and new data",
        Surviving::Nothing => "NO COPY HERE: it will not be served",
    };
    let snapshots = match (volume.snapshots_kept, volume.snapshots_lost) {
        (0, 0) => "-".to_owned(),
        (kept, 0) => format!("{kept} kept"),
        (_, lost) => format!("{lost} GIVEN UP"),
    };
    vec![volume.volume.clone(), data.to_owned(), snapshots]
}
