//! Real-time priority, so that a busy guest does not starve its node and get fenced.
//!
//! systemd does not start a service whose priority the kernel refuses, as one with `RT_GROUP_SCHED` may. So the unit only names
//! the priority, and the node asks for it.

use std::process::Command;

use crate::log;

/// The variable in which the unit names the priority.
pub const VARIABLE: &str = "RINGFENCE_NODE_PRIORITY";

/// Gives the unit's priority to this thread, and so to those that it starts later. A refusal is only logged.
pub fn raise() {
    if let Ok(priority) = std::env::var(VARIABLE)
        && let Err(why) = ask_for(&priority)
    {
        let text = format!(
            "the node has no real-time priority, so high load can delay its heartbeats: {why}"
        );
        log::warning(&text);
    }
}

fn ask_for(priority: &str) -> Result<(), String> {
    let thread = rustix::thread::gettid().as_raw_nonzero().to_string();
    let output = Command::new("chrt")
        .args(["-r", "-p", priority, &thread])
        .output();
    let output = output.map_err(|error| format!("chrt: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_refusal_has_its_reason() {
        let why = super::ask_for("1000").unwrap_err();
        assert!(why.contains("chrt"), "{why}");
    }
}
