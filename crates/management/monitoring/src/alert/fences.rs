//! Reports fences to the alerts that subscribe to them. A fence that covers many volumes is one message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use api::events::{Actor, Event, FencingEvent};
use api::failure::Failure;
use api::health::{Level, Problem, incident};
use event_log::writer::EventLog;
use jiff::Timestamp;

use super::Alerts;

/// Fence events are collected into one batch until none has arrived for the first duration, or until the batch is as old as the
/// second duration.
const COLLECT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// Makes `alerts` report the fences that `log` records.
pub fn report(alerts: &Arc<Alerts>, log: &EventLog) -> Result<(), Failure> {
    let (send, events) = mpsc::channel();
    let alerts = Arc::downgrade(alerts);
    std::thread::Builder::new()
        .name("fence-alerts".to_owned())
        .spawn(move || collect(&events, &alerts))
        .map_err(|error| {
            Failure::failed(format!("cannot start a thread for the alerts: {error}"))
        })?;
    log.observe(move |event| {
        let is_fence = match event {
            Event::Preempted { .. } => true,
            Event::Fencing(told) => matches!(told.event, FencingEvent::MemberFenced { .. }),
            _ => false,
        };
        if is_fence {
            // Sending fails only if the collecting thread has ended, and that happens only when the daemon stops.
            let _ = send.send(event.clone());
        }
    });
    Ok(())
}

fn collect(events: &mpsc::Receiver<Event>, alerts: &Weak<Alerts>) {
    while let Ok(first) = events.recv() {
        let (began, since) = (Instant::now(), Timestamp::now());
        let mut batch = vec![first];
        while began.elapsed() < COLLECT.1
            && let Ok(event) = events.recv_timeout(COLLECT.0)
        {
            batch.push(event);
        }
        let Some(alerts) = alerts.upgrade() else {
            return;
        };
        alerts.fenced(&fences(&batch, since));
    }
}

/// One problem for each member or initiator that was fenced.
fn fences(events: &[Event], since: Timestamp) -> Vec<Problem> {
    let mut fenced: BTreeMap<String, String> = BTreeMap::new();
    for event in events {
        if let Event::Fencing(told) = event
            && let FencingEvent::MemberFenced {
                domain,
                member,
                cause,
                ..
            } = &told.event
        {
            let by = told.by.iter().flatten().map(|by| format!(" by {by}"));
            let by: String = by.collect();
            let what = format!("member {member} of domain {domain} was fenced{by} ({cause})");
            fenced.insert(format!("{domain}/{member}"), what);
        }
    }
    let has_members = !fenced.is_empty();
    let mut preempted: BTreeMap<&str, (BTreeSet<&str>, BTreeSet<String>)> = BTreeMap::new();
    for event in events {
        let Event::Preempted { volume, party, by } = event else {
            continue;
        };
        let by = match by {
            // An initiator that removes its own old registration fences nobody.
            Some(Actor::Nexus(by)) if by.initiator == party.initiator => continue,
            Some(Actor::Nexus(by)) => by.initiator.clone(),
            // A preemption by a fence domain is already reported as the fence of a member.
            Some(Actor::Domain { .. }) | None => continue,
            Some(Actor::Operator(_)) if has_members => continue,
            Some(Actor::Operator(operator)) => operator.to_string(),
        };
        let (volumes, actors) = preempted.entry(&party.initiator).or_default();
        volumes.insert(volume);
        actors.insert(by);
    }
    for (initiator, (volumes, actors)) in preempted {
        let volumes: Vec<&str> = volumes.into_iter().collect();
        let actors: Vec<&str> = actors.iter().map(String::as_str).collect();
        let what = format!(
            "{initiator} was fenced: {} preempted it on {} ({})",
            incident::some(&actors),
            incident::volumes(volumes.len()),
            incident::some(&volumes)
        );
        fenced.insert(initiator.to_owned(), what);
    }
    let problem = |(who, what)| Problem {
        id: format!("fenced:{who}"),
        level: Level::Warning,
        what,
        advice: Some("find out why before it rejoins: 'ringfence events --since 1h'".to_owned()),
        since,
    };
    fenced.into_iter().map(problem).collect()
}
