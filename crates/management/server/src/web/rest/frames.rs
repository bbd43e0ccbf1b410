//! Streams: lines of JSON, as the control socket has them.

use std::io;
use std::task::{Poll, ready};

use api::access::Caller;
use api::commands;
use api::failure::Failure;
use api::line::write_line;
use api::protocol::{Answer, Encoding, Frame, OCTET_STREAM, Pieces};

use axum::body::{Body, Bytes};
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, HeaderName, header};
use axum::response::{IntoResponse, Response};
use futures_lite::stream;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::mpsc::Receiver;

use super::{whole, with_headers};
use crate::control::understand;
use crate::web::access::refusal;
use crate::web::answer::Refusal;
use crate::web::ask::Daemon;

const LINES: &str = "application/x-ndjson";

/// Takes a request of the control socket, and answers as the control socket does. `ringfence --host` uses this.
pub async fn control(
    State(daemon): State<Daemon>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Refusal> {
    let body = whole(body, &caller).await?;
    let mut line = &body[..];
    let pieces = Pieces::read(&mut line).map_err(|error| Failure::usage(error.to_string()))?;
    let envelope: Value = serde_json::from_slice(line)
        .map_err(|error| Failure::usage(format!("the body is not JSON: {error}")))?;
    // Whoever may not make a change is told that, and not what is wrong with its arguments.
    let op = &envelope["request"]["op"];
    if let Some(command) = commands::ALL.iter().find(|command| *op == command.op()) {
        caller
            .may_change(command.role)
            .map_err(|failure| refusal(&caller, failure))?;
    }
    let encoding = pieces.encoding();
    let Some(request) = understand(envelope, pieces)? else {
        let done = format!("{}\n", serde_json::json!(Frame::Answer(Answer::Done)));
        return Ok(([(header::CONTENT_TYPE, LINES)], done).into_response());
    };
    let frames = daemon
        .frames(with_headers(request, &headers), &caller)
        .await?;
    let content_type = match encoding {
        Encoding::Json => LINES,
        Encoding::Bytes => OCTET_STREAM,
    };
    Ok(stream(frames, content_type, move |frame, bytes| {
        encoding.write(bytes, &frame)
    }))
}

/// A response of the lines that `pick` makes of each frame.
pub fn lines<T: Serialize>(
    frames: Receiver<Frame>,
    mut pick: impl FnMut(Frame) -> Vec<T> + Send + 'static,
) -> Response {
    stream(frames, LINES, move |frame, bytes| {
        pick(frame)
            .iter()
            .try_for_each(|object| write_line(bytes, object))
    })
}

/// A response of the bytes that `write` makes of each frame.
fn stream(
    mut frames: Receiver<Frame>,
    content_type: &'static str,
    mut write: impl FnMut(Frame, &mut Vec<u8>) -> io::Result<()> + Send + 'static,
) -> Response {
    let stream = stream::poll_fn(move |context| {
        loop {
            let Some(frame) = ready!(frames.poll_recv(context)) else {
                return Poll::Ready(None);
            };
            let mut bytes = Vec::new();
            if let Err(error) = write(frame, &mut bytes) {
                return Poll::Ready(Some(Err(error)));
            }
            if !bytes.is_empty() {
                return Poll::Ready(Some(Ok(Bytes::from(bytes))));
            }
        }
    });
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-store"),
        // nginx would hold lines back until its buffer is full.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, Body::from_stream(stream)).into_response()
}
