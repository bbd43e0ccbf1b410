//! A simulated computer, as a test uses it.

use std::cell::RefCell;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::rc::Rc;

use crate::computer::{Boot, Computer};
use crate::executor::{new_id, now, random};
use crate::file::{Condition, File};
use crate::process::Process;
use crate::socket::{Address, Socket};
use crate::{network, thread};

/// A simulated computer.
#[derive(Clone)]
pub struct Host {
    pub(crate) computer: Rc<Computer>,
    processes: Rc<RefCell<Vec<Process>>>,
    /// The sockets of the test's own tasks.
    streams: Rc<RefCell<Vec<std::rc::Weak<Socket>>>>,
}

impl Host {
    /// A running host with one interface for each address. Each network is a /24.
    pub fn new(name: &str, addresses: &[Ipv4Addr]) -> Self {
        let host = Self {
            computer: Rc::new(Computer::new(name, addresses)),
            processes: Rc::default(),
            streams: Rc::default(),
        };
        network::attach(&host.computer);
        for directory in ["/proc/self/fd", "/run", "/tmp", "/var/lib"] {
            host.create_directory(directory);
        }
        host.create_file("/proc/self/mountinfo", b"1 0 0:1 / / rw - ext4 none rw\n");
        host.power_on();
        host
    }

    /// Its host name.
    pub fn name(&self) -> &str {
        &self.computer.name
    }

    /// Its permanent addresses.
    pub fn addresses(&self) -> Vec<Ipv4Addr> {
        self.computer.addresses.clone()
    }

    /// Takes a permanent address from its interface. It stays away after a power cycle.
    pub fn remove_address(&self, address: Ipv4Addr) {
        assert!(
            self.computer.addresses.contains(&address),
            "no interface for {address}"
        );
        self.computer.removed.borrow_mut().insert(address);
    }

    /// Gives an interface its permanent address back.
    pub fn add_address(&self, address: Ipv4Addr) {
        assert!(
            self.computer.addresses.contains(&address),
            "no interface for {address}"
        );
        self.computer.removed.borrow_mut().remove(&address);
    }

    /// Starts a program of the real computer as root. It must be linked dynamically.
    pub fn start(&self, program: &Path, args: &[&str], env: &[(&str, &str)]) -> Process {
        let process = Process::new(&self.computer, program);
        let arguments: Vec<_> = args.iter().map(ToString::to_string).collect();
        let environment: Vec<_> = env
            .iter()
            .map(|&(name, value)| (name.into(), value.into()))
            .collect();
        match self.has_power() {
            true => thread::execute(&process, &arguments, &environment),
            false => process.kill(),
        }
        let mut processes = self.processes.borrow_mut();
        processes.retain(|it| it.exit().is_none());
        processes.push(process.clone());
        process
    }

    /// Its processes end without a packet. Each sector that was not flushed survives or not.
    pub fn cut_power(&self) {
        self.computer.boot.take();
        self.computer.added.take();
        self.processes.take().iter().for_each(Process::kill);
        self.streams
            .take()
            .iter()
            .filter_map(|it| it.upgrade())
            .for_each(|it| it.0.reset());
        self.computer.files.borrow_mut().lose_cache();
    }

    /// Boots it, unless it runs. No process is started.
    pub fn power_on(&self) {
        if self.has_power() {
            return;
        }
        self.computer.boot.set(Some(Boot {
            id: new_id(),
            time: now(),
        }));
        let (first, last) = random(|it| (it.bits() >> 32, it.bits() >> 16));
        let id = format!("{first:08x}-0000-4000-8000-{last:012x}\n");
        self.create_file("/proc/sys/kernel/random/boot_id", id.as_bytes());
    }

    /// Whether it runs.
    pub fn has_power(&self) -> bool {
        self.computer.boot.get().is_some()
    }

    /// Sets how far its wall clock is ahead.
    pub fn set_clock_offset(&self, seconds: i64) {
        self.computer.clock_offset_seconds.set(seconds);
    }

    /// Returns while the write or flush is under way that has the number `count`, from now on.
    pub async fn after_disk_operations(&self, count: u64) {
        let begun = &self.computer.disk_operations;
        let wanted = begun.get() + count;
        self.computer
            .disk_used
            .until(|| (begun.get() >= wanted).then_some(()))
            .await;
    }

    /// Opens a TCP connection from this host.
    pub async fn connect(&self, to: SocketAddr) -> io::Result<Stream> {
        let SocketAddr::V4(to) = to else {
            return Err(io::ErrorKind::NetworkUnreachable.into());
        };
        let stream = self.stream(Address::ANY_INET, Address::Inet(to))?;
        stream.wait(|| stream.socket.0.check_connected()).await?;
        Ok(stream)
    }

    /// Connects to a Unix socket of this host.
    pub fn connect_unix(&self, path: &str) -> io::Result<Stream> {
        self.stream(Address::UNNAMED, Address::Unix(path.into()))
    }

    fn stream(&self, from: Address, to: Address) -> io::Result<Stream> {
        let socket = Rc::new(Socket::new(&self.computer, from));
        socket.0.connect(to).map_err(io::Error::from_raw_os_error)?;
        let mut streams = self.streams.borrow_mut();
        streams.retain(|it| it.strong_count() > 0);
        streams.push(Rc::downgrade(&socket));
        Ok(Stream { socket })
    }

    /// Creates or overwrites a file durably, with its directories.
    pub fn create_file(&self, path: &str, content: &[u8]) -> File {
        let file = self
            .computer
            .files
            .borrow_mut()
            .provide(path.as_ref(), libc::S_IFREG | 0o600);
        file.set_size(0);
        file.write(0, content);
        file
    }

    /// Creates a directory durably. Each top-level directory is a file system of its own.
    pub fn create_directory(&self, path: &str) {
        self.computer
            .files
            .borrow_mut()
            .provide(path.as_ref(), libc::S_IFDIR | 0o755);
    }

    /// Changes how the disk of `/var` behaves. That includes the changes of names, and the files that are created later.
    pub fn set_system_disk(&self, condition: Condition) {
        let files = self.computer.files.borrow();
        files.set_condition("/var".as_ref(), condition);
    }

    /// The names in a directory.
    pub fn list(&self, directory: &str) -> Vec<String> {
        self.computer.files.borrow().list(directory.as_ref())
    }

    /// The file at `path`.
    pub fn file(&self, path: &str) -> Option<File> {
        self.computer.files.borrow().find(path.as_ref()).ok()
    }
}

/// A connection of a test's task. Dropping it closes it after the data that was sent.
pub struct Stream {
    socket: Rc<Socket>,
}

impl Stream {
    /// Sends without waiting.
    pub fn send(&self, data: &[u8]) -> io::Result<()> {
        self.socket
            .0
            .send(data)
            .map_err(io::Error::from_raw_os_error)
    }

    /// Waits for data, and returns all that has arrived. It is empty at the end of the stream.
    pub async fn receive(&self) -> io::Result<Vec<u8>> {
        self.wait(|| self.socket.0.receive(usize::MAX, false)).await
    }

    /// Ends the connection with a reset. Lost packets are not sent again.
    pub fn reset(&self) {
        self.socket.0.reset();
    }

    async fn wait<T>(&self, attempt: impl Fn() -> Result<T, i32>) -> io::Result<T> {
        let result = self
            .socket
            .0
            .changed
            .until(|| Some(attempt()).filter(|it| !matches!(it, Err(libc::EAGAIN))));
        result.await.map_err(io::Error::from_raw_os_error)
    }
}
