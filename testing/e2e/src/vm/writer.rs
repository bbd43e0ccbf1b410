//! A program in a guest that writes to a disk all the time, and reads each write back.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::guest::Guest;

const WRITER: &str = include_str!("../../vm/writer.py");

/// The writer of one guest.
pub struct Writer {
    /// How many writes were acknowledged when it was last asked.
    pub written: u64,
}

impl Writer {
    /// Starts it on a disk of the guest.
    pub fn start(guest: &mut Guest, disk: &str) -> Result<Self> {
        Self::start_with(guest, disk, 0.0)
    }

    /// The same with five writes a second, which leaves the guest's processor to other programs.
    pub fn start_slow(guest: &mut Guest, disk: &str) -> Result<Self> {
        Self::start_with(guest, disk, 0.2)
    }

    fn start_with(guest: &mut Guest, disk: &str, rest_s: f32) -> Result<Self> {
        guest.ok(&format!(
            "mkdir -p /run/writer && cd /run/writer && cat > writer.py << 'END'\n{WRITER}\nEND\n\
             (setsid python3 writer.py {disk} {rest_s} > log 2>&1 &)"
        ))?;
        let mut writer = Writer { written: 0 };
        writer.longest_pause(guest)?;
        Ok(writer)
    }

    /// Waits for its next write. Returns its longest pause since it was last asked, in seconds.
    ///
    /// # Errors
    /// It has had an I/O error, has read wrong data, or writes no more.
    pub fn longest_pause(&mut self, guest: &mut Guest) -> Result<f32> {
        self.ask(guest).with_context(|| {
            let told = guest.run("dmesg | tail -n 20; cat /run/writer/log");
            told.map_or_else(|error| error.to_string(), |told| told.text)
        })
    }

    fn ask(&mut self, guest: &mut Guest) -> Result<f32> {
        let script = "cd /run/writer && rm -f answer && touch ask && until [ -e answer ]; do sleep 0.1; done && cat answer";
        let answer = guest.run_within(script, Duration::from_secs(60))?.text;
        let mut words = answer.trim().splitn(3, ' ');
        let mut word = || words.next().unwrap_or_default();
        let (number, pause, problems) = (word().parse(), word().parse(), word());
        ensure!(problems.is_empty(), "the guest was told: {problems}");
        let number: u64 = number.with_context(|| answer.clone())?;
        ensure!(number > self.written, "nothing more was written");
        self.written = number;
        pause.with_context(|| answer.clone())
    }
}

/// The pauses of a writer in seconds, by their cause.
#[derive(Default)]
pub struct Pauses(std::collections::BTreeMap<String, Vec<f32>>);

impl Pauses {
    /// Notes one.
    pub fn add(&mut self, cause: String, seconds: f32) {
        self.0.entry(cause).or_default().push(seconds);
    }

    /// The median and the worst pause of each cause.
    pub fn report(self) -> String {
        let causes = self.0.into_iter().map(|(cause, mut pauses)| {
            pauses.sort_by(f32::total_cmp);
            let (median, worst) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
            format!("{cause} {median:.1}/{worst:.1} s")
        });
        format!(
            "longest pause (median/worst): {}",
            causes.collect::<Vec<_>>().join(", ")
        )
    }
}
