//! The connection of an initiator. It is the only way to send a response, and it checks the server's lease first. Data that was
//! read may be out of date if another server serves the pool by now.

use std::cell::Cell;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use links::tunnel::{Challenges, Opened, Origin, Tunnel};
use reactor::{Accepted, TcpStream};
use volume_manager::Lease;

/// A new connection that is not registered with a reactor yet.
pub(crate) enum Incoming {
    Direct(Accepted),
    Forwarded(Box<(Opened, Origin)>),
}

enum Transport {
    Direct(TcpStream),
    Forwarded(Tunnel, Origin),
}

pub(crate) struct LeasedStream {
    transport: Transport,
    lease: Arc<Lease>,
    /// A flush has begun, and has not succeeded yet.
    is_flushing: Cell<bool>,
    /// An empty list, kept so that each flush can reuse its allocation.
    chunks: Cell<Vec<Bytes>>,
}

impl Incoming {
    /// The initiator's address.
    pub(crate) fn peer_addr(&self) -> SocketAddr {
        match self {
            Self::Direct(accepted) => accepted.peer_addr(),
            Self::Forwarded(forwarded) => forwarded.1.peer,
        }
    }

    /// Registers the connection with this thread's reactor.
    pub(crate) fn into_stream(self, lease: Arc<Lease>) -> io::Result<LeasedStream> {
        let transport = match self {
            Self::Direct(accepted) => {
                let stream = accepted.into_stream()?;
                stream.set_nodelay(true)?;
                Transport::Direct(stream)
            }
            Self::Forwarded(forwarded) => {
                let (opened, origin) = *forwarded;
                Transport::Forwarded(Tunnel::of_active(opened)?, origin)
            }
        };
        Ok(LeasedStream {
            transport,
            lease,
            is_flushing: Cell::new(false),
            chunks: Cell::default(),
        })
    }
}

impl LeasedStream {
    /// Calls `take` to fill a list with output, and sends that list; repeats this until `take` adds nothing. Each send waits
    /// until the lease is in force, and is followed by `on_sent`. Returns at once if another task is flushing, because that task
    /// sends this output too.
    ///
    /// **After a flush has failed or was cancelled, each later one returns `Ok` and sends nothing.** The connection must be
    /// closed. The reason is that the rest of a response may be lost, and the initiator would accept any later bytes as the data
    /// of its read.
    pub(crate) async fn flush(
        &self,
        take: impl Fn(&mut Vec<Bytes>),
        on_sent: impl Fn(),
    ) -> io::Result<()> {
        if self.is_flushing.replace(true) {
            return Ok(());
        }
        let mut chunks = self.chunks.take();
        take(&mut chunks);
        while !chunks.is_empty() {
            if planted::keeps(planted::Rule::LeaseBeforeAnswer) {
                self.lease.in_force(reactor::now).await;
            }
            let sent;
            (sent, chunks) = self.send_now(chunks).await;
            sent?;
            on_sent();
            take(&mut chunks);
        }
        self.chunks.set(chunks);
        self.is_flushing.set(false);
        Ok(())
    }

    pub(crate) fn is_flushing(&self) -> bool {
        self.is_flushing.get()
    }

    /// Sends `chunks` without checking the lease. Returns the emptied list for reuse.
    async fn send_now(&self, mut chunks: Vec<Bytes>) -> (io::Result<()>, Vec<Bytes>) {
        match &self.transport {
            Transport::Direct(stream) => stream.send_vectored(chunks).await,
            Transport::Forwarded(tunnel, _) => {
                let mut sent = Ok(());
                for chunk in chunks.drain(..) {
                    sent = tunnel.send(chunk).await;
                    if sent.is_err() {
                        break;
                    }
                }
                (sent, chunks)
            }
        }
    }

    /// Sends to another server that has connected instead of an initiator. This needs no lease.
    pub(crate) async fn send_to_server(&self, bytes: Vec<u8>) {
        // If that server has gone, the next receive fails.
        let _ = self.send_now(vec![bytes.into()]).await;
    }

    /// See [`TcpStream::recv_at_most`].
    pub(crate) async fn recv_at_most(
        &self,
        mut buf: BytesMut,
        limit_bytes: usize,
    ) -> (io::Result<usize>, BytesMut) {
        match &self.transport {
            Transport::Direct(stream) => stream.recv_at_most(buf, limit_bytes).await,
            Transport::Forwarded(tunnel, _) => {
                (tunnel.receive_into(&mut buf, limit_bytes).await, buf)
            }
        }
    }

    /// Tells the forwarding standby, if any, that this server is stopping. The standby then holds the guest's next login back for
    /// the next active server.
    pub(crate) fn announce_stop(&self) {
        if let Transport::Forwarded(tunnel, _) = &self.transport {
            tunnel.announce_stop();
        }
    }

    pub(crate) fn close(&self) {
        match &self.transport {
            // The other end may have closed it first.
            Transport::Direct(stream) => drop(stream.shutdown(Shutdown::Both)),
            Transport::Forwarded(tunnel, _) => tunnel.close(),
        }
    }

    /// A second handle of the socket. A forwarded connection has none.
    pub(crate) fn to_std(&self) -> io::Result<std::net::TcpStream> {
        match &self.transport {
            Transport::Direct(stream) => stream.to_std(),
            Transport::Forwarded(..) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// For a forwarded connection: the name of the standby, and the handle for checking that the standby is still alive.
    pub(crate) fn standby(&self) -> Option<(&str, &Arc<Challenges>)> {
        match &self.transport {
            Transport::Direct(_) => None,
            Transport::Forwarded(tunnel, origin) => Some((&origin.server, tunnel.challenges())),
        }
    }

    /// The name of the standby that forwards it.
    pub(crate) fn via(&self) -> Option<&str> {
        self.standby().map(|(name, _)| name)
    }

    /// The address that the initiator has connected to.
    pub(crate) fn local_addr(&self) -> SocketAddr {
        match &self.transport {
            Transport::Direct(stream) => stream.local_addr(),
            Transport::Forwarded(_, origin) => origin.local,
        }
    }

    pub(crate) fn peer_addr(&self) -> SocketAddr {
        match &self.transport {
            Transport::Direct(stream) => stream.peer_addr(),
            Transport::Forwarded(_, origin) => origin.peer,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use futures_lite::future::poll_once;

    use super::*;

    async fn send(stream: &LeasedStream, text: &'static str) {
        let output = Cell::new(Some(Bytes::from(text)));
        let take = |chunks: &mut Vec<Bytes>| chunks.extend(output.take());
        stream.flush(take, || {}).await.unwrap();
    }

    #[test]
    fn nothing_follows_a_response_that_was_cancelled_while_it_waited_for_the_lease() {
        let test = async {
            let listener = reactor::TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
            let guest = std::net::TcpStream::connect(listener.local_addr()).unwrap();
            let incoming = Incoming::Direct(listener.accept().await.unwrap());
            let lease = Arc::new(Lease::default());
            let stream = incoming.into_stream(Arc::clone(&lease)).unwrap();
            send(&stream, "1").await;
            send(&stream, "2").await;
            lease.limit(true);
            assert!(poll_once(send(&stream, "3")).await.is_none());
            lease.limit(false);
            send(&stream, "4").await;
            stream.close();
            guest
        };
        let mut guest = reactor::block_on(&reactor::Config::default(), test).unwrap();
        let mut received = String::new();
        guest.read_to_string(&mut received).unwrap();
        assert_eq!(received, "12");
    }
}
