//! Connections of other heads, which begin differently from those of initiators.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::head_line::{LINE_MAX_BYTES, OPENING};
use block::BlockDevice;
use bytes::BytesMut;

use crate::Service;
use crate::leased::LeasedStream;

/// How long a head may take to ask.
const ASKING: Duration = Duration::from_secs(5);
/// How long a shutdown waits for replies to other heads.
const REPLYING: Duration = Duration::from_secs(1);

/// Whether a connection that begins so is of a head.
pub(super) fn is_head(begins: &[u8]) -> bool {
    begins.starts_with(OPENING)
}

/// Answers a head, which has sent `begins` so far. Whoever may not ask hears nothing.
pub(super) async fn answer<D: BlockDevice>(
    service: &Service<D>,
    stream: &LeasedStream,
    begins: &[u8],
) {
    let Some(door) = service.heads.get().cloned() else {
        return;
    };
    let line = reactor::timeout(ASKING, rest_of_line(stream, &begins[OPENING.len()..])).await;
    let Ok(Some(line)) = line else { return };
    let _unanswered = Arc::clone(&service.answering);
    let answering = reactor::unblock(move || door.answer(&line));
    if let Ok(Some(answer)) = answering.await {
        stream.answer_head(answer).await;
    }
}

/// Waits briefly for the replies that are under way. A join or a switch orders the shutdown before its reply is sent.
pub(crate) async fn wait_for_replies<D: BlockDevice>(service: &Service<D>) {
    let deadline = Instant::now() + REPLYING;
    while Arc::strong_count(&service.answering) > 1 && Instant::now() < deadline {
        reactor::sleep(Duration::from_millis(2)).await;
    }
}

async fn rest_of_line(stream: &LeasedStream, begins: &[u8]) -> Option<Vec<u8>> {
    let mut line = begins.to_vec();
    let mut buf = BytesMut::with_capacity(16 * 1024);
    while line.last() != Some(&b'\n') {
        buf.clear();
        let (received, returned) = stream.recv_at_most(buf, usize::MAX).await;
        buf = returned;
        if received.ok()? == 0 || (line.len() + buf.len()) as u64 > LINE_MAX_BYTES {
            return None;
        }
        line.extend_from_slice(&buf);
    }
    Some(line)
}
