//! Running the operator's hooks.

use std::collections::VecDeque;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::log;

/// How often a running hook is checked.
const POLL: Duration = Duration::from_millis(20);
/// How long to wait for a killed hook. One that hangs in the kernel never ends.
const GRACE: Duration = Duration::from_secs(1);

/// The prefix of every hook. It drops the node's real-time priority and its protection from the OOM killer. Otherwise a busy
/// hook would starve the guest, including the node.
const ORDINARY: &str =
    "echo 0 >/proc/self/oom_score_adj; chrt -o -p 0 $$; ionice -c 2 -n 4 -p $$\n";

/// A command to be run.
#[derive(Debug, Clone)]
pub struct HookRun {
    /// `won`, `lost` or `fenced`.
    pub name: &'static str,
    /// For `sh -c`; `None` when there is none.
    pub command: Option<String>,
    /// Its environment.
    pub environment: Vec<(&'static str, String)>,
    /// The member has lost or is fenced.
    pub is_loss: bool,
    /// The file that reboots the guest at once, if the hook fails.
    pub reboot: Option<PathBuf>,
}

/// How a command ended.
enum End {
    Exit(ExitStatus),
    /// Its time was up.
    TooLong,
    /// The member has lost meanwhile.
    Overtaken,
}

/// Runs hooks one at a time, each for at most `limit`. The hook of a loss waits for no earlier hook: the running one is killed,
/// and the queued ones are skipped.
pub fn work(hooks: &Receiver<HookRun>, limit: Duration) {
    let mut worker = Worker {
        hooks,
        limit,
        waiting: VecDeque::new(),
    };
    while let Some(hook) = worker.next() {
        let Some(text) = &hook.command else {
            continue;
        };
        let fault = match worker.run(text, &hook) {
            Ok(End::Exit(status)) if status.success() => {
                log::info(&format!("on-{} has ended", hook.name));
                continue;
            }
            Ok(End::Exit(status)) => format!("has failed: {status}"),
            Ok(End::TooLong) => format!("was killed: it took longer than {limit:?}"),
            Ok(End::Overtaken) => "was killed because this member has lost".to_owned(),
            Err(error) => format!("cannot be run: {error}"),
        };
        log::error(&format!("on-{} {fault}", hook.name));
        if let Some(trigger) = &hook.reboot {
            reboot(trigger);
        }
    }
}

/// Reboots the guest at once. If that fails, the watchdog resets it.
pub fn reboot(trigger: &std::path::Path) {
    if let Err(error) = std::fs::write(trigger, "b") {
        log::error(&format!(
            "cannot reboot through {}: {error}",
            trigger.display()
        ));
    }
}

struct Worker<'a> {
    hooks: &'a Receiver<HookRun>,
    limit: Duration,
    waiting: VecDeque<HookRun>,
}

impl Worker<'_> {
    fn next(&mut self) -> Option<HookRun> {
        while let Ok(hook) = self.hooks.try_recv() {
            self.queue(hook);
        }
        let waiting = self.waiting.pop_front();
        waiting.or_else(|| self.hooks.recv().ok())
    }

    fn queue(&mut self, hook: HookRun) {
        if hook.is_loss {
            self.waiting.retain(|earlier| earlier.is_loss);
        }
        self.waiting.push_back(hook);
    }

    fn run(&mut self, text: &str, hook: &HookRun) -> io::Result<End> {
        let mut command = Command::new("/bin/sh");
        let text = format!("{ORDINARY}{text}");
        command.args(["-c", &text]).stdin(Stdio::null());
        command.envs(hook.environment.iter().map(|(name, value)| (*name, value)));
        // The hook gets its own process group, so that its children can be killed too.
        let mut child = command.process_group(0).spawn()?;
        let end = self.wait(&mut child, hook.is_loss)?;
        if !matches!(end, End::Exit(_)) {
            kill(child);
        }
        Ok(end)
    }

    fn wait(&mut self, child: &mut Child, is_loss: bool) -> io::Result<End> {
        let until = Instant::now() + self.limit;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(End::Exit(status));
            }
            match self.hooks.recv_timeout(POLL) {
                Ok(later) => {
                    let overtakes = later.is_loss && !is_loss;
                    self.queue(later);
                    if overtakes {
                        return Ok(End::Overtaken);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => thread::sleep(POLL),
            }
            if Instant::now() >= until {
                return Ok(End::TooLong);
            }
        }
    }
}

/// Kills a command and all that it has started.
fn kill(mut child: Child) {
    if let Err(error) = kill_process_group(Pid::from_child(&child), Signal::KILL) {
        log::warning(&format!("a hook cannot be killed: {error}"));
    }
    let until = Instant::now() + GRACE;
    while Instant::now() < until {
        if !matches!(child.try_wait(), Ok(None)) {
            return;
        }
        thread::sleep(POLL);
    }
    // It hangs in the kernel. Nobody waits for it but this thread.
    thread::spawn(move || child.wait());
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::sync::mpsc;

    const LONG: Duration = Duration::from_secs(1000);

    fn hook(name: &'static str, command: String, reboot: Option<&Path>) -> HookRun {
        HookRun {
            name,
            command: Some(command),
            environment: vec![("RINGFENCE_HOOK", name.to_owned())],
            is_loss: name != "won",
            reboot: reboot.map(Path::to_owned),
        }
    }

    /// Runs hooks to their end.
    fn run(hooks: Vec<HookRun>, limit: Duration) {
        let (sender, queue) = mpsc::channel();
        hooks
            .into_iter()
            .for_each(|hook| sender.send(hook).unwrap());
        drop(sender);
        work(&queue, limit);
    }

    #[test]
    fn hooks_run_in_order_and_a_hung_one_is_killed_with_its_children() {
        let folder = tempfile::tempdir().unwrap();
        let (said, trigger) = (folder.path().join("said"), folder.path().join("trigger"));
        let path = said.display();
        let say = format!("echo $RINGFENCE_HOOK >> {path}");
        let hang = format!("(sleep 1000; echo late >> {path}) & echo pid $! >> {path}; wait");
        run(
            vec![
                hook("won", say.clone(), None),
                hook("won", hang, None),
                hook("won", say, None),
            ],
            // The hooks that end have this limit too, and each starts three programs.
            Duration::from_secs(4),
        );
        let said = std::fs::read_to_string(&said).unwrap();
        let lines: Vec<&str> = said.lines().collect();
        assert!(matches!(lines.as_slice(), ["won", _, "won"]), "{lines:?}");
        let pid: u32 = lines[1].trim_start_matches("pid ").parse().unwrap();
        tools::process::wait_for_end(pid, Duration::from_secs(60)).unwrap();
        assert!(!trigger.exists());
    }

    #[test]
    #[ignore = "needs chrt, ionice and the right to set oom_score_adj to 0"]
    fn hooks_do_not_inherit_the_nodes_priority() {
        tools::isolated::run(&[], || {
            let folder = tempfile::tempdir().unwrap();
            let said = folder.path().join("said");
            let command = format!(
                "(cat /proc/self/oom_score_adj; chrt -p $$; ionice -p $$) > {}",
                said.display()
            );
            // Any user may raise this value. Hooks inherit the scheduling policy from the thread that starts them.
            std::fs::write("/proc/self/oom_score_adj", "100").unwrap();
            let thread = rustix::thread::gettid().as_raw_nonzero().to_string();
            let set = |program: &str, options: &[&str]| {
                let status = Command::new(program).args(options).arg(&thread).status();
                assert!(status.unwrap().success(), "{program}");
            };
            set("chrt", &["-b", "-p", "0"]);
            set("ionice", &["-c", "3", "-p"]);
            run(vec![hook("won", command, None)], LONG);
            let said = std::fs::read_to_string(&said).unwrap();
            let lines: Vec<&str> = said.lines().collect();
            assert_eq!(lines[0], "0", "{said}");
            assert!(lines[1].ends_with("SCHED_OTHER"), "{said}");
            assert_eq!(lines.last(), Some(&"best-effort: prio 4"), "{said}");
        });
    }

    #[test]
    fn a_loser_is_rebooted_unless_its_hook_succeeds() {
        let folder = tempfile::tempdir().unwrap();
        let cases = [
            ("exit 0", false),
            ("exit 1", true),
            ("sleep 1000", true),
            ("kill -9 $$", true),
        ];
        for (number, (command, reboots)) in cases.into_iter().enumerate() {
            let trigger = folder.path().join(number.to_string());
            let hook = hook("lost", command.into(), Some(&trigger));
            let limit = if reboots {
                Duration::from_millis(300)
            } else {
                LONG
            };
            run(vec![hook], limit);
            assert_eq!(trigger.exists(), reboots, "{command}");
        }
    }

    #[test]
    fn the_hook_of_a_loss_waits_for_no_earlier_hook() {
        let folder = tempfile::tempdir().unwrap();
        let said = folder.path().join("said");
        let say = format!("echo $RINGFENCE_HOOK >> {}", said.display());
        let (sender, queue) = mpsc::channel();
        let worker = thread::spawn(move || work(&queue, LONG));
        sender
            .send(hook("won", format!("{say}; sleep 1000"), None))
            .unwrap();
        while std::fs::read(&said).unwrap_or_default().is_empty() {
            thread::sleep(POLL);
        }
        for name in ["won", "lost", "fenced", "won"] {
            sender.send(hook(name, say.clone(), None)).unwrap();
        }
        drop(sender);
        worker.join().unwrap();
        let said = std::fs::read_to_string(&said).unwrap();
        assert_eq!(
            said.lines().collect::<Vec<_>>(),
            ["won", "lost", "fenced", "won"]
        );
    }
}
