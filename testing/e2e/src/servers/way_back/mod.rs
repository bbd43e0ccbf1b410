//! Every way back in `docs/operators/two-servers.md`. Each case breaks a pool of its own, and takes the repair commands from
//! what `health` or an error says. It ends with a healthy pool that has the newest surviving data, its old target name and its
//! old address. `RINGFENCE_FAULTS=reinstalled` runs only the cases whose names contain that text.

mod computers;
mod disks;
mod recovery;
mod scene;

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use self::scene::Scene;
use super::{is_wanted, seconds};
use crate::context::Context;
use crate::side_by_side::side_by_side;

/// The cases mostly wait, so several run at the same time.
const TOGETHER: usize = 3;

type Case = (&'static str, fn(&mut Scene) -> Result<()>);

const CASES: [Case; 20] = [
    ("reinstalled server", computers::reinstalled_server),
    ("renamed disks", disks::renamed),
    ("moved files", disks::moved_files),
    ("blank disk", disks::blank),
    ("two computers off", computers::two_off),
    ("two new addresses", computers::two_new_addresses),
    ("all new addresses", computers::all_new_addresses),
    ("lost witness", computers::lost_witness),
    ("witness down", computers::witness_down),
    ("lost server", computers::lost_server),
    ("two computers lost", recovery::two_lost),
    ("only current copy lost", recovery::only_current_copy_lost),
    ("only disks left", recovery::only_disks_left),
    ("first server without a witness", recovery::without_witness),
    ("quorum device lost", recovery::quorum_device_lost),
    ("crash in a recovery", recovery::crash),
    ("restore on one server", recovery::restore_on_one),
    ("restore on two servers", recovery::restore_on_two),
    ("disk away at the first join", disks::away_at_first_join),
    (
        "addresses on the witness",
        computers::new_addresses_on_witness,
    ),
];

/// Runs the cases.
///
/// # Errors
/// Some advice does not lead back.
pub fn run(context: &Context) -> Result<String> {
    let wanted = CASES.into_iter().filter(|(name, _)| is_wanted(name));
    let cases: Vec<(usize, Case)> = wanted.enumerate().collect();
    ensure!(!cases.is_empty(), "no case has such a name");
    side_by_side(&cases, TOGETHER, |(number, (name, case))| {
        let begun = Instant::now();
        let done = Scene::start(context, &format!("back{number}")).and_then(|mut scene| {
            let done = case(&mut scene).and_then(|()| scene.check_whole());
            done.map_err(|error| anyhow::anyhow!("{error:#}\n{}", scene.lab.logs()))
        });
        // The cause is printed now, because the step may be ended before its last case.
        let outcome = match &done {
            Ok(()) => "ok".to_owned(),
            Err(error) => format!(
                "FAILED: {}",
                error.to_string().lines().next().unwrap_or_default()
            ),
        };
        println!("{name}: {outcome} ({})", seconds(begun.elapsed()));
        done.context(*name)
    })?;
    Ok(format!("{} ways back", cases.len()))
}
