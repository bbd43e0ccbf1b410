//! A relay that can hold back what a client sends, and deliver it much later.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

/// How many bytes of the clients' data are kept for [`Cable::has_carried`].
const REMEMBERED_BYTES: usize = 64 << 10;

#[derive(Default)]
struct State {
    is_cut: bool,
    drops_large: bool,
    connections: Vec<Arc<Mutex<Connection>>>,
    carried: Vec<u8>,
}

struct Connection {
    client: Arc<TcpStream>,
    server: Arc<TcpStream>,
    /// The bytes that are held back. `None` while the connection passes data on.
    held: Option<Vec<u8>>,
    /// The number of bytes that the client has sent since the last call of [`Cable::busy`].
    sent_bytes: usize,
}

pub(super) struct Cable {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

/// Closes the relay's sockets now instead of at the end of the process, because all tests together may have only 1,024 open
/// files.
impl Drop for Cable {
    fn drop(&mut self) {
        self.state.lock().connections.clear();
    }
}

impl Cable {
    pub(super) fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let cable = Self {
            address: listener.local_addr().unwrap(),
            state: Arc::default(),
        };
        let state = Arc::clone(&cable.state);
        std::thread::spawn(move || {
            for client in listener
                .incoming()
                .flatten()
                .filter(|_| !state.lock().is_cut)
            {
                let (server, state) = (TcpStream::connect(target).unwrap(), Arc::clone(&state));
                [&client, &server]
                    .iter()
                    .for_each(|it| it.set_nodelay(true).unwrap());
                let (client, server) = (Arc::new(client), Arc::new(server));
                let (from, to) = (Arc::clone(&server), Arc::clone(&client));
                std::thread::spawn(move || {
                    // Errors are ignored, because either end may close first.
                    let _ = std::io::copy(&mut &*from, &mut &*to);
                    let _ = to.shutdown(Shutdown::Both);
                });
                let connection = Arc::new(Mutex::new(Connection {
                    client: Arc::clone(&client),
                    server,
                    held: None,
                    sent_bytes: 0,
                }));
                state.lock().connections.push(Arc::clone(&connection));
                std::thread::spawn(move || pass_on(&client, &connection, &state));
            }
        });
        cable
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Holds back what the clients of the present connections send. New connections work.
    pub(super) fn hold_connections(&self) {
        for connection in &self.state.lock().connections {
            connection.lock().held.get_or_insert_default();
        }
    }

    /// Holds back what the client of one connection sends.
    pub(super) fn hold(&self, number: usize) {
        self.state.lock().connections[number]
            .lock()
            .held
            .get_or_insert_default();
    }

    /// Closes a connection for its client only, so the server still accepts what was held back.
    pub(super) fn hang_up(&self, number: usize) {
        // The client may have gone already.
        let _ = self.state.lock().connections[number]
            .lock()
            .client
            .shutdown(Shutdown::Write);
    }

    /// The numbers of the connections whose clients have sent at least `bytes` since the last call.
    pub(super) fn busy(&self, bytes: usize) -> Vec<usize> {
        let connections = &self.state.lock().connections;
        let is_busy =
            |number: &usize| std::mem::take(&mut connections[*number].lock().sent_bytes) >= bytes;
        (0..connections.len()).filter(is_busy).collect()
    }

    /// Holds back the data of all present connections. No new connection works until [`Cable::repair`].
    pub(super) fn cut(&self) {
        self.state.lock().is_cut = true;
        self.hold_connections();
    }

    /// From now on a connection stalls when its client sends a whole block, as with a wrong MTU. Handshakes still work.
    pub(super) fn drop_large_packets(&self) {
        self.state.lock().drops_large = true;
    }

    pub(super) fn repair(&self) {
        self.state.lock().is_cut = false;
    }

    /// Delivers the bytes that were held back, and returns their number.
    pub(super) fn release(&self) -> usize {
        let deliver = |connection: &Arc<Mutex<Connection>>| {
            let mut connection = connection.lock();
            let held = connection.held.take().unwrap_or_default();
            (&*connection.server)
                .write_all(&held)
                .map_or(0, |()| held.len())
        };
        self.state.lock().connections.iter().map(deliver).sum()
    }

    /// Tells the server that nothing more comes on the present connections.
    pub(super) fn end_connections(&self) {
        for connection in &self.state.lock().connections {
            // The server may have closed it already.
            let _ = connection.lock().server.shutdown(Shutdown::Write);
        }
    }

    pub(super) fn has_carried(&self, text: &[u8]) -> bool {
        self.state
            .lock()
            .carried
            .windows(text.len())
            .any(|window| window == text)
    }
}

fn pass_on(mut client: &TcpStream, connection: &Mutex<Connection>, state: &Mutex<State>) {
    let mut buf = vec![0; 64 << 10];
    while let Ok(length @ 1..) = client.read(&mut buf) {
        if length >= super::BLOCK && state.lock().drops_large {
            connection.lock().held.get_or_insert_default();
        }
        let carried = &mut state.lock().carried;
        carried.extend(buf[..length].iter().take(REMEMBERED_BYTES - carried.len()));
        connection.lock().sent_bytes += length;
        match &mut *connection.lock() {
            Connection {
                held: Some(held), ..
            } => held.extend(&buf[..length]),
            Connection { server, .. } => drop((&**server).write_all(&buf[..length])),
        }
    }
    // The client has gone. Close the server's side too, unless the connection's data is held back for later delivery.
    let connection = connection.lock();
    if connection.held.is_none() {
        let _ = connection.server.shutdown(Shutdown::Both);
    }
}
