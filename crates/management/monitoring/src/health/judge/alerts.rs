//! Problems of alerts and credentials, such as a receiver that is down, a damaged file, or credentials that differ from the
//! pool's.

use std::time::Duration;

use api::alert::UNDELIVERED;
use api::health::{Health, Level, Problem};
use host::token::Expiring;
use jiff::Timestamp;

use super::Finding;
use crate::health::CredentialFacts as Facts;

/// The grace period for a receiver or another server that cannot be reached, for instance while it restarts.
const RESTART: Duration = Duration::from_secs(10);

fn token(token: &Expiring) -> Finding {
    let (name, expires) = (&token.name, token.expires);
    let (level, what) = match token.was_refused {
        true => (
            Level::Critical,
            format!(
                "token {name} expired at {expires:.0}, and a client that still uses it is refused"
            ),
        ),
        false => (
            Level::Warning,
            format!("token {name} is in use, and is valid only until {expires:.0}"),
        ),
    };
    Finding::new("token", name, level, what).advise(format!(
        "give its clients a new token ('ringfence token add --help'), then run '{}'",
        advice::command!("token remove {}", name)
    ))
}

/// All that is wrong with alerts and credentials.
pub(super) fn alerts(facts: &Facts) -> Vec<Finding> {
    let mut found: Vec<_> = facts.expiring.iter().map(token).collect();
    let mut add = |since: Timestamp, finding: Finding| {
        let since = Some(since);
        found.push(Finding { since, ..finding });
    };
    for receiver in &facts.receivers {
        if let Some((since, why)) = &receiver.failure {
            let (name, to) = (&receiver.alert, &receiver.to);
            let what = format!("alert {name} cannot be delivered to {to} ({why})");
            let advice = format!(
                "fix the receiver, then run '{}'",
                advice::command!("alert test {}", name)
            );
            let finding = Finding::new(UNDELIVERED, name, Level::Warning, what);
            add(*since, finding.advise(advice).after(RESTART));
        }
    }
    for damaged in &facts.damaged {
        let what = format!(
            "{} could not be used ({}), and was rebuilt from the other copies, if any",
            damaged.file, damaged.why
        );
        let advice = format!(
            "check 'ringfence token list' and 'ringfence alert list', add what is missing, then remove {}",
            damaged.kept_at.display()
        );
        let finding = Finding::new("state-file", damaged.file, Level::Warning, what);
        add(damaged.since, finding.advise(advice));
    }
    if let Some((since, why)) = &facts.unsaved {
        let what = format!("tokens, alerts and CHAP accounts are not saved on this server ({why})");
        let finding = Finding::new("credentials-not-saved", "", Level::Warning, what);
        add(*since, finding.advise("make room in the state directory"));
    }
    if let Some((since, why)) = &facts.unshared {
        let what = format!(
            "the tokens, webhooks or CHAP accounts of this server differ from the pool's ({why})"
        );
        let finding = Finding::new("credentials-not-shared", "", Level::Warning, what);
        add(
            *since,
            finding
                .advise("they are merged automatically when the cause is fixed")
                .after(RESTART),
        );
    }
    if let Some(since) = facts.unreadable {
        let what = "a newer version of ringfence has written the pool's credentials: no token is accepted, and only known CHAP accounts can log in";
        let finding = Finding::new(
            "credentials-unreadable",
            "",
            Level::Critical,
            what.to_owned(),
        );
        add(since, finding.advise("upgrade this server"));
    }
    found
}

/// Adds the problems of alerts and credentials to the health of a standby.
pub fn with_alerts(health: Health, facts: &Facts) -> Health {
    let now = Timestamp::now();
    let problems = alerts(facts).into_iter().filter_map(|finding| {
        let since = finding.since.unwrap_or(now);
        (now.duration_since(since).unsigned_abs() >= finding.grace).then_some(Problem {
            id: finding.id,
            level: finding.level,
            what: finding.what,
            advice: finding.advice,
            since,
        })
    });
    match problems.collect::<Vec<_>>() {
        more if more.is_empty() => health,
        more => {
            let causes = health.causes();
            Health::with_causes([health.problems, more].concat(), &causes, "")
        }
    }
}
