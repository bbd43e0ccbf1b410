//! Runs programs that follow the convention of the fence-agents package. The options go to standard input, one `key=value` per
//! line, and the exit status is the result. For `off` and `reboot`, 0 means success. For `status`, 0 means on and 2 means off.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use host::program;
use host::program::Ended;

use super::{FenceProof, MethodFailure, Options};

/// Where agents are looked for.
const DIRECTORIES: [&str; 4] = ["/usr/local/sbin", "/usr/sbin", "/usr/local/bin", "/usr/bin"];

/// How long an agent may take for the action `metadata`.
const METADATA_LIMIT: Duration = Duration::from_secs(20);

/// The exit status of the action `status` if the guest or server is off.
const STATUS_OFF: i32 = 2;

/// The options that are known not to be secret. The values of all other options are removed from an agent's output.
const PUBLIC_OPTIONS: [&str; 8] = [
    "ip", "ipaddr", "ipport", "login", "nodename", "plug", "port", "username",
];

/// Checks that the option `action` is valid, and that the agent succeeds with the action `metadata`.
pub(super) fn check(agent: &str, options: &Options) -> Result<(), MethodFailure> {
    action(options)?;
    let ended = run(agent, "metadata", &Options::new(), METADATA_LIMIT)?;
    if ended.status.success() {
        return Ok(());
    }
    Err(MethodFailure::Refused {
        what: format!("{agent} metadata"),
        reason: ended.reason(),
    })
}

/// Checks that the agent can report whether `member` is on or off.
pub(super) fn probe(
    agent: &str,
    options: &Options,
    member: &str,
    limit: Duration,
) -> Result<(), MethodFailure> {
    let state = run(agent, "status", &for_computer(options, member), limit)?;
    match state.status.code() {
        Some(0 | STATUS_OFF) => Ok(()),
        _ => Err(MethodFailure::Refused {
            what: format!("{agent} status"),
            reason: state.reason(),
        }),
    }
}

/// Returns the options without `action`, and with a `plug` that names the guest or server to fence. Unless the operator has given
/// `plug` or `port`, the plug is `nodename`, or else `member`. `nodename` alone is not enough, because some agents ignore it.
fn for_computer(options: &Options, member: &str) -> Options {
    let mut options = options.clone();
    options.remove("action");
    if !options.contains_key("plug") && !options.contains_key("port") {
        let named = options.get("nodename").cloned();
        options.insert("plug".into(), named.unwrap_or_else(|| member.into()));
    }
    options
}

/// Runs the action `off` and confirms it with `status`, or runs the action `reboot`, which agents confirm themselves.
pub(super) fn fence(
    agent: &str,
    options: &Options,
    member: &str,
    limit: Duration,
) -> Result<FenceProof, MethodFailure> {
    let deadline = Instant::now() + limit;
    let left = || deadline.saturating_duration_since(Instant::now());
    let action = action(options)?;
    let options = for_computer(options, member);
    let done = run(agent, action, &options, left())?;
    if !done.status.success() {
        return Err(MethodFailure::Refused {
            what: format!("{agent} {action}"),
            reason: done.reason(),
        });
    }
    if action == "reboot" {
        return Ok(FenceProof(format!("{agent} rebooted it")));
    }
    let state = run(agent, "status", &options, left())?;
    match state.status.code() {
        Some(STATUS_OFF) => Ok(FenceProof(format!("{agent} says that it is off"))),
        Some(0) => Err(MethodFailure::Refused {
            what: format!("{agent} off"),
            reason: "it reported success, but its status shows that the computer is on".into(),
        }),
        _ => Err(MethodFailure::Refused {
            what: format!("{agent} status"),
            reason: state.reason(),
        }),
    }
}

/// The agent's action for a fence: `off`, unless the option `action` says `reboot`.
fn action(options: &Options) -> Result<&'static str, MethodFailure> {
    match options.get("action").map(String::as_str) {
        None | Some("off") => Ok("off"),
        Some("reboot") => Ok("reboot"),
        Some(other) => Err(MethodFailure::Option(format!(
            "action={other} does not fence: use off (the default) or reboot"
        ))),
    }
}

/// The path of the agent's program. A name that is not an absolute path is looked up in [`DIRECTORIES`].
fn find(agent: &str) -> Result<PathBuf, MethodFailure> {
    if agent.starts_with('/') {
        return Ok(PathBuf::from(agent));
    }
    let mut places = DIRECTORIES
        .iter()
        .map(|directory| PathBuf::from(directory).join(agent));
    places
        .find(|path| path.is_file())
        .ok_or_else(|| MethodFailure::NotRunnable {
            agent: agent.into(),
            reason: format!(
                "there is no such program in {}; install it (Debian: fence-agents) or give its absolute path",
                DIRECTORIES.join(", ")
            ),
        })
}

fn run(
    agent: &str,
    action: &str,
    options: &Options,
    limit: Duration,
) -> Result<Ended, MethodFailure> {
    let path = find(agent)?;
    let not_runnable = |error: std::io::Error| MethodFailure::NotRunnable {
        agent: agent.into(),
        reason: error.to_string(),
    };
    // The options may include passwords, so they go to standard input and not on the command line.
    let mut input = format!("action={action}\n");
    for (key, value) in options {
        input.push_str(&format!("{key}={value}\n"));
    }
    let mut secrets = options.clone();
    // One-character values are not hidden. Otherwise a switch such as `lanplus=1` would remove each "1" from the agent's output.
    secrets.retain(|key, value| !PUBLIC_OPTIONS.contains(&key.as_str()) && value.len() > 1);
    program::run(&path, &[], input, limit)
        .map_err(not_runnable)?
        .map(|ended| ended.without(secrets.into_values().collect()))
        .ok_or_else(|| MethodFailure::TimedOut {
            what: format!("{agent} {action}"),
            seconds: limit.as_secs(),
        })
}

#[cfg(test)]
mod tests {

    use super::*;

    /// Creates a fake fence agent. The guest that it controls counts as powered on while the file `on` exists.
    fn agent(directory: &std::path::Path, body: &str) -> String {
        let path = directory.join("fence_test");
        let state = directory.join("on");
        std::fs::write(&state, "").unwrap();
        let script = format!(
            "#!/bin/sh\nwhile IFS== read -r k v; do eval \"o_$k=\\$v\"; done\necho \"$o_action $o_plug $o_secret\" >>{dir}/log\n{body}\n\
             case $o_action in off) rm -f {on};; status) test -e {on} || exit 2;; reboot) ;; metadata) echo '<resource-agent/>';; *) exit 1;; esac\n",
            dir = directory.display(),
            on = state.display(),
        );
        tools::process::write_program(&path, &script).unwrap();
        path.display().to_string()
    }

    fn log(directory: &std::path::Path) -> String {
        std::fs::read_to_string(directory.join("log")).unwrap()
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn off_counts_when_the_computer_is_off() {
        let directory = tempfile::tempdir().unwrap();
        let agent = agent(directory.path(), "");
        let options = Options::from([("secret".into(), "a=b c".into())]);
        check(&agent, &options).unwrap();
        probe(&agent, &options, "vm1", LONG).unwrap();
        let proof = fence(&agent, &options, "vm1", LONG).unwrap();
        assert!(proof.0.contains("off"), "{proof:?}");
        assert_eq!(
            log(directory.path()),
            "metadata  \nstatus vm1 a=b c\noff vm1 a=b c\nstatus vm1 a=b c\n"
        );
        probe(&agent, &options, "vm1", LONG).unwrap();
        let silent = tempfile::tempdir().unwrap();
        let agent = super::tests::agent(silent.path(), "exit 1");
        assert!(probe(&agent, &options, "vm1", LONG).is_err());
    }

    #[test]
    fn off_does_not_count_while_the_computer_is_on() {
        let directory = tempfile::tempdir().unwrap();
        let agent = agent(directory.path(), "test $o_action = off && exit 0");
        let failure = fence(&agent, &Options::new(), "vm1", LONG).unwrap_err();
        assert!(
            failure.to_string().contains("the computer is on"),
            "{failure}"
        );
    }

    #[test]
    fn failures_say_what_the_agent_said() {
        let directory = tempfile::tempdir().unwrap();
        let agent = agent(
            directory.path(),
            "test $o_action = off && { echo no power here >&2; exit 1; }",
        );
        let failure = fence(&agent, &Options::new(), "vm1", LONG)
            .unwrap_err()
            .to_string();
        assert!(
            failure.contains("no power here (exit status 1)"),
            "{failure}"
        );
    }

    #[test]
    fn reboot_and_plug_are_the_operators_to_choose() {
        let directory = tempfile::tempdir().unwrap();
        let agent = agent(directory.path(), "");
        let options = Options::from([
            ("action".into(), "reboot".into()),
            ("plug".into(), "rack7".into()),
        ]);
        fence(&agent, &options, "vm1", LONG).unwrap();
        let options = Options::from([
            ("action".into(), "reboot".into()),
            ("nodename".into(), "rack8".into()),
        ]);
        fence(&agent, &options, "vm1", LONG).unwrap();
        assert_eq!(log(directory.path()), "reboot rack7 \nreboot rack8 \n");
        let on = Options::from([("action".into(), "on".into())]);
        assert!(matches!(
            fence(&agent, &on, "vm1", LONG),
            Err(MethodFailure::Option(_))
        ));
    }

    #[test]
    fn an_agent_that_hangs_is_killed_with_its_children() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("child");
        let body = format!("sleep 600 & echo $! >{}; wait", file.display());
        let agent = agent(directory.path(), &body);
        // Under load, the agent may be killed before it has started its child. So repeat until the child's PID was written.
        let child = tools::process::wait_for("an agent with a child", LONG, || {
            let failure =
                fence(&agent, &Options::new(), "vm1", Duration::from_millis(300)).unwrap_err();
            assert!(
                matches!(failure, MethodFailure::TimedOut { .. }),
                "{failure}"
            );
            std::fs::read_to_string(&file).ok()?.trim().parse().ok()
        });
        tools::process::wait_for_end(child.unwrap(), LONG).unwrap();
    }

    #[test]
    fn agents_that_are_not_there_are_said_so_at_once() {
        let failure = check("fence_of_nobody", &Options::new())
            .unwrap_err()
            .to_string();
        assert!(failure.contains("install it"), "{failure}");
        assert!(matches!(
            check("/nonexistent/agent", &Options::new()),
            Err(MethodFailure::NotRunnable { .. })
        ));
    }
}
