//! The task of a domain. It feeds inputs to the coordinator one at a time, and starts the actions that result.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fencing::coordinator::{Action, Coordinator, Input};
use futures_lite::future;
use reactor::{sleep_until, spawn_detached, spawn_local};
use uuid::Uuid;

use super::running::{Item, Running};
use super::{Domains, boots, carry_out, mailbox, tell};

/// Runs a domain until it is told to stop.
pub(super) async fn run(domains: Arc<Domains>, running: Arc<Running>) {
    let started = Instant::now();
    // The milliseconds overflow a `u64` only after half a billion years.
    let now_ms = || u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let domain = running.domain().as_ref().clone();
    let mut coordinator = Coordinator::resume(domain, now_ms());
    let mailbox = spawn_local(mailbox::run(Arc::clone(&domains), Arc::clone(&running)));
    // Read which boot of each member has access. Use a separate task, so that unfinished fences do not wait for that read.
    let (recalling, recalled) = (Arc::clone(&domains), Arc::clone(&running));
    spawn_detached(async move { boots::recall(&recalling, &recalled).await });
    loop {
        while let Some(action) = coordinator.poll() {
            perform(&domains, &running, action);
        }
        let rung = running.listen();
        match running.take() {
            Some(Item::Input(input)) => coordinator.handle(input, now_ms()),
            Some(Item::Return {
                member,
                incarnation,
            }) => {
                if coordinator.may_return(&member, incarnation) {
                    let id = Uuid::new_v4();
                    let unfence = Input::Unfence {
                        by: None,
                        id,
                        member,
                        incarnation: Some(incarnation),
                    };
                    coordinator.handle(unfence, now_ms());
                }
            }
            Some(Item::Stop { force, answer }) => {
                let stopped = force || (coordinator.is_idle() && !running.following.is_under_way());
                let _ = answer.send(stopped);
                if stopped {
                    drop(mailbox);
                    running.end();
                    return;
                }
            }
            None => match coordinator.next_wake_ms() {
                None => rung.await,
                Some(wake_ms) if wake_ms <= now_ms() => coordinator.handle(Input::Time, now_ms()),
                Some(wake_ms) => {
                    let wake = started + Duration::from_millis(wake_ms);
                    future::or(rung, sleep_until(wake)).await;
                }
            },
        }
    }
}

/// Starts an action. Its result, if it has one, comes back through the domain's inbox.
fn perform(domains: &Arc<Domains>, running: &Arc<Running>, action: Action) {
    match action {
        Action::Reply { id, member, reply } => running.reply(id, member.as_deref(), reply),
        Action::Event(event) => {
            running.note(&event);
            let domain = running.domain();
            let event = tell::event_of(&domain, event, &mut running.askers.lock());
            domains.note_fencer(&domain, &event);
            domains.record(event);
        }
        other => {
            let (domains, running) = (Arc::clone(domains), Arc::clone(running));
            // The spawned task needs no handle. It ends when the action is done, and a result that arrives after the domain has
            // stopped changes nothing.
            spawn_detached(async move {
                // Boxed, because the futures of some actions are large.
                let work = Box::pin(carry_out::action(&domains, &running, other));
                if let Some(input) = work.await {
                    running.input(input);
                }
            });
        }
    }
}
