//! `ringfence demo`: the main job, end to end, in a terminal.
//!
//! A real daemon (this binary as a child process) serves a volume on two file-backed devices; three initiators log
//! in over real iSCSI, register, write, are split, and one is fenced; the daemon is killed and the keys are found
//! again. Then an NVMe host fences one of them.
//!
//! Nothing is faked: a step that does not come out as told fails the demo.

mod daemon;
mod failover;
mod narrator;
mod protocols;
mod stage;
mod story;
mod vm;

use std::time::Instant;

use api::failure::Failure;
use cli::demo::DemoArgs;
use host::output::Output;
use narrator::Narrator;
use stage::Stage;

/// Runs the demo.
pub fn run(output: Output, options: &DemoArgs) -> Result<(), Failure> {
    if output.json {
        return Err(Failure::usage("the demo has no JSON output"));
    }
    let begun = Instant::now();
    let narrator = Narrator::new(!options.fast);
    let stage = Stage::new()?;
    match options.failover {
        true => failover::tell(&narrator, &stage)?,
        false => story::tell(&narrator, &stage)?,
    }
    drop(stage);
    // After 'cargo demo', the program is not in the PATH.
    let program = std::env::args_os().next().unwrap_or("ringfence".into());
    let program = program.display();
    narrator.say(&format!(
        "\nDone in {:.1} s; nothing is running any more, and all files are removed.\n\n\
         Your turn. Start a daemon, and open its web UI at http://localhost:3263 with the token that the second line prints:\n\n  \
         {program} --state ./trial serve --http 127.0.0.1 &\n  \
         {program} --state ./trial token add me --role admin\n\n\
         docs/operators/start.md leads from there to a fenced disk on two servers.",
        begun.elapsed().as_secs_f32()
    ));
    Ok(())
}
