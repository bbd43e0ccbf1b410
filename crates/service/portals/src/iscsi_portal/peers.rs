//! Connections that other servers open to an iSCSI portal. Their first bytes tell them apart from those of initiators.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::peer_line::{OPENING, TLS_OPENING, TUNNEL_OPENING};
use block::BlockDevice;
use bytes::BytesMut;

use crate::Service;
use crate::leased::LeasedStream;

/// How long a server may take to send its request.
const ASKING: Duration = Duration::from_secs(5);
/// How long a shutdown waits for replies to other servers.
const REPLYING: Duration = Duration::from_secs(1);

/// Whether a connection with these first bytes comes from another server.
pub(crate) fn is_server(begins: &[u8]) -> bool {
    [TLS_OPENING, OPENING, TUNNEL_OPENING]
        .iter()
        .any(|it| begins.starts_with(it))
}

/// Hands the socket of a standby that asks for a tunnel over to another thread.
pub(super) fn pass_on_tunnel<D: BlockDevice>(service: &Service<D>, stream: &LeasedStream) {
    match (service.servers.get(), stream.to_std()) {
        (Some(requests), Ok(socket)) => Arc::clone(requests).accept_tunnel(socket),
        (_, Err(error)) => tracing::debug!(%error, "a tunnel cannot be accepted"),
        (None, _) => {}
    }
}

/// Answers another server's request, and closes the connection. `begins` has the bytes that were received so far.
pub(super) async fn answer<D: BlockDevice>(
    service: &Service<D>,
    stream: &LeasedStream,
    begins: &[u8],
) {
    let Some(requests) = service.servers.get().cloned() else {
        return;
    };
    let deadline = Instant::now() + ASKING;
    let (mut connection, mut buf) = (requests.accept(), BytesMut::from(begins));
    loop {
        let answering = Arc::clone(&service.answering);
        // The handshake and the request do not run on the reactor, which carries the data of guests.
        let step = reactor::unblock(move || (connection(&buf), connection)).await;
        let reply;
        (reply, connection) = match step {
            Ok((ControlFlow::Continue(reply), connection)) => (reply, connection),
            Ok((ControlFlow::Break(reply), _)) if !reply.is_empty() => {
                stream.send_to_server(reply).await;
                return stream.close();
            }
            _ => return,
        };
        drop(answering);
        let next = async {
            if !reply.is_empty() {
                stream.send_to_server(reply).await;
            }
            stream
                .recv_at_most(BytesMut::with_capacity(16 * 1024), usize::MAX)
                .await
        };
        buf = match reactor::timeout(deadline.saturating_duration_since(Instant::now()), next).await
        {
            Ok((Ok(1..), received)) if Instant::now() < deadline => received,
            _ => return,
        };
    }
}

/// Waits briefly until the pending replies to other servers are sent. This is needed because a request to join or to switch over
/// starts this server's shutdown before the reply to that request is sent.
pub(crate) async fn wait_for_replies<D: BlockDevice>(service: &Service<D>) {
    let deadline = Instant::now() + REPLYING;
    while Arc::strong_count(&service.answering) > 1 && Instant::now() < deadline {
        reactor::sleep(Duration::from_millis(2)).await;
    }
}
