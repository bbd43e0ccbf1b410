//! Asking the daemon, which may block, from tasks that may not.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::access::{Caller, Rights};
use api::commands;
use api::failure::Failure;
use api::protocol::command::AccessRole;
use api::protocol::{Answer, Frame, Handler, Request, Sink};
use host::token::Tokens;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;

use super::access::refusal;
use super::answer::Refusal;
use super::pool::handler_for_request;
use crate::checked::carry_out;

/// How often something is read of the daemon at most, all clients together: who floods it waits, and guests do not.
const PAUSE: Duration = Duration::from_millis(10);
/// The time between two changes of one token.
const CHANGE_PAUSE: Duration = Duration::from_millis(5);
/// For each second that the daemon looks something up, it has so many for others.
const REST: u32 = 3;
/// What takes longer waits for a disk, and keeps nobody else.
const WORK_MAX: Duration = Duration::from_millis(100);
/// What a page asks for at once does not wait.
const BURST: Duration = Duration::from_millis(500);
/// How many read the event log at once, which may be long; more wait.
const READERS_MAX: usize = 2;
/// How many follow it at once.
const FOLLOWERS_MAX: usize = 16;
/// How many requests of one tenant run at once. As many again may take access away.
const OF_TENANT_MAX: usize = 12;

/// How many requests of all tenants run at once, apart from those that take access away. Some connections must stay free.
const OF_TENANTS_MAX: usize = 32;

/// How many followers of events one tenant may have, and all together.
const TENANT_FOLLOWERS_MAX: (usize, usize) = (2, 8);

/// What a tenant's request counts as.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Class {
    Revoke,
    Follow,
    Other,
}

/// Frames that wait for a client that takes them slowly.
const FRAMES_MAX: usize = 64;

/// Who carries requests out.
#[derive(Clone)]
pub struct Daemon {
    handler: Arc<dyn Handler>,
    /// When it is time to read something again.
    next: Arc<Mutex<Instant>>,
    /// When each token may change something again, by its name.
    next_change: Arc<Mutex<HashMap<String, Instant>>>,
    readers: Arc<Semaphore>,
    followers: Arc<Semaphore>,
    /// By tenant. The empty name stands for all of them together.
    of_tenants: Arc<Mutex<HashMap<(String, Class), Places>>>,
    pub(super) tokens: Arc<Tokens>,
}

type Places = Arc<Semaphore>;

/// Gives frames to a task.
struct Channel(mpsc::Sender<Frame>, Option<Box<dyn Fn() -> bool + Send>>);

impl Channel {
    /// Whether the client follows events, and has lost its right to.
    fn is_revoked(&self) -> bool {
        self.1.as_ref().is_some_and(|is_valid| !is_valid())
    }
}

impl Sink for Channel {
    fn send(&mut self, frame: &Frame) -> io::Result<()> {
        if self.is_revoked() && !matches!(frame, Frame::Error(_)) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let sent = self.0.blocking_send(frame.clone());
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn is_gone(&self) -> bool {
        self.0.is_closed() || self.is_revoked()
    }
}

impl Daemon {
    /// `handler` is called on threads that may block.
    pub fn new(handler: Arc<dyn Handler>, tokens: Arc<Tokens>) -> Self {
        Self {
            handler,
            next: Arc::new(Mutex::new(Instant::now())),
            next_change: Arc::default(),
            of_tenants: Arc::default(),
            tokens,
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            followers: Arc::new(Semaphore::new(FOLLOWERS_MAX)),
        }
    }

    /// Has `request` carried out for `caller`, also when they go away meanwhile.
    ///
    /// # Errors
    /// It was not, or they may not ask for it.
    pub async fn ask(&self, request: Request, caller: &Caller) -> Result<Answer, Refusal> {
        let mut frames = self.frames(request, caller).await?;
        while let Some(frame) = frames.recv().await {
            match frame {
                Frame::Answer(answer) => return Ok(answer),
                Frame::Error(failure)
                    if failure.code == api::failure::Code::NotPermitted
                        && caller.tenant().is_some() =>
                {
                    return Err(refusal(caller, failure));
                }
                Frame::Error(failure) => return Err(failure.into()),
                Frame::Event(_) | Frame::Progress(_) => {}
            }
        }
        let failure = Failure::failed("the request did not finish");
        Err(failure.advise("the daemon's log shows why").into())
    }

    /// The same, with all that the control socket would send; a stream ends when the receiver is dropped.
    ///
    /// # Errors
    /// They may not ask for it, or too many do.
    pub async fn frames(
        &self,
        request: Request,
        caller: &Caller,
    ) -> Result<mpsc::Receiver<Frame>, Refusal> {
        // `carry_out` checks this too. Here a refusal gets its own HTTP status, and takes no thread.
        caller
            .may(&request)
            .map_err(|failure| refusal(caller, failure))?;
        let of_tenant = caller
            .tenant()
            .map(|tenant| self.place_of(tenant, &request))
            .transpose()?;
        let is_read = request.innermost().definition().role == AccessRole::Read;
        // Who may fence does not stand in line behind those who look.
        if is_read {
            self.turn().await;
        } else if let Rights::Token { name, .. } = &caller.rights
            && !is_urgent(&request)
        {
            let start = book(
                self.next_change
                    .lock()
                    .entry(name.clone())
                    .or_insert_with(Instant::now),
                CHANGE_PAUSE,
            );
            tokio::time::sleep_until(start).await;
        }
        // These mostly wait.
        let is_work = !matches!(
            request.innermost(),
            Request::Load(commands::Load {}) | Request::JobWait(_) | Request::Events(_)
        );
        let next = (is_read && is_work).then(|| Arc::clone(&self.next));
        let place = match of_tenant {
            None => Vec::from_iter(self.place(request.innermost()).await?),
            Some(own) => own,
        };
        let (send, frames) = mpsc::channel(FRAMES_MAX);
        let (handler, caller) = (handler_for_request(&self.handler), caller.clone());
        let tokens = Some(Arc::clone(&self.tokens))
            .filter(|_| matches!(request.innermost(), Request::Events(events) if events.follow));
        let rights = caller.rights.clone();
        let is_valid = tokens.map(|tokens| -> Box<dyn Fn() -> bool + Send> {
            Box::new(move || match &rights {
                Rights::Token { name, role } => tokens.has(name, |it| it == *role),
                _ => !tokens.has_tenants(),
            })
        });
        tokio::task::spawn_blocking(move || {
            let mut sink = Channel(send, is_valid);
            let begun = Instant::now();
            let answer = carry_out(handler.as_ref(), &caller, request, &mut sink);
            drop(place);
            if let Some(next) = next {
                *next.lock() += begun.elapsed().min(WORK_MAX) * REST;
            }
            let last = match answer {
                _ if sink.is_revoked() => Frame::Error(
                    Failure::refused("this token is no longer valid")
                        .with_code(api::failure::Code::NotPermitted),
                ),
                Ok(answer) => Frame::Answer(answer),
                Err(failure) => Frame::Error(failure),
            };
            // Who has gone does not want to know.
            let _ = sink.send(&last);
        });
        Ok(frames)
    }

    /// What a tenant's request holds while it is carried out. Tenants take no place of the provider.
    fn place_of(
        &self,
        tenant: &str,
        request: &Request,
    ) -> Result<Vec<OwnedSemaphorePermit>, Failure> {
        let (class, (of_one, of_all)) = match request.innermost() {
            _ if may_revoke(request) => (Class::Revoke, (OF_TENANT_MAX, Semaphore::MAX_PERMITS)),
            Request::Events(events) if events.follow => (Class::Follow, TENANT_FOLLOWERS_MAX),
            _ => (Class::Other, (OF_TENANT_MAX, OF_TENANTS_MAX)),
        };
        let mut all = self.of_tenants.lock();
        let take = |(name, most): (&str, usize)| {
            let places = all
                .entry((name.to_owned(), class))
                .or_insert_with(|| Arc::new(Semaphore::new(most)));
            Arc::clone(places).try_acquire_owned().map_err(|_| {
                Failure::refused("too many such requests are running already")
                    .with_code(api::failure::Code::TryAgain)
                    .advise("try again when one has ended")
            })
        };
        [(tenant, of_one), ("", of_all)]
            .into_iter()
            .map(take)
            .collect()
    }

    /// What a request holds while it is carried out.
    async fn place(&self, request: &Request) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        let Request::Events(commands::Events { follow, .. }) = request else {
            return Ok(None);
        };
        let place = match follow {
            // Nobody closes it.
            false => Arc::clone(&self.readers).acquire_owned().await.ok(),
            true => Some(
                Arc::clone(&self.followers)
                    .try_acquire_owned()
                    .map_err(|_| {
                        Failure::refused(format!(
                            "{FOLLOWERS_MAX} clients are already following the events"
                        ))
                        .advise("close one of them, or poll with 'since'")
                    })?,
            ),
        };
        Ok(place)
    }

    async fn turn(&self) {
        let start = book(&mut self.next.lock(), PAUSE);
        tokio::time::sleep_until(start).await;
    }
}

/// Takes the next free time, and keeps `pause` after it free.
fn book(next: &mut Instant, pause: Duration) -> Instant {
    let now = Instant::now();
    let start = (*next).max(now.checked_sub(BURST).unwrap_or(now));
    *next = start + pause;
    start
}

/// Whether a change never waits for its turn: it may take access away, or it carries data.
fn is_urgent(request: &Request) -> bool {
    may_revoke(request)
        || matches!(
            request.innermost(),
            Request::SnapshotRead(_) | Request::TransferWrite(_)
        )
}

fn may_revoke(request: &Request) -> bool {
    match request.innermost() {
        Request::Grant(grant) => grant.access != api::model::AccessRight::ReadWrite,
        Request::Warnings(about) => may_revoke(&about.request),
        Request::Fence(_)
        | Request::DomainRace(_)
        | Request::GrantRemove(_)
        | Request::KeysRemove(_)
        | Request::SessionDrop(_) => true,
        _ => false,
    }
}
