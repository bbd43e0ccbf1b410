//! A guest fills a small pool.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use initiator::nvme_host::{self, Host, commands};
use initiator::{Command, CommandError, ReservationType, Session};
use nvme::command::opcode;
use scsi::cdb::{Cdb, PersistentReserveOut, PersistentReserveOutAction, Transfer, TransferSize};
use scsi::pr::{BasicParameters, OutParameters};
use scsi::sense::AdditionalSense;
use scsi::{Lun, Status};
use serde_json::{Value, json};
use tools::process::{Background, command, wait_for};

use super::with_pool;
use crate::context::Context;
use crate::storage::client::Address;
use crate::storage::lab::Lab;
use crate::targets::Target;
use crate::vm::qmp;

const POOL_MIB: u64 = 48;
const VOLUME_MIB: u64 = 56;
/// An emulated guest is slow beside the other steps.
const LIMIT: Duration = Duration::from_secs(600);
const CHUNK_BLOCKS: u64 = 128;
/// The guest writes to all chunks but the first.
const LAST_CHUNK: u16 = (VOLUME_MIB * 16 - 1) as u16;
/// More than the command window.
const WAITING_WRITES: u64 = 200;
const KIND: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;

/// A guest without an operating system. For each chunk from 1 to [`LAST_CHUNK`], it lets the BIOS write 4 KiB that repeat the
/// chunk's number. It halts at the end, or at the first error.
fn boot_sector() -> Bytes {
    let [low, high] = LAST_CHUNK.to_le_bytes();
    let code: [&[u8]; 15] = [
        &[0x31, 0xc0, 0x8e, 0xd8, 0x8e, 0xc0, 0x8e, 0xd0], // xor ax, ax; mov ds, ax; mov es, ax; mov ss, ax
        &[0xbc, 0x00, 0x7c, 0xfc, 0x31, 0xed],             // mov sp, 7c00h; cld; xor bp, bp
        &[0x45, 0x89, 0xe8],                               // next: inc bp; mov ax, bp
        &[0xbf, 0x00, 0x80, 0xb9, 0x00, 0x08],             // mov di, 8000h; mov cx, 2048
        &[0xf3, 0xab],                                     // rep stosw
        &[0x66, 0x81, 0x06, 0x88, 0x7c, 0x80, 0, 0, 0],    // add dword [7c88h], 128
        &[0xbe, 0x80, 0x7c],                               // mov si, 7c80h
        &[0xb8, 0x00, 0x43],                               // mov ax, 4300h
        &[0xb2, 0x80],                                     // mov dl, 80h
        &[0xcd, 0x13],                                     // int 13h
        &[0x72, 0x06],                                     // jc end
        &[0x81, 0xfd, low, high],                          // cmp bp, LAST_CHUNK
        &[0x72, 0xda],                                     // jb next
        &[0xf4],                                           // end: hlt
        &[0xeb, 0xfd],                                     // jmp end
    ];
    let mut sector = code.concat();
    sector.resize(0x80, 0);
    // The disk address packet: 8 sectors from 8000h. The LBA follows.
    sector.extend([16, 0, 8, 0, 0x00, 0x80, 0, 0]);
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    sector.into()
}

/// QEMU pauses its guest. Meanwhile a fence works, and so do reads and writes that need no space. With a new disk the guest
/// continues, and has lost no write.
pub(super) fn under_qemu(context: &Context) -> Result<String> {
    with_pool(context, "thin-qemu", (&["d1"], POOL_MIB), &[], |lab| {
        let disk = lab.address(lab.create("disk", VOLUME_MIB, &["--thin"])?);
        let shared = lab.address(lab.create("shared", VOLUME_MIB, &["--thin"])?);
        let (mut observer, lun) = (disk.log_in()?, disk.unit());
        observer.write(lun, 0, boot_sector(), 512, false)?;
        let socket = lab.daemon.path("qmp");
        let qemu = start_qemu(lab, disk.lun, &socket)?;
        let state = || Some(qmp::ask(&socket, "query-status", json!({})).ok()?["status"].clone());
        wait_for("QEMU to pause its guest", LIMIT, || {
            state().filter(|state| state == "io-error")
        })
        .with_context(|| qemu.log_tail())?;
        let drives: Value = qmp::ask(&socket, "query-block", json!({}))?;
        ensure!(
            drives[0]["io-status"] == "nospace",
            "QEMU does not know that the pool is full: {drives}"
        );

        let warning = observer
            .test_unit_ready(lun)
            .err()
            .and_then(|error| error.sense());
        let expected = AdditionalSense::THIN_PROVISIONING_SOFT_THRESHOLD_REACHED;
        ensure!(
            warning.is_some_and(|sense| sense.additional == expected),
            "no warning, but {warning:?}"
        );
        observer.test_unit_ready(lun).context("after the warning")?;
        observer
            .write(lun, 8, vec![9; 512].into(), 512, true)
            .context("a write to a chunk that has space")?;
        ensure!(
            has_chunk(&mut observer, lun, 1)?,
            "the guest has written nothing"
        );
        let (mut winner, mut loser) = fence_behind_waiting_writes(&shared)?;

        lab.add_files(&["d2"], 256)?;
        qmp::execute(&socket, "cont")?;
        wait_for("the guest's last write", LIMIT, || {
            has_chunk(&mut observer, lun, LAST_CHUNK)
                .ok()?
                .then_some(())
        })
        .with_context(|| format!("QEMU's state is {:?}", state()))?;
        for chunk in 1..=LAST_CHUNK {
            ensure!(
                has_chunk(&mut observer, lun, chunk)?,
                "chunk {chunk} does not have what the guest wrote"
            );
        }
        check_waiting_writes(&mut winner, &mut loser, shared.unit())?;
        Ok("QEMU paused and continued, and a fence passed the waiting writes".to_owned())
    })
}

/// With QEMU's default policy for errors.
fn start_qemu(lab: &Lab, lun: u16, socket: &Path) -> Result<Background> {
    let mut qemu = command(
        "qemu-system-x86_64",
        [
            "-nodefaults",
            "-display",
            "none",
            "-m",
            "16",
            "-device",
            "virtio-scsi-pci",
        ],
    );
    qemu.args([
        "-drive",
        &format!("if=none,id=disk,format=raw,file={}", lab.daemon.url(0, lun)),
    ]);
    qemu.args(["-device", "scsi-hd,drive=disk,bootindex=0"]);
    qemu.args([
        "-qmp",
        &format!("unix:{},server=on,wait=off", socket.display()),
    ]);
    Background::start(&qemu, &lab.daemon.path("qemu.log"))
}

fn has_chunk(session: &mut Session, lun: Lun, chunk: u16) -> Result<bool> {
    let data = session.read(lun, u64::from(chunk) * CHUNK_BLOCKS, 8, 512)?;
    Ok(data == chunk.to_le_bytes().repeat(2048))
}

fn submit(session: &mut Session, lun: Lun, cdb: Cdb, data: Vec<u8>) -> Result<u32> {
    Ok(session.submit(Command {
        lun: lun.encode(),
        cdb: cdb.encode().to_vec().into(),
        data_in_length_bytes: if data.is_empty() { 512 } else { 0 },
        data_out: data.into(),
        ..Command::default()
    })?)
}

/// The first block of a chunk.
fn first_block(chunk: u64) -> Transfer {
    Transfer {
        size: TransferSize::Sixteen,
        lba: chunk * CHUNK_BLOCKS,
        length_blocks: 1,
        dpo: false,
        fua: false,
    }
}

/// Two initiators register, and send writes that must wait. Behind its own, the first one sends a READ and a PREEMPT. Both must
/// be answered before any of the writes.
fn fence_behind_waiting_writes(shared: &Address) -> Result<(Session, Session)> {
    let lun = shared.unit();
    let join = |key: u8| {
        let initiator = format!("iqn.2026-11.com.example:member{key}");
        let mut session = Address {
            initiator,
            ..shared.clone()
        }
        .log_in()?;
        session.register(lun, 0, key.into(), true)?;
        if key == 1 {
            session.reserve(lun, 1, KIND)?;
        }
        for chunk in 0..WAITING_WRITES {
            let write = Cdb::Write(first_block(2 * chunk + u64::from(key)));
            submit(&mut session, lun, write, vec![key; 512])?;
        }
        let read = submit(&mut session, lun, Cdb::Read(first_block(0)), Vec::new())?;
        let first = session.next_completion()?;
        ensure!(
            first.itt == read,
            "a write was answered before the read: {first:?}"
        );
        CommandError::check(&first)?;
        Ok(session)
    };
    let (mut winner, loser) = (join(1)?, join(2)?);
    let keys = OutParameters::Basic(BasicParameters {
        reservation_key: 1,
        service_action_reservation_key: 2,
        ..BasicParameters::default()
    })
    .encode();
    let preempt = Cdb::PersistentReserveOut(PersistentReserveOut {
        action: PersistentReserveOutAction::Preempt,
        scope: 0,
        kind: KIND.code(),
        parameter_list_length: u32::try_from(keys.len())?,
    });
    let preempt = submit(&mut winner, lun, preempt, keys)?;
    let first = winner.next_completion()?;
    ensure!(
        first.itt == preempt,
        "a write was answered before the fence: {first:?}"
    );
    CommandError::check(&first)?;
    Ok((winner, loser))
}

/// No write of the loser has landed. Those of the winner have, unless they have waited too long.
fn check_waiting_writes(winner: &mut Session, loser: &mut Session, lun: Lun) -> Result<()> {
    let mut acknowledged = 0;
    for _ in 0..WAITING_WRITES {
        let refused = loser.next_completion()?;
        ensure!(
            refused.status == Status::ReservationConflict.code(),
            "a fenced write: {refused:?}"
        );
        match CommandError::check(&winner.next_completion()?) {
            Ok(()) => acknowledged += 1,
            Err(error) if error.sense == Some(scsi::Sense::space_allocation_failed()) => {}
            Err(error) => bail!("a write of the winner: {error}"),
        }
    }
    let mut landed = [0; 3];
    for chunk in 1..=2 * WAITING_WRITES {
        let block = winner.read(lun, chunk * CHUNK_BLOCKS, 1, 512)?;
        *landed
            .get_mut(usize::from(block[0]))
            .context("data that nobody wrote")? += 1;
    }
    ensure!(
        landed[1..] == [acknowledged, 0],
        "{acknowledged} writes were acknowledged, and {landed:?} have landed"
    );
    Ok(())
}

/// The last write of an NVMe host waits for longer than the keep-alive time, and ends with Capacity Exceeded.
pub(super) fn under_nvme(context: &Context) -> Result<String> {
    let portal = tools::ports::hold_port([127, 0, 0, 1])?;
    with_pool(
        context,
        "thin-nvme",
        (&["d1"], POOL_MIB),
        &[&format!("--nvme={portal}")],
        |lab| {
            let namespace = u32::from(lab.create("disk", VOLUME_MIB, &["--thin"])?) + 1;
            let subsystem = lab.daemon.name().replacen("iqn.", "nqn.", 1);
            let mut config = nvme_host::Config::new(
                portal,
                &subsystem,
                "nqn.2026-11.com.example:guest",
                [1; 16],
            );
            config.keep_alive_ms = 15_000;
            let mut host = Host::connect(&config)?;
            host.io.set_timeout(Duration::from_millis(500))?;
            let mut write = |chunk: u32| {
                let lba = chunk * CHUNK_BLOCKS as u32;
                host.io.submit(
                    commands::blocks(opcode::WRITE, namespace, lba, 1),
                    &[7; 512],
                )?;
                for _ in 0..2 * LIMIT.as_secs() {
                    host.admin
                        .execute(nvme::Command::new(opcode::KEEP_ALIVE, 0), &[])?;
                    match host.io.next_completion() {
                        Err(nvme_host::Error::Timeout) => {}
                        ended => return Ok(ended?.1.status),
                    }
                }
                bail!("a write got no answer")
            };
            let mut chunks = 0;
            let status = loop {
                match write(chunks)? {
                    nvme::Status::SUCCESS => chunks += 1,
                    status => break status,
                }
            };
            ensure!(
                status == nvme::Status::CAPACITY_EXCEEDED,
                "{status:?} after {chunks} chunks"
            );
            ensure!(
                write(0)? == nvme::Status::SUCCESS,
                "a write to a chunk that has space"
            );
            let identity = host
                .admin
                .execute(commands::identify(namespace, 0), &[])?
                .data;
            let used_blocks = u64::from(chunks) * CHUNK_BLOCKS;
            ensure!(
                identity[16..24] == used_blocks.to_le_bytes() && identity[24] & 1 == 1,
                "{used_blocks} blocks are used, but Identify has {:?}",
                &identity[..25]
            );
            Ok(format!("Capacity Exceeded after {} MiB", chunks / 16))
        },
    )
}
