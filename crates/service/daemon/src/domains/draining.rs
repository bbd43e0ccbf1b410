//! Reports I/O that does not end after its member has lost access, because a device hangs. Without that event, the operator
//! would see only a fence that waits.

use std::pin::pin;
use std::time::Duration;

use api::events::Event;
use api::events::domain::DomainEvent;
use futures_lite::future;
use reactor::sleep;

use super::Domains;
use super::running::Running;

/// How long a member's I/O may take to end before an event reports that it hangs.
const PATIENCE: Duration = Duration::from_secs(5);

/// Awaits `work`, which ends when the I/O of `members` has ended. Returns its result, and whether it took so long that the I/O
/// was reported as hanging.
pub(super) async fn watched<T>(
    domains: &Domains,
    running: &Running,
    members: &[String],
    work: impl Future<Output = T>,
) -> (T, bool) {
    let mut work = pin!(work);
    let in_time = async { Some(work.as_mut().await) };
    let late = async {
        sleep(PATIENCE).await;
        None
    };
    if let Some(done) = future::or(in_time, late).await {
        return (done, false);
    }
    let domain = running.domain().name.clone();
    for member in members {
        running.observed.lock().draining.insert(member.clone());
        domains.record(Event::Domain(DomainEvent::MemberIoHangs {
            domain: domain.clone(),
            member: member.clone(),
        }));
    }
    let done = work.await;
    for member in members {
        running.observed.lock().draining.remove(member);
    }
    (done, true)
}
