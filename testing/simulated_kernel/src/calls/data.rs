//! The calls that read, write and flush.

use libc::{EAGAIN, EINVAL, ENOSPC};

use super::waiting::blocking;
use super::{Answer, Caller};
use crate::descriptor::Kind;
use crate::executor::{new_id, now, random, record_data};
use crate::file::{Condition, Operation};

/// An address and a length in the memory of the process.
type Buffer = [u64; 2];

fn capacity(buffers: &[Buffer]) -> usize {
    buffers.iter().map(|[_, length]| *length as usize).sum()
}

impl Caller {
    /// Reads a list of `iovec`.
    pub(super) fn buffers(&self, list: u64, length: u64) -> Vec<Buffer> {
        let addresses = (list..)
            .step_by(size_of::<Buffer>())
            .take(length as u32 as usize);
        addresses.map(|at| self.tracee.get(at)).collect()
    }

    /// The buffers of a `msghdr`.
    pub(super) fn message(&self, header: u64) -> Vec<Buffer> {
        let [_, _, list, length] = self.tracee.get(header);
        self.buffers(list, length)
    }

    fn gather(&self, buffers: &[Buffer]) -> Vec<u8> {
        let parts = buffers
            .iter()
            .map(|&[address, length]| self.tracee.read(address, length));
        parts.collect::<Vec<_>>().concat()
    }

    /// Returns how many bytes fit.
    pub(super) fn scatter(&self, buffers: &[Buffer], data: &[u8]) -> u64 {
        let mut done = 0;
        for &[address, length] in buffers {
            let end = data.len().min(done + length as usize);
            self.tracee.write(address, &data[done..end]);
            done = end;
        }
        done as u64
    }

    pub(super) async fn read(&self, number: u64, buffers: &[Buffer], flags: i32) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        let data = match &descriptor.kind {
            Kind::File(open) => {
                let length = self
                    .read_at(number, buffers, open.position.get(), 0)
                    .await?;
                open.position.update(|position| position + length);
                return Ok(length);
            }
            Kind::Socket(socket) => {
                let receive = || {
                    socket
                        .0
                        .receive(capacity(buffers), flags & libc::MSG_PEEK != 0)
                };
                blocking(&descriptor, flags, socket.0.receive_timeout.get(), receive).await?
            }
            Kind::EventFd(count) => {
                let take = || Some(count.take()).filter(|it| *it > 0).ok_or(EAGAIN);
                blocking(&descriptor, 0, None, take)
                    .await?
                    .to_ne_bytes()
                    .to_vec()
            }
            Kind::Netlink(netlink) => netlink.borrow_mut().answers.pop_front().ok_or(EAGAIN)?,
            _ => Vec::new(),
        };
        Ok(self.scatter(buffers, &data))
    }

    pub(super) async fn write(&self, number: u64, buffers: &[Buffer], flags: i32) -> Answer {
        let (descriptor, computer) = (self.process.descriptor(number)?, &self.process.computer);
        let data = self.gather(buffers);
        record_data(&data);
        match &descriptor.kind {
            Kind::File(_) => return self.write_at(number, buffers, None, 0).await,
            Kind::Socket(socket) => {
                let send = || match socket.0.room().min(data.len()) {
                    0 if !data.is_empty() => Err(EAGAIN),
                    length => socket.0.send(&data[..length]).and(Ok(length as u64)),
                };
                return blocking(&descriptor, flags, socket.0.send_timeout.get(), send).await;
            }
            Kind::EventFd(count) => {
                count.set(count.get() + u64::from_ne_bytes(*data.first_chunk().ok_or(EINVAL)?));
                descriptor.changed().notify();
            }
            Kind::Netlink(netlink) => netlink.borrow_mut().request(computer, &data)?,
            Kind::Arp => computer.announced.set(now()),
            Kind::Stdout => self.process.has.stdout.borrow_mut().extend(&data),
            Kind::Stderr => self.process.write_stderr(&data),
            Kind::Null => {}
            Kind::Epoll(_) => return Err(EINVAL),
        }
        Ok(data.len() as u64)
    }

    pub(super) async fn read_at(
        &self,
        number: u64,
        buffers: &[Buffer],
        offset: u64,
        flags: i32,
    ) -> Answer {
        let (file, length) = (self.file(number)?, capacity(buffers));
        let time_to_fail = || file.inode.borrow().time_to_fail(offset, length as u64);
        if flags & libc::RWF_NOWAIT == 0 {
            file.wait_for_disk(Operation::Transfer).await?;
        } else if file.inode.borrow().condition != Condition::Sound
            || time_to_fail().is_some()
            || random(|it| it.one_in(4))
        {
            // The data is not in the page cache.
            return Err(EAGAIN);
        }
        let Some(delay) = time_to_fail() else {
            return Ok(self.scatter(buffers, &file.read(offset, length)));
        };
        file.occupy_disk(delay).await;
        Err(libc::EIO)
    }

    /// Without an offset, it writes at the position of the descriptor.
    pub(super) async fn write_at(
        &self,
        number: u64,
        buffers: &[Buffer],
        offset: Option<u64>,
        flags: i32,
    ) -> Answer {
        let descriptor = self.process.descriptor(number)?;
        let open = descriptor.file()?;
        if !descriptor.has(libc::O_WRONLY | libc::O_RDWR) {
            return Err(libc::EBADF);
        } else if flags & libc::RWF_NOWAIT != 0 {
            return Err(libc::EOPNOTSUPP);
        }
        self.process.computer.count_disk_operation();
        open.file.wait_for_disk(Operation::Transfer).await?;
        let (data, length) = (self.gather(buffers), capacity(buffers) as u64);
        let start = match descriptor.has(libc::O_APPEND) {
            true => open.file.size(),
            false => offset.unwrap_or(open.position.get()),
        };
        if !open.file.inode.borrow().has_room(start, length) {
            return Err(ENOSPC);
        }
        open.file.inode.borrow_mut().write(start, &data, false);
        open.file.inode.borrow_mut().modified = self.process.computer.wall_clock();
        if offset.is_none() {
            open.position.set(start + length);
        }
        if flags & libc::RWF_DSYNC != 0 || descriptor.has(libc::O_DSYNC) {
            // A power cut can tear the write until it has ended.
            self.process.computer.count_disk_operation();
            open.file.wait_for_disk(Operation::Flush).await?;
            open.file.write(start, &open.file.read(start, data.len()));
        }
        Ok(length)
    }

    pub(super) async fn flush(&self, number: u64) -> Answer {
        let (file, begun) = (self.file(number)?, new_id());
        self.process.computer.count_disk_operation();
        file.flush().await?;
        self.process.computer.files.borrow_mut().flush(&file, begun);
        Ok(0)
    }

    /// Moves data into the cache of the disk, which is as volatile as that of the host.
    pub(super) async fn write_back(&self, number: u64, offset: u64, length: u64) -> Answer {
        let file = self.file(number)?;
        // A walk through terabytes would take most calls of a history. Some real file systems refuse the call too.
        if file.size() >= 1 << 40 {
            return Err(libc::EOPNOTSUPP);
        }
        if file.inode.borrow().is_dirty(offset, length) {
            file.wait_for_disk(Operation::Transfer).await?;
        }
        Ok(0)
    }

    pub(super) async fn allocate(
        &self,
        number: u64,
        mode: i32,
        offset: u64,
        length: u64,
    ) -> Answer {
        let file = self.file(number)?;
        self.process.computer.count_disk_operation();
        file.wait_for_disk(Operation::Deallocation).await?;
        let mut inode = file.inode.borrow_mut();
        if mode & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) != 0 {
            inode.zero(offset, length);
        } else if !inode.has_room(offset, length) {
            return Err(ENOSPC);
        } else if offset <= inode.reserved {
            inode.reserved = inode.reserved.max(offset + length);
        }
        if mode & libc::FALLOC_FL_KEEP_SIZE == 0 {
            inode.size = inode.size.max(offset + length);
        }
        Ok(0)
    }
}
