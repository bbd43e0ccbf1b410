//! Streams: lines of JSON, as the control socket has them.

use std::convert::Infallible;
use std::task::{Poll, ready};

use api::access::Caller;
use api::commands;
use api::failure::Failure;
use api::protocol::Frame;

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

/// What a request of the control socket gives there: `ringfence --host` asks so.
pub async fn control(
    State(daemon): State<Daemon>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Refusal> {
    let body = whole(body, &caller).await?;
    let envelope: Value = serde_json::from_slice(&body)
        .map_err(|error| Failure::usage(format!("the body is not JSON: {error}")))?;
    // Whoever may not make a change is told that, and not what is wrong with its arguments.
    let op = &envelope["request"]["op"];
    if let Some(command) = commands::ALL.iter().find(|command| *op == command.op()) {
        caller
            .may_change(command.role)
            .map_err(|failure| refusal(&caller, failure))?;
    }
    let frames = daemon
        .frames(with_headers(understand(envelope)?, &headers), &caller)
        .await?;
    Ok(lines(frames, |frame| vec![frame]))
}

/// A response of the lines that `pick` makes of each frame.
pub fn lines<T: Serialize>(
    mut frames: Receiver<Frame>,
    mut pick: impl FnMut(Frame) -> Vec<T> + Send + 'static,
) -> Response {
    let stream = stream::poll_fn(move |context| {
        loop {
            let Some(frame) = ready!(frames.poll_recv(context)) else {
                return Poll::Ready(None);
            };
            let mut bytes = Vec::new();
            for object in pick(frame) {
                // Writing into memory fails for what is no JSON, which the daemon does not send.
                if serde_json::to_writer(&mut bytes, &object).is_ok() {
                    bytes.push(b'\n');
                }
            }
            if !bytes.is_empty() {
                return Poll::Ready(Some(Ok::<_, Infallible>(Bytes::from(bytes))));
            }
        }
    });
    let headers = [
        (header::CONTENT_TYPE, "application/x-ndjson"),
        (header::CACHE_CONTROL, "no-store"),
        // nginx would hold lines back until its buffer is full.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, Body::from_stream(stream)).into_response()
}
