//! A guest fills a small pool.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use initiator::Session;
use initiator::nvme_host::{self, Host, commands};
use nvme::command::opcode;
use scsi::Lun;
use scsi::sense::AdditionalSense;
use serde_json::{Value, json};
use tools::process::{Background, command, wait_for};

use super::busy_guest::{self, Answer, BusyGuest, CHUNK_BLOCKS, Iscsi, Nvme, Queue};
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
/// The guest writes to all chunks but the first.
const LAST_CHUNK: u16 = (VOLUME_MIB * 16 - 1) as u16;
/// More than the command window.
const WAITING_WRITES: u64 = 200;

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
        let plain = lab.address(lab.create("plain", VOLUME_MIB, &["--thin"])?);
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

        observer.test_unit_ready(lun).context("before a write")?;
        let warning = observer
            .write(lun, 8, vec![9; 512].into(), 512, true)
            .err()
            .and_then(|error| error.sense());
        let expected = AdditionalSense::THIN_PROVISIONING_SOFT_THRESHOLD_REACHED;
        ensure!(
            warning.is_some_and(|sense| sense.additional == expected),
            "no warning, but {warning:?}"
        );
        observer
            .write(lun, 8, vec![9; 512].into(), 512, true)
            .context("a write to a chunk that has space")?;
        ensure!(
            has_chunk(&mut observer, lun, 1)?,
            "the guest has written nothing"
        );
        let mut winner = busy_guest::fence(|key| Iscsi::member(&shared, key))?;
        let mut patient = read_behind_waiting_writes(&plain)?;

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
        let (answers, written) = (winner.finish()?, (1, BusyGuest::<Iscsi>::LAST_CHUNK));
        check_landed(&mut winner.queue, shared.unit(), written, &answers)?;
        let answers = (0..WAITING_WRITES).map(|_| Ok(patient.answer()?.1));
        let answers = answers.collect::<Result<Vec<_>>>()?;
        check_landed(&mut patient, plain.unit(), (3, WAITING_WRITES), &answers)?;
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

/// A guest outside any cluster sends more writes than the command window holds. All wait, and a read passes them.
fn read_behind_waiting_writes(disk: &Address) -> Result<Iscsi> {
    let mut guest = Iscsi::log_in(disk, 3)?;
    for chunk in 1..=WAITING_WRITES {
        guest.write(chunk, 3)?;
    }
    let (read, first) = (guest.read()?, guest.answer()?);
    ensure!(
        first == (read, Answer::Good),
        "a write was answered before the read: {first:?}"
    );
    Ok(guest)
}

/// Checks that the acknowledged writes of a guest have landed in the chunks up to `last_chunk`, and no others. Those that have
/// waited too long have failed.
fn check_landed(
    guest: &mut Iscsi,
    lun: Lun,
    (byte, last_chunk): (u8, u64),
    answers: &[Answer],
) -> Result<()> {
    ensure!(!answers.contains(&Answer::Conflict), "{answers:?}");
    let acknowledged = answers.iter().filter(|it| **it == Answer::Good).count();
    let mut landed = 0;
    for chunk in 1..=last_chunk {
        let found = guest.session.read(lun, chunk * CHUNK_BLOCKS, 1, 512)?[0];
        ensure!(
            [0, byte].contains(&found),
            "a write of guest {found} has landed"
        );
        landed += usize::from(found == byte);
    }
    ensure!(
        landed == acknowledged,
        "{acknowledged} writes were acknowledged, and {landed} have landed"
    );
    Ok(())
}

/// The last write of an NVMe host waits for longer than the keep-alive time, and ends with Capacity Exceeded. Then a member of a
/// cluster fences another through a queue that it keeps full.
pub(super) fn under_nvme(context: &Context) -> Result<String> {
    let portal = tools::ports::hold_port([127, 0, 0, 1])?;
    with_pool(
        context,
        "thin-nvme",
        (&["d1"], POOL_MIB),
        &[&format!("--nvme={portal}"), "--nvme-keep-alive-max=3600"],
        |lab| {
            let namespace = u32::from(lab.create("disk", VOLUME_MIB, &["--thin"])?) + 1;
            let shared = u32::from(lab.create("shared", 256, &["--thin"])?) + 1;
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
            busy_guest::fence(|key| Nvme::member(&config, shared, key))?;
            Ok(format!(
                "Capacity Exceeded after {} MiB, and a fence passed a full queue",
                chunks / 16
            ))
        },
    )
}
