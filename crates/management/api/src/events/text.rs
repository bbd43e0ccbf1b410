//! The words that events have in common; what an event reads like stands beside its definition.

use std::fmt;

use super::{Actor, LogEntry, Operator, Party};
use crate::model::LostUntil;
use crate::plain::plain;
use crate::server_path::for_people;
use crate::size::HumanSize;

impl fmt::Display for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token { token, peer } if peer.is_empty() => f.write_str(token),
            Self::Local { uid, pid } => write!(f, "uid {uid} (pid {pid})"),
            Self::Remote {
                certificate: name,
                peer,
            }
            | Self::Token { token: name, peer } => write!(f, "{name} ({peer})"),
            Self::Server { server } => write!(f, "server {server}"),
            Self::Schedule { schedule } => write!(f, "schedule {schedule}"),
        }
    }
}

impl fmt::Display for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (", self.initiator)?;
        if let Some(key) = &self.key {
            write!(f, "key {key}, ")?;
        }
        match (&self.host_id, self.target_port) {
            (Some(host_id), _) => write!(f, "host ID {host_id}")?,
            (None, 0) => f.write_str("all sessions")?,
            (None, port) => write!(f, "isid {}, port {port}", self.isid)?,
        }
        if let Some(address) = &self.address {
            write!(f, ", from {address}")?;
        }
        f.write_str(")")
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nexus(party) => party.fmt(f),
            Self::Operator(operator) => operator.fmt(f),
            Self::Domain {
                domain,
                epoch,
                winners,
            } if winners.is_empty() => write!(f, "domain {domain} (epoch {epoch})"),
            Self::Domain {
                domain,
                epoch,
                winners,
            } => write!(
                f,
                "domain {domain} ({} won epoch {epoch})",
                winners.join(", ")
            ),
        }
    }
}

impl fmt::Display for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Names, reasons and addresses come from outside: none of them may end the line, or look like another one.
        let words = match &self.copied_from {
            Some(from) => format!("on {}: {}", from.server, self.event),
            None => self.event.to_string(),
        };
        write!(f, "{:.3}  {}", self.time, plain(&for_people(&words)))
    }
}

/// `text` where it is so.
pub(super) fn when(is_so: bool, text: &'static str) -> &'static str {
    if is_so { text } else { "" }
}

/// What there may be, with `words` before it.
pub(super) fn after(words: &str, value: &Option<impl fmt::Display>) -> String {
    value
        .as_ref()
        .map_or_else(String::new, |value| format!("{words}{value}"))
}

/// ` by X`, or nothing when it was `party` itself or the daemon.
pub(super) fn by_other(by: &Option<Actor>, party: Option<&Party>) -> String {
    match by {
        Some(Actor::Nexus(nexus)) if party.is_some_and(|party| same(party, nexus)) => String::new(),
        by => after(" by ", by),
    }
}

fn same(a: &Party, b: &Party) -> bool {
    let is_whole = a.target_port == 0 || b.target_port == 0;
    a.initiator == b.initiator
        && a.host_id == b.host_id
        && (is_whole || (&a.isid, a.target_port) == (&b.isid, b.target_port))
}

pub(super) fn holder_name(holder: &Option<Party>) -> String {
    holder
        .as_ref()
        .map_or_else(|| "all registrants".to_owned(), Party::to_string)
}

pub(super) fn before_it(unrecorded: u64) -> String {
    match unrecorded {
        0 => String::new(),
        more => format!(" (and {more} before it, not recorded)"),
    }
}

pub(super) fn differences(mismatched_bytes: u64, repaired_bytes: u64) -> String {
    let (differ, repaired) = (HumanSize(mismatched_bytes), HumanSize(repaired_bytes));
    match mismatched_bytes {
        0 => "no difference".to_owned(),
        _ => format!("{differ} DIFFER, {repaired} repaired"),
    }
}

pub(super) fn lost_until(until: Option<LostUntil>) -> &'static str {
    match until {
        Some(LostUntil::Registered) => ", lost until registered again,",
        Some(LostUntil::Replaced) => ", lost until replaced,",
        None => "",
    }
}

/// Such a number is left out of the log.
pub(super) fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_forge_a_line_of_the_audit_trail() {
        // As the log of a version has it that let such names log in.
        let line = r#"{"sequence":7,"time":"2026-11-23T14:30:00Z","event":"session-started","session":1,
            "party":{"initiator":"iqn.x:a\n2026-11-23T14:30:01.000Z  v: vm2 FENCED by vm1\u001b[2J\u202e","isid":"0x0","target_port":1,
            "address":null},"portal":"10.0.0.1:3260"}"#;
        let event: LogEntry = serde_json::from_str(&line.replace('\n', "")).unwrap();
        let text = event.to_string();
        assert!(!text.contains(['\n', '\u{1b}', '\u{202e}']), "{text}");
        assert!(text.contains(r"iqn.x:a\n2026-11-23"), "{text}");
        assert!(text.contains(r"vm1\u{1b}[2J\u{202e} (isid"), "{text}");
    }
}
