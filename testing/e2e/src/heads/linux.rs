//! Linux's initiator with its default settings, in a guest, while heads change. No error reaches the program that writes there.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::guest::TARGET;
use super::{Blow, Cluster, network::POOL_ADDRESS};
use crate::context::Context;
use crate::targets::Target;
use crate::vm::accelerator;
use crate::vm::guest::Guest;
use tools::guest_image::Image;

/// The name of the scenario.
pub const NAME: &str = "takeover";
const WRITER: &str = include_str!("../../vm/writer.py");
/// How often each blow is struck.
const ROUNDS: u32 = 4;
const BLOWS: [Blow; 5] = [
    Blow::RestartInPlace,
    Blow::Kill,
    Blow::CutOff,
    Blow::Freeze,
    Blow::Switch,
];

/// The scenario.
///
/// # Errors
/// The guest saw an error, or something that was answered is not there.
pub fn run(context: &Context) -> Result<String> {
    let image = Image::obtain()?;
    let folder = context.folder("takeover")?;
    let mut cluster = Cluster::start(context, &folder, &[])?;
    let accelerator = accelerator::choose(&image, &folder);
    let (hub, seat) = (cluster.network.hub(), cluster.network.seat(1)?);
    let mut guest = Guest::start(&image, accelerator, hub, &seat, 1, &folder, &[])?;
    guest.wait_ready()?;
    // As the documents say: whoever asks at the address of the pool logs in to everything that it is told.
    guest.ok(&format!(
        "iscsiadm -m discovery -t sendtargets -p {POOL_ADDRESS} && iscsiadm -m node --login"
    ))?;
    let disk = format!("/dev/disk/by-path/ip-{POOL_ADDRESS}:3260-iscsi-{TARGET}-lun-0");
    guest.wait_for_path(&disk)?;
    let sessions = guest.ok("iscsiadm -m session")?;
    ensure!(
        sessions.lines().count() == 1,
        "the guest is to use the address of the pool alone:\n{sessions}"
    );
    guest.ok(&format!(
        "mkdir -p /run/writer && cd /run/writer && cat > writer.py << 'END'\n{WRITER}\nEND\n\
         (setsid python3 writer.py {disk} > log 2>&1 &)"
    ))?;
    ask(&mut guest)?;
    let mut pauses: BTreeMap<String, Vec<f32>> = BTreeMap::new();
    let mut written = 0;
    for _ in 0..context.rounds.unwrap_or(ROUNDS) {
        for blow in BLOWS {
            let done = cluster.strike(blow, || ()).and_then(|()| ask(&mut guest));
            let (number, pause) = done.with_context(|| {
                let told = guest.run("dmesg | tail -n 20; cat /run/writer/log");
                let told = told.map_or_else(|error| error.to_string(), |told| told.text);
                let logs = cluster.heads.iter().map(Target::log_tail);
                format!("{blow:?}\n{told}\n{}", logs.collect::<Vec<_>>().join("\n"))
            })?;
            ensure!(number > written, "after {blow:?} nothing more was written");
            written = number;
            pauses.entry(format!("{blow:?}")).or_default().push(pause);
        }
    }
    let mut words = format!("{written} writes answered; longest pause (median/worst):");
    for (blow, mut pauses) in pauses {
        pauses.sort_by(f32::total_cmp);
        let (median, worst) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
        write!(words, " {blow} {median:.1}/{worst:.1} s,")?;
    }
    Ok(words.trim_end_matches(',').to_owned())
}

/// What the writer says: how much it has written, and its longest pause in seconds since it was asked last.
fn ask(guest: &mut Guest) -> Result<(u64, f32)> {
    let script = "cd /run/writer && rm -f answer && touch ask && until [ -e answer ]; do sleep 0.1; done && cat answer";
    let answer = guest.run_within(script, Duration::from_secs(60))?.text;
    let mut words = answer.trim().splitn(3, ' ');
    let mut word = || words.next().unwrap_or_default();
    let (number, pause, problems) = (word().parse(), word().parse(), word());
    ensure!(problems.is_empty(), "the guest was told: {problems}");
    let number = number.with_context(|| answer.clone())?;
    Ok((number, pause.with_context(|| answer.clone())?))
}
