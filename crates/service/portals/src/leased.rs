//! The socket of an initiator. It is the only way to send a response, and it checks the head's lease first. Data that was read
//! may be out of date if another head serves the pool by now.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use reactor::TcpStream;
use volume_manager::Lease;

pub(crate) struct LeasedStream {
    stream: TcpStream,
    lease: Arc<Lease>,
}

impl LeasedStream {
    pub(crate) fn new(stream: TcpStream, lease: Arc<Lease>) -> Self {
        Self { stream, lease }
    }

    /// Waits until the lease is in force, and sends. Returns the emptied list.
    pub(crate) async fn send(&self, chunks: Vec<Bytes>) -> (io::Result<()>, Vec<Bytes>) {
        self.lease.in_force(reactor::now).await;
        self.stream.send_vectored(chunks).await
    }

    /// Sends to another server that has connected instead of an initiator. This needs no lease.
    pub(crate) async fn send_to_server(&self, bytes: Vec<u8>) {
        // If that server has gone, the next receive fails.
        let _ = self.stream.send_vectored(vec![bytes.into()]).await;
    }

    /// See [`TcpStream::recv_at_most`].
    pub(crate) fn recv_at_most(
        &self,
        buf: BytesMut,
        limit_bytes: usize,
    ) -> impl Future<Output = (io::Result<usize>, BytesMut)> {
        self.stream.recv_at_most(buf, limit_bytes)
    }

    pub(crate) fn close(&self) {
        // The other end may have closed it first.
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.stream.local_addr()
    }

    pub(crate) fn peer_addr(&self) -> SocketAddr {
        self.stream.peer_addr()
    }
}
