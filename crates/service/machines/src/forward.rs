//! A standby passes an operator's command to the serving head.

use std::io;
use std::time::Duration;

use api::events::Operator;
use api::failure::{Failure, FailureKind};
use api::protocol::{Answer, Frame, Handler, Request, Sink};
use heads::call::Call;
use links::{Channel, Links};

/// How often a standby that waits for a long command checks that the serving head and the operator are still there.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Has `head` carry `request` out. `is_serving` says whether that head still serves.
pub fn send(
    links: &Links,
    head: &str,
    mut request: Request,
    operator: &Operator,
    sink: &mut dyn Sink,
    is_serving: impl Fn() -> bool,
) -> Result<Answer, Failure> {
    // A path is one of the machine at which it was typed.
    let named = match request.without_key_mut() {
        Request::DeviceAdd(add) => Some(&mut add.head),
        Request::DeviceAvailable(available) => Some(&mut available.head),
        _ => None,
    };
    if let Some(named @ None) = named {
        *named = links.me().map(|me| me.name);
    }
    let mut channel = links.call(&links.peer(head)?)?;
    let call = Call::Forward {
        request: Box::new(request),
        operator: operator.clone(),
    };
    let mut relay = || {
        channel.send(&call)?;
        loop {
            if !channel.wait(LOOK_EVERY)? {
                match sink.is_gone() || !is_serving() {
                    true => return Err(io::Error::other("it no longer serves")),
                    false => continue,
                }
            }
            match channel.receive()? {
                Frame::Answer(answer) => return Ok(Ok(answer)),
                Frame::Error(failure) => return Ok(Err(failure)),
                frame => sink.send(&frame)?,
            }
        }
    };
    relay().unwrap_or_else(|error: io::Error| {
        let message = format!("the connection to {head} was lost before it answered ({error})");
        let failure = Failure::new(FailureKind::Unreachable, message)
            .advise("the command may or may not have been carried out: list the object when a server is active again");
        Err(channel.unanswered(head, failure))
    })
}

/// Carries out a command that a standby has sent.
pub(crate) fn answer(
    handler: &dyn Handler,
    request: Request,
    operator: &Operator,
    channel: &mut Channel,
) -> io::Result<()> {
    let answer = handler.handle(request, operator, &mut Frames(channel));
    channel.send(&answer.map_or_else(Frame::Error, Frame::Answer))
}

struct Frames<'a>(&'a mut Channel);

impl Sink for Frames<'_> {
    fn send(&mut self, frame: &Frame) -> io::Result<()> {
        self.0.send(frame)
    }

    fn is_gone(&self) -> bool {
        self.0.is_closed()
    }
}
