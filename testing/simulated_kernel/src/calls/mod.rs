//! The table of system calls. The arguments of each are those of its manual page, in order.

#![expect(non_upper_case_globals, reason = "`libc` names the calls")]

mod data;
mod files;
mod sockets;
mod waiting;

use std::rc::Rc;
use std::time::Duration;

use libc::*;

use crate::descriptor::{Descriptor, Kind};
use crate::executor::random;
use crate::process::Process;
use crate::tracee::{Plain, Tracee};

/// The result of a call, or its `errno`.
type Answer = Result<u64, i32>;

const CURRENT_DIRECTORY: u64 = AT_FDCWD as u64;
const SYS_CACHESTAT: i64 = 451;
const GET_AUXILIARY_VECTOR: u64 = 0x4155_5856;

/// The thread that makes a call.
#[derive(Clone)]
pub struct Caller {
    pub process: Process,
    pub tracee: Rc<Tracee>,
    pub thread: u64,
}

impl Caller {
    #[rustfmt::skip]
    pub async fn answer(&self, number: i64, [a, b, c, d, e, f]: [u64; 6]) -> Answer {
        let (process, computer) = (&self.process, &self.process.computer);
        let path = |address| self.path(CURRENT_DIRECTORY, address);
        let names = || computer.files.borrow_mut();
        let milliseconds = |count: u64| u64::try_from(count as i32).ok().map(Duration::from_millis);
        self.wait_for_journal(number, [a, b, c, d]).await?;
        match number {
            SYS_futex => self.futex(a, b as i32, c as u32, d).await,
            SYS_clock_nanosleep => self.sleep(a as i32, b as i32, self.duration(c)).await,
            SYS_nanosleep => self.sleep(CLOCK_MONOTONIC, 0, self.duration(a)).await,
            SYS_sched_yield => self.sleep(CLOCK_MONOTONIC, 0, Some(waiting::SPIN)).await,
            SYS_poll => self.poll(a, b, milliseconds(c)).await,
            SYS_ppoll => self.poll(a, b, self.duration(c)).await,
            SYS_epoll_wait | SYS_epoll_pwait => self.epoll_wait(a, b, c as u32, milliseconds(d)).await,
            SYS_epoll_pwait2 => self.epoll_wait(a, b, c as u32, self.duration(d)).await,
            SYS_epoll_ctl => self.epoll_control(a, b as i32, c, d),
            SYS_epoll_create1 => self.install(Kind::Epoll(Default::default()), 0),
            SYS_eventfd2 => self.install(Kind::EventFd(a.into()), b as i32),

            SYS_read => self.read(a, &[[b, c]], 0).await,
            SYS_readv => self.read(a, &self.buffers(b, c), 0).await,
            SYS_recvfrom => self.read(a, &[[b, c]], d as i32).await,
            SYS_recvmsg => self.read(a, &self.message(b), c as i32).await,
            SYS_pread64 => self.read_at(a, &[[b, c]], d, 0).await,
            SYS_preadv => self.read_at(a, &self.buffers(b, c), d, 0).await,
            SYS_preadv2 => self.read_at(a, &self.buffers(b, c), d, f as i32).await,
            SYS_write => self.write(a, &[[b, c]], 0).await,
            SYS_writev => self.write(a, &self.buffers(b, c), 0).await,
            SYS_sendto => self.write(a, &[[b, c]], d as i32).await,
            SYS_sendmsg => self.write(a, &self.message(b), c as i32).await,
            SYS_pwrite64 => self.write_at(a, &[[b, c]], Some(d), 0).await,
            SYS_pwritev => self.write_at(a, &self.buffers(b, c), Some(d), 0).await,
            SYS_pwritev2 => self.write_at(a, &self.buffers(b, c), Some(d), f as i32).await,
            SYS_fsync | SYS_fdatasync => self.flush(a).await,
            SYS_sync_file_range => self.write_back(a, b, c).await,
            SYS_fallocate => self.allocate(a, b as i32, c, d).await,
            SYS_ftruncate => self.file(a).map(|it| it.inode.borrow_mut().resize(b)).and(Ok(0)),

            SYS_open => self.open(path(a)?, b as i32, c as u32),
            SYS_openat => self.open(self.path(a, b)?, c as i32, d as u32),
            SYS_close => process.has.descriptors.borrow_mut().remove(&(a as i32)).map(|_| 0).ok_or(EBADF),
            // No simulated program takes such a lock.
            SYS_fcntl if b as i32 == F_OFD_GETLK => { self.tracee.write(c, &(F_UNLCK as i16).to_ne_bytes()); Ok(0) }
            SYS_fcntl => self.control(a, b as i32, c as i32),
            SYS_ioctl => self.ioctl(a, u64::from(b as u32), c),
            SYS_lseek => self.seek(a, b as i64, c as i32),
            SYS_flock => self.lock(a, b as i32).await,
            SYS_getdents64 => self.next_entry(a, b),
            SYS_fstat => self.stat(&self.file(a)?, b),
            SYS_stat | SYS_lstat => self.stat(&self.find(CURRENT_DIRECTORY, a)?, b),
            SYS_newfstatat => self.stat(&self.find(a, b)?, c),
            SYS_statx => self.statx(&self.find(a, b)?, e),
            SYS_statfs => self.statfs(&self.find(CURRENT_DIRECTORY, a)?, b),
            SYS_fstatfs => self.statfs(&self.file(a)?, b),
            SYS_access | SYS_chown => self.find(CURRENT_DIRECTORY, a).and(Ok(0)),
            SYS_faccessat | SYS_faccessat2 => self.find(a, b).and(Ok(0)),
            SYS_chmod => files::set_mode(&self.find(CURRENT_DIRECTORY, a)?, b as u32),
            SYS_fchmod => files::set_mode(&self.file(a)?, b as u32),
            SYS_readlink => self.read_link(&path(a)?, b, c),
            SYS_mkdir => names().create(&path(a)?, S_IFDIR | b as u32 & files::ALLOWED_BY_UMASK).and(Ok(0)),
            SYS_unlink | SYS_rmdir => names().remove(&path(a)?).and(Ok(0)),
            SYS_unlinkat => names().remove(&self.path(a, b)?).and(Ok(0)),
            SYS_rename => names().rename(&path(a)?, &path(b)?).and(Ok(0)),
            SYS_renameat => names().rename(&self.path(a, b)?, &self.path(c, d)?).and(Ok(0)),
            SYS_renameat2 if e == u64::from(RENAME_NOREPLACE) && self.find(c, d).is_ok() => Err(EEXIST),
            SYS_renameat2 if e == u64::from(RENAME_NOREPLACE) => names().rename(&self.path(a, b)?, &self.path(c, d)?).and(Ok(0)),
            SYS_linkat => self.find(a, b).and_then(|file| names().link(&self.path(c, d)?, file)).and(Ok(0)),
            SYS_getcwd => self.put(a, *b"/\0").and(Ok(2)),
            SYS_getxattr => Err(ENODATA),

            SYS_socket => self.socket(a as i32, b as i32),
            SYS_socketpair => self.socket_pair(b as i32, d),
            SYS_bind | SYS_connect | SYS_setsockopt | SYS_getsockname if self.is_datagram_socket(a) => Ok(0),
            SYS_bind => self.bind(a, b, c as u32),
            SYS_listen => process.descriptor(a)?.socket()?.listen().and(Ok(0)),
            SYS_accept4 => self.accept(a, b, c, d as i32).await,
            SYS_connect => self.connect(a, b, c as u32).await,
            SYS_shutdown => process.descriptor(a)?.socket()?.shut_down(b as i32).and(Ok(0)),
            SYS_getsockname => self.put_address(&process.descriptor(a)?.socket()?.local.borrow(), b, c),
            SYS_getpeername => self.peer_name(a, b, c),
            SYS_setsockopt => self.set_option(a, (b as i32, c as i32), d),
            SYS_getsockopt => self.option(a, (b as i32, c as i32), d),

            SYS_clock_gettime => self.put_time(b, computer.clock(a as i32)),
            SYS_getrandom => Ok(self.scatter(&[[a, b]], &random(|it| it.bytes(b as usize)))),
            SYS_getpid => Ok(process.id),
            SYS_gettid => Ok(self.thread),
            SYS_getppid => Ok(1),
            SYS_getuid | SYS_geteuid | SYS_getgid | SYS_getegid => Ok(0),
            SYS_capget => self.put(b, [u32::MAX; 6]),
            SYS_uname => self.uname(a),
            SYS_sched_getaffinity => self.put(c, 0b11u64).and(Ok(8)),
            SYS_getrusage => self.put(b, [0u8; size_of::<rusage>()]),
            SYS_prlimit64 if d != 0 => self.put(d, [if b as u32 == RLIMIT_NOFILE { 1 << 16 } else { RLIM_INFINITY }; 2]),
            // The real vector would lead to the vDSO, and so to the real clock.
            SYS_prctl if a == GET_AUXILIARY_VECTOR => self.put(b, [AT_PAGESZ, 4096, AT_CLKTCK, 100, AT_NULL, 0]).and(Ok(48)),
            SYS_prctl | SYS_prlimit64 | SYS_setpriority | SYS_fadvise64 | SYS_fchown => Ok(0),
            // A host has no other programs.
            SYS_clone | SYS_vfork | SYS_pipe2 => Err(ENOENT),
            // Programs have to work without these, as on an older kernel.
            SYS_clone3 | SYS_io_uring_setup | SYS_io_setup | SYS_CACHESTAT | SYS_copy_file_range | SYS_sendfile => Err(ENOSYS),
            _ => panic!("system call {number} is not simulated: add it to {}", file!()),
        }
    }

    fn install(&self, kind: Kind, flags: i32) -> Answer {
        Ok(self.process.install(Descriptor::new(kind, flags)))
    }

    fn put(&self, address: u64, value: impl Plain) -> Answer {
        self.tracee.put(address, value);
        Ok(0)
    }

    fn put_time(&self, address: u64, time: Duration) -> Answer {
        self.put(address, [time.as_secs(), time.subsec_nanos().into()])
    }

    /// Reads a `timespec`, unless its address is null.
    fn duration(&self, address: u64) -> Option<Duration> {
        let [seconds, nanoseconds]: [u64; 2] = (address != 0).then(|| self.tracee.get(address))?;
        Some(Duration::new(seconds, nanoseconds as u32))
    }

    fn uname(&self, address: u64) -> Answer {
        let fields = [
            "Linux",
            &self.process.computer.name,
            "6.1.0",
            "simulated",
            "x86_64",
            "",
        ];
        self.tracee.write(
            address,
            fields.map(|it| format!("{it:\0<65}")).concat().as_bytes(),
        );
        Ok(0)
    }

    fn control(&self, number: u64, command: i32, flags: i32) -> Answer {
        const CHANGEABLE: i32 = O_APPEND | O_DIRECT | O_NOATIME | O_NONBLOCK;
        let descriptor = self.process.descriptor(number)?;
        match command {
            F_DUPFD_CLOEXEC => return Ok(self.process.install(descriptor)),
            F_GETFD => return Ok(FD_CLOEXEC as u64),
            F_GETFL => return Ok(descriptor.flags.get() as u64),
            F_SETFD if flags == FD_CLOEXEC => {}
            F_SETFL => descriptor
                .flags
                .update(|old| old & !CHANGEABLE | flags & CHANGEABLE),
            _ => panic!("fcntl {command} is not simulated"),
        }
        Ok(0)
    }

    fn ioctl(&self, number: u64, request: u64, address: u64) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        match request {
            FIONBIO => {
                let flag = if self.tracee.get::<i32>(address) == 0 {
                    0
                } else {
                    O_NONBLOCK
                };
                descriptor.flags.update(|old| old & !O_NONBLOCK | flag);
                Ok(0)
            }
            FIONREAD => self.put(address, descriptor.socket()?.available() as i32),
            _ => Err(ENOTTY),
        }
    }
}
