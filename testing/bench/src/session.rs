//! One session of the load generator: one read and one write a batch, nothing allocated while it runs, so that the client takes
//! as little of the shared processors as a client can. One with a processor of its own never sleeps: how long that one takes to
//! wake up would be measured, too, and is twice as long in one run as in the next.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use e2e::wire::{self, Identity, Pdu, lun_bytes, opcode};
use random::Random;

/// Length of a PDU's header, in bytes.
pub(super) const HEADER_BYTES: usize = 48;
const DIGEST_BYTES: usize = 4;
const RECEIVE_BYTES: usize = 1 << 20;
/// Writes up to this length go as immediate data: within the FirstBurstLength that the login offers, and the least
/// MaxRecvDataSegmentLength that targets in use declare.
const IMMEDIATE_BYTES: u32 = 8192;
const BLOCK_BYTES: u64 = 512;

/// What a session does.
#[derive(Debug, Clone, Copy)]
pub struct Pattern {
    /// Writes instead of reads.
    pub write: bool,
    /// Of 100 writes, so many are reads instead. The commands of such a mix are timed.
    pub read_percent: u64,
    /// Length of each command, in bytes.
    pub length_bytes: u32,
    /// Random addresses instead of ascending ones.
    pub random: bool,
    /// Commands outstanding.
    pub depth: u32,
    /// The part of the volume that is used: where it begins, and its length.
    pub start_bytes: u64,
    pub span_bytes: u64,
    /// Never sleep while an answer is waited for.
    pub polls: bool,
    /// CRC32C of headers and data.
    pub digests: bool,
    /// What is used lies so many times as far apart, in runs of so many bytes.
    pub spread: u64,
    pub run_bytes: u64,
}

impl Pattern {
    /// Reads of 4 KiB at random places of the first `span_bytes`, one at a time.
    pub const fn reads(span_bytes: u64) -> Self {
        Self {
            write: false,
            read_percent: 0,
            length_bytes: 4096,
            random: true,
            depth: 1,
            start_bytes: 0,
            span_bytes,
            polls: false,
            digests: false,
            spread: 1,
            run_bytes: 4096,
        }
    }
}

/// The initiator with this number.
pub fn identity(index: u32) -> Identity {
    let [_, a, b, c] = index.to_be_bytes();
    Identity {
        initiator: format!("iqn.2026-11.dev.ringfence:bench-{index}"),
        isid: [0x80, 0, 0, a, b, c],
    }
}

/// A session in full feature phase.
#[derive(Debug)]
pub struct Session {
    pub stream: TcpStream,
    pattern: Pattern,
    lun: [u8; 2],
    command_sn: u32,
    expected_status_sn: u32,
    target_segment_bytes: usize,
    random: Random,
    next_offset_bytes: u64,
    input: Vec<u8>,
    header: [u8; HEADER_BYTES],
    header_filled: usize,
    /// Bytes of a data segment and its padding that are still to come.
    skip: usize,
    output: Vec<u8>,
    payload: Vec<u8>,
    /// Of the parts of the payload that were sent: computed each time, they would measure the client.
    payload_digests: HashMap<Range<usize>, u32>,
    completed: u64,
    /// By tag, if the commands are timed.
    sent: HashMap<u32, Instant>,
    /// How long each timed command has taken.
    pub times: Vec<Duration>,
}

impl Session {
    /// Connects, logs in and takes the unit attentions that wait.
    ///
    /// # Errors
    /// When the target refuses.
    pub fn login(
        portal: SocketAddr,
        target: &str,
        lun: u16,
        index: u32,
        pattern: Pattern,
    ) -> Result<Self> {
        let digests = if pattern.digests { "CRC32C" } else { "None" };
        let request = wire::login_request_with(&identity(index), target, digests);
        let login = wire::Session::login_by(portal, &request)?;
        let random = Random::new(u64::from(index));
        // A resync skips the blocks that a copy has already, so no two sessions write the same data.
        static SESSIONS: AtomicU64 = AtomicU64::new(0);
        let payload = Random::new(SESSIONS.fetch_add(1, Relaxed))
            .bytes(pattern.length_bytes.max(64 << 10) as usize);
        let mut session = Self {
            stream: login.stream,
            pattern,
            lun: lun_bytes(lun),
            command_sn: login.command_sn,
            expected_status_sn: login.expected_status_sn,
            target_segment_bytes: login.target_segment_bytes,
            random,
            next_offset_bytes: 0,
            input: vec![0; RECEIVE_BYTES],
            header: [0; HEADER_BYTES],
            header_filled: 0,
            skip: 0,
            output: Vec::with_capacity(RECEIVE_BYTES),
            payload,
            payload_digests: HashMap::new(),
            completed: 0,
            sent: HashMap::new(),
            times: Vec::new(),
        };
        session.take_attentions()?;
        Ok(session)
    }

    /// Commands that have ended.
    pub fn completed(&self) -> u64 {
        self.completed
    }

    /// Whether it never sleeps.
    pub fn polls(&self) -> bool {
        self.pattern.polls
    }

    /// Sends as many commands as the depth says.
    ///
    /// # Errors
    /// When the connection is gone.
    pub fn start(&mut self) -> Result<()> {
        for tag in 0..self.pattern.depth {
            self.queue(tag);
        }
        self.send()
    }

    /// Receives once, and sends a new command for each that has ended.
    ///
    /// # Errors
    /// When a command fails or the connection is gone.
    pub fn turn(&mut self) -> Result<()> {
        self.receive(true)?;
        self.send()
    }

    /// Lets the commands that are outstanding end.
    ///
    /// # Errors
    /// As for [`Session::turn`].
    pub fn finish(&mut self) -> Result<()> {
        let goal = self.completed + u64::from(self.pattern.depth);
        while self.completed < goal {
            self.receive(false)?;
            self.send()?;
        }
        Ok(())
    }

    /// Sends a command by itself, its data immediate, and waits for its status.
    ///
    /// # Errors
    /// When the connection is gone. A SCSI status is no error.
    pub fn command(&mut self, cdb: &[u8], data_out: &[u8]) -> Result<u8> {
        let write = if data_out.is_empty() { 0 } else { 0x20 };
        let length = u32::try_from(data_out.len())?;
        let mut pdu = Pdu::new(opcode::SCSI_COMMAND, 0x81 | write, 0, data_out)
            .with(20, length)
            .with(24, self.command_sn)
            .with(28, self.expected_status_sn);
        pdu.header[8..10].copy_from_slice(&self.lun);
        pdu.header[32..32 + cdb.len()].copy_from_slice(cdb);
        self.command_sn = self.command_sn.wrapping_add(1);
        let bytes = pdu.bytes();
        let (header, data) = bytes.split_at(HEADER_BYTES);
        put_part(&mut self.output, header, self.pattern.digests);
        put_part(&mut self.output, data, self.pattern.digests);
        self.send()?;
        loop {
            let answer = self.read_pdu()?;
            if answer.opcode() == opcode::SCSI_RESPONSE {
                self.expected_status_sn = answer.word(24).wrapping_add(1);
                return Ok(answer.header[3]);
            }
        }
    }

    /// TEST UNIT READY until it ends well.
    ///
    /// # Errors
    /// When it does not, or the connection is gone.
    pub fn take_attentions(&mut self) -> Result<()> {
        for _ in 0..8 {
            if self.command(&[0; 6], &[])? == 0 {
                return Ok(());
            }
        }
        bail!("TEST UNIT READY fails again and again")
    }

    /// Reads one PDU by itself.
    fn read_pdu(&mut self) -> Result<Pdu> {
        if !self.pattern.digests {
            return Ok(Pdu::read(&mut self.stream)?);
        }
        let mut bytes = vec![0; HEADER_BYTES + DIGEST_BYTES];
        self.stream.read_exact(&mut bytes)?;
        bytes.truncate(HEADER_BYTES);
        let length = u32::from_be_bytes([0, bytes[5], bytes[6], bytes[7]]);
        let mut data = vec![0; self.segment_bytes(length)];
        self.stream.read_exact(&mut data)?;
        bytes.extend(data);
        Ok(Pdu::read(&mut &bytes[..])?)
    }

    /// What a data segment of this length takes, with padding and digest.
    fn segment_bytes(&self, length: u32) -> usize {
        let digest = self.pattern.digests && length > 0;
        length.next_multiple_of(4) as usize + if digest { DIGEST_BYTES } else { 0 }
    }

    fn receive(&mut self, go_on: bool) -> Result<()> {
        let mut input = std::mem::take(&mut self.input);
        let received = if self.pattern.polls {
            loop {
                match recv(&self.stream, &mut input[..], RecvFlags::DONTWAIT) {
                    Err(Errno::AGAIN) => std::hint::spin_loop(),
                    received => break received?.0,
                }
            }
        } else {
            self.stream.read(&mut input)?
        };
        ensure!(received > 0, "the target has closed the connection");
        let mut rest = &input[..received];
        while !rest.is_empty() {
            if self.skip > 0 {
                let part = self.skip.min(rest.len());
                self.skip -= part;
                rest = &rest[part..];
                continue;
            }
            let part = (HEADER_BYTES - self.header_filled).min(rest.len());
            self.header[self.header_filled..self.header_filled + part]
                .copy_from_slice(&rest[..part]);
            self.header_filled += part;
            rest = &rest[part..];
            if self.header_filled == HEADER_BYTES {
                self.header_filled = 0;
                let header = self.header;
                let length = u32::from_be_bytes([0, header[5], header[6], header[7]]);
                let digest = if self.pattern.digests {
                    DIGEST_BYTES
                } else {
                    0
                };
                self.skip = digest + self.segment_bytes(length);
                self.take(&header, go_on)?;
            }
        }
        self.input = input;
        Ok(())
    }

    fn send(&mut self) -> Result<()> {
        if !self.output.is_empty() {
            self.stream.write_all(&self.output)?;
            self.output.clear();
        }
        Ok(())
    }

    fn take(&mut self, header: &[u8; HEADER_BYTES], go_on: bool) -> Result<()> {
        let ended = match header[0] & 0x3f {
            opcode::DATA_IN => header[1] & 1 != 0,
            opcode::SCSI_RESPONSE => true,
            opcode::R2T => {
                self.answer_r2t(header);
                false
            }
            // A ping that wants an answer would be one in ten idle seconds, and here nobody idles.
            opcode::NOP_IN => false,
            other => bail!("unexpected PDU with opcode {other:#04x}"),
        };
        if ended {
            ensure!(
                header[3] == 0,
                "a command ended with status {:#04x}",
                header[3]
            );
            self.expected_status_sn = word(header, 24).wrapping_add(1);
            self.completed += 1;
            self.times
                .extend(self.sent.get(&word(header, 16)).map(Instant::elapsed));
            if go_on {
                self.queue(word(header, 16));
            }
        }
        Ok(())
    }

    fn queue(&mut self, tag: u32) {
        let mut pattern = self.pattern;
        if pattern.read_percent > 0 {
            pattern.write = self.random.below(100) >= pattern.read_percent;
            self.sent.insert(tag, Instant::now());
        }
        let length = u64::from(pattern.length_bytes);
        let offset = if pattern.random {
            self.random.bits() % (pattern.span_bytes / length) * length
        } else {
            let offset = self.next_offset_bytes;
            self.next_offset_bytes = (offset + length) % pattern.span_bytes;
            offset
        };
        let immediate = if pattern.write && pattern.length_bytes <= IMMEDIATE_BYTES {
            pattern.length_bytes
        } else {
            0
        };
        let mut header = [0; HEADER_BYTES];
        header[0] = opcode::SCSI_COMMAND;
        header[1] = 0x81 | if pattern.write { 0x20 } else { 0x40 };
        put(&mut header, 4, immediate);
        header[8..10].copy_from_slice(&self.lun);
        put(&mut header, 16, tag);
        put(&mut header, 20, pattern.length_bytes);
        put(&mut header, 24, self.command_sn);
        put(&mut header, 28, self.expected_status_sn);
        let within = offset % pattern.run_bytes;
        let offset = (offset - within) * pattern.spread + within;
        let block = (pattern.start_bytes + offset) / BLOCK_BYTES;
        let blocks = (length / BLOCK_BYTES) as u16;
        if let Ok(block) = u32::try_from(block) {
            header[32] = if pattern.write { 0x2a } else { 0x28 };
            put(&mut header, 34, block);
            header[39..41].copy_from_slice(&blocks.to_be_bytes());
        } else {
            header[32] = if pattern.write { 0x8a } else { 0x88 };
            header[34..42].copy_from_slice(&block.to_be_bytes());
            put(&mut header, 42, blocks.into());
        }
        self.command_sn = self.command_sn.wrapping_add(1);
        put_part(&mut self.output, &header, pattern.digests);
        self.put_payload(0..immediate as usize);
    }

    fn put_payload(&mut self, range: Range<usize>) {
        let data = &self.payload[range.clone()];
        self.output.extend_from_slice(data);
        if self.pattern.digests && !data.is_empty() {
            let digest = self.payload_digests.entry(range);
            let digest = digest.or_insert_with(|| crc32c::crc32c(data));
            self.output.extend_from_slice(&digest.to_le_bytes());
        }
    }

    fn answer_r2t(&mut self, r2t: &[u8; HEADER_BYTES]) {
        let offset = word(r2t, 40) as usize;
        let wanted = word(r2t, 44) as usize;
        let mut sent = 0;
        let mut data_sn = 0;
        while sent < wanted {
            let length = (wanted - sent).min(self.target_segment_bytes);
            let mut header = [0; HEADER_BYTES];
            header[0] = opcode::DATA_OUT;
            header[1] = if sent + length == wanted { 0x80 } else { 0 };
            put(&mut header, 4, length as u32);
            header[8..16].copy_from_slice(&r2t[8..16]);
            header[16..24].copy_from_slice(&r2t[16..24]);
            put(&mut header, 28, self.expected_status_sn);
            put(&mut header, 36, data_sn);
            put(&mut header, 40, (offset + sent) as u32);
            put_part(&mut self.output, &header, self.pattern.digests);
            self.put_payload(offset + sent..offset + sent + length);
            sent += length;
            data_sn += 1;
        }
    }
}

/// Adds a header or a padded data segment, and its digest.
fn put_part(output: &mut Vec<u8>, part: &[u8], digest: bool) {
    output.extend_from_slice(part);
    if digest && !part.is_empty() {
        output.extend_from_slice(&crc32c::crc32c(part).to_le_bytes());
    }
}

/// A word of a header.
pub(super) fn word(header: &[u8; HEADER_BYTES], offset: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&header[offset..offset + 4]);
    u32::from_be_bytes(word)
}

/// Sets a word of a header.
pub(super) fn put(header: &mut [u8; HEADER_BYTES], offset: usize, value: u32) {
    header[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
}
