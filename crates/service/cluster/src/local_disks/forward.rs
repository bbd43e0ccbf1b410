//! A standby passes an operator's command to the active server.

use std::io;
use std::time::Duration;

use api::data::Data;
use api::events::Operator;
use api::failure::Failure;
use api::protocol::{Answer, Carrier, Encoding, Frame, Handler, Pieces, Request, Sink};
use links::{Channel, Links, Version};
use serde::{Serialize, Serializer};

use crate::call::Call;

/// How often a standby that waits for a long command checks that the active server and the operator are still there.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// A [`Call::Forward`], which is the only call that can carry data.
#[derive(Clone)]
struct Forward(Request, Operator);

impl Serialize for Forward {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (request, operator) = (Box::new(self.0.clone()), self.1.clone());
        Call::Forward { request, operator }.serialize(serializer)
    }
}

impl Carrier for Forward {
    fn data_mut(&mut self) -> Vec<&mut Data> {
        self.0.data_mut()
    }
}

/// Sends `request` to the active `server`, and relays its replies to `sink`. `is_serving` says whether that server is still
/// active.
pub fn send(
    links: &Links,
    server: &str,
    mut request: Request,
    operator: &Operator,
    sink: &mut dyn Sink,
    is_serving: impl Fn() -> bool,
) -> Result<Answer, Failure> {
    // Unless the operator has named a server, the command is about the disks of the server at which it was typed.
    let named = match request.without_key_mut() {
        Request::DeviceAdd(add) => Some(&mut add.server),
        Request::DeviceAvailable(available) => Some(&mut available.server),
        _ => None,
    };
    if let Some(named @ None) = named {
        *named = links.me().map(|me| me.name);
    }
    let mut channel = links.call(&links.peer(server)?).map_err(|mut failure| {
        if failure.kind == api::failure::FailureKind::Unreachable && let Some(advice) = &mut failure.advice {
            *advice = format!("if {server} has just failed, try again in a few seconds, after the failover; otherwise {advice}");
        }
        failure
    })?;
    // An older server would close the connection, which looks like a crash.
    if channel.version().number() < request.innermost().link_version() {
        return Err(Failure::refused(format!(
            "{server} runs an older version, which does not know this request"
        ))
        .with_code(api::failure::Code::ServerTooOld)
        .advise("nothing was changed; upgrade that server"));
    }
    let encoding = match request.moves_data() && channel.version() >= Version::Three {
        true => Encoding::Bytes,
        false => Encoding::Json,
    };
    let call = Forward(request, operator.clone());
    let mut relay = || {
        channel.send_with_data(encoding, &call)?;
        loop {
            if !channel.wait(LOOK_EVERY)? {
                match sink.is_gone() || !is_serving() {
                    true => return Err(io::Error::other("it no longer serves")),
                    false => continue,
                }
            }
            let pieces = channel.receive_data()?;
            match pieces
                .attach_to(channel.receive::<Frame>()?)
                .map_err(io::Error::other)?
            {
                Frame::Answer(answer) => return Ok(Ok(answer)),
                Frame::Error(failure) => return Ok(Err(failure)),
                frame => sink.send(&frame)?,
            }
        }
    };
    relay().unwrap_or_else(|error: io::Error| {
        let message = format!("the connection to {server} was lost before it answered ({error})");
        Err(channel.unanswered(server, Failure::outcome_unknown(message)))
    })
}

/// Carries out a command that a standby has sent.
pub(crate) fn answer(
    handler: &dyn Handler,
    request: Request,
    pieces: Pieces,
    operator: &Operator,
    channel: &mut Channel,
) -> io::Result<()> {
    let encoding = pieces.encoding();
    let request = pieces.attach_to(request).map_err(io::Error::other)?;
    let answer = handler.handle(request, operator, &mut Frames(channel));
    channel.send_with_data(encoding, &answer.map_or_else(Frame::Error, Frame::Answer))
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
