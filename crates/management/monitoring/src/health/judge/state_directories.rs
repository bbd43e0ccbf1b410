//! What is wrong with the state directories of the servers and the witness.

use api::health::Level;
use api::model::ComputerRole;
use host::state_file::probe::Fault;

use super::{Facts, Finding};

/// The problem of this daemon's own state directory. `computer` is like "server a".
pub fn own(computer: &str, fault: &Fault) -> Finding {
    let Fault {
        directory,
        problem,
        advice,
    } = fault;
    let what = format!("the state directory {directory} of {computer} {problem}");
    Finding::new("state-directory", "", Level::Warning, what).advise(format!(
        "{advice}; until then, events and changes of devices or credentials may not be recorded"
    ))
}

pub(super) fn of_others(facts: &Facts) -> Vec<Finding> {
    let finding = |(name, fault): &(String, Fault)| {
        let mut computers = facts.computers.iter();
        let is_witness = computers.any(|it| it.name == *name && it.role == ComputerRole::Witness);
        let takes_over = facts
            .servers
            .iter()
            .any(|it| it.name == *name && it.automatic);
        let what = match (is_witness, takes_over) {
            (true, _) => format!("witness {name} is running, but its {fault}"),
            (false, true) => format!("server {name} stands by, but its {fault}"),
            (false, false) => format!("server {name} would not take over, and its {fault}"),
        };
        Finding::new("state-directory", name, Level::Warning, what)
            .advise(format!("on {name}, {}", fault.advice))
    };
    facts.state_directories.iter().map(finding).collect()
}
