//! Background work as an operator and a guest see it, on slow disks that cannot deallocate and are full of old data.
//!
//! While a job must not end, long transfers of its disks crawl. Its pause or its rate limit then holds it, and the disks become
//! fast again.

mod clones;
pub mod guest;
mod kinds;
pub mod scene;
pub mod zeroing;

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use self::scene::Scene;
use crate::context::Context;

/// Limits a run to the cases whose names contain one of these texts, which are separated by commas.
const ONLY: &str = "RINGFENCE_CASES";
/// The cases mostly wait, so this many run at once. Each has its own daemon.
const TOGETHER: usize = 6;

type Case = fn(&mut Scene) -> Result<()>;

const CASES: [(&str, Case); 12] = [
    ("new-and-grown", zeroing::new_and_grown),
    ("many-clones", clones::many),
    ("receive", kinds::receive),
    ("clone-snapshot", clones::snapshot_while_paused),
    ("repair", kinds::repair),
    ("clone", kinds::clone),
    ("verify", kinds::verify),
    ("send", kinds::send),
    ("zero", kinds::zero),
    ("migrate", kinds::migrate),
    ("rollback", kinds::rollback),
    ("resync", kinds::resync),
];

/// The step.
///
/// # Errors
/// Those of all cases that fail.
pub fn run(context: &Context) -> Result<String> {
    context.ringfence()?;
    let is_wanted = |name: &str| {
        std::env::var(ONLY).map_or(true, |only| only.split(',').any(|part| name.contains(part)))
    };
    let cases: Vec<_> = CASES
        .into_iter()
        .filter(|(name, _)| is_wanted(name))
        .collect();
    ensure!(!cases.is_empty(), "{ONLY} matches no case");
    let faults = std::thread::scope(|scope| {
        let share = |first| {
            let own = cases.iter().skip(first).step_by(TOGETHER);
            scope.spawn(move || {
                own.filter_map(|(name, case)| run_case(context, name, *case).err())
                    .collect::<Vec<_>>()
            })
        };
        let threads: Vec<_> = (0..TOGETHER).map(share).collect();
        let faults = threads.into_iter().flat_map(|it| {
            it.join()
                .unwrap_or_else(|_| vec![anyhow!("a case has panicked")])
        });
        faults.map(|fault| format!("{fault:#}")).collect::<Vec<_>>()
    });
    if !faults.is_empty() {
        bail!("{}", faults.join("\n\n"));
    }
    Ok(format!("{} cases", cases.len()))
}

fn run_case(context: &Context, name: &str, case: Case) -> Result<()> {
    let (folder, begun) = (context.folder(name)?, std::time::Instant::now());
    let mut scene = Scene::start(context, &folder).with_context(|| name.to_owned())?;
    case(&mut scene)
        .map_err(|error| anyhow!("{name}: {error:#}\n{}", scene.lab.daemon.log_tail()))?;
    println!("{name}: {:.1} s", begun.elapsed().as_secs_f32());
    drop(scene);
    // The disks are in memory.
    Ok(std::fs::remove_dir_all(folder)?)
}
