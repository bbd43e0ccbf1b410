//! One guest: QEMU, and a virtio-serial port at whose other end the guest's init runs the commands sent to it.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;

use crate::vm::accelerator::Accelerator;
use crate::vm::network::{Network, Seat};
use crate::vm::qmp;
use tools::guest_image::Image;
use tools::process::{Background, command, tail, wait_for};

pub use super::guest_disk::GuestDisk;

/// Parameters of the kernel that spare an emulator work. Above all `norandmaps`: what it has translated is of use to the next
/// process only at the same address.
const FASTER: &str = "norandmaps mitigations=off cryptomgr.notests init_on_alloc=0";

/// A running guest. Dropped, it is switched off at once.
#[derive(Debug)]
pub struct Guest {
    /// Host name, for messages.
    pub name: String,
    /// iSCSI initiator name.
    pub initiator: String,
    accelerator: Accelerator,
    process: Background,
    console: PathBuf,
    qmp: PathBuf,
    port: BufReader<UnixStream>,
    next_id: u64,
}

/// What a guest has that can be migrated.
#[derive(Debug, Clone)]
pub struct Movable {
    /// Its root file system, a qcow2 image that both ends open.
    pub root: PathBuf,
    /// The shared disk, as QEMU's own initiator takes it.
    pub url: String,
    /// It waits for a guest to come.
    pub incoming: bool,
}

/// What a guest keeps from one boot to the next.
#[derive(Debug, Clone)]
pub struct Lasting {
    /// Its root file system, a qcow2 image.
    pub root: PathBuf,
    /// The disks after that, from `/dev/vdb` on.
    pub disks: Vec<GuestDisk>,
    /// The control socket of a running `swtpm`.
    pub tpm: PathBuf,
}

/// What a command in the guest left behind.
#[derive(Debug)]
pub struct Answer {
    /// Exit code of the script.
    pub code: i32,
    /// Standard output and error, in the order written.
    pub text: String,
}

impl Guest {
    /// Starts guest number `number` (from 1) at its seat; it boots on while this returns. Files go to `folder`, beside those
    /// of an earlier guest of that number. `disks` come after the root disk, from `/dev/vdb` on.
    ///
    /// # Errors
    /// When QEMU does not start.
    pub fn start(
        image: &Image,
        accelerator: Accelerator,
        network: &Network,
        seat: &Seat,
        number: u8,
        folder: &Path,
        disks: &[GuestDisk],
    ) -> Result<Self> {
        let name = format!("guest{number}");
        let initiator = format!("iqn.2026-11.dev.ringfence.test:{name}");
        let format = match image.root.extension().is_some_and(|it| it == "qcow2") {
            true => "qcow2,cache=unsafe",
            false => "raw,snapshot=on",
        };
        let root = format!(
            "file={},format={format},if=none,id=root",
            image.root.display()
        );
        let files = Files::new(folder, &name, disks, root);
        let qemu = qemu(image, accelerator, &name, &initiator, number, seat, &files);
        Self::launch(name, initiator, accelerator, network, folder, files, &qemu)
    }

    /// Starts a guest whose changes to its root file system last, and that has a TPM. It is guest number 1.
    ///
    /// # Errors
    /// As for [`Guest::start`].
    pub fn start_lasting(
        image: &Image,
        accelerator: Accelerator,
        network: &Network,
        seat: &Seat,
        folder: &Path,
        lasting: &Lasting,
    ) -> Result<Self> {
        let name = "lasting".to_owned();
        let initiator = format!("iqn.2026-11.dev.ringfence.test:{name}");
        let root = format!(
            "file={},format=qcow2,if=none,id=root,cache=unsafe",
            lasting.root.display()
        );
        let files = Files::new(folder, &name, &lasting.disks, root);
        let mut qemu = qemu(image, accelerator, &name, &initiator, 1, seat, &files);
        qemu.arg("-chardev")
            .arg(format!("socket,id=swtpm,path={}", lasting.tpm.display()));
        qemu.args([
            "-tpmdev",
            "emulator,id=tpm,chardev=swtpm",
            "-device",
            "tpm-tis,tpmdev=tpm",
        ]);
        Self::launch(name, initiator, accelerator, network, folder, files, &qemu)
    }

    /// Starts a guest that can be migrated, or what it is to be migrated to. It has no network: QEMU connects its disk.
    ///
    /// # Errors
    /// As for [`Guest::start`].
    pub fn start_movable(
        image: &Image,
        accelerator: Accelerator,
        network: &Network,
        folder: &Path,
        movable: &Movable,
    ) -> Result<Self> {
        let name = "moving".to_owned();
        let initiator = format!("iqn.2026-11.dev.ringfence.test:{name}");
        let root = format!(
            "file={},format=qcow2,if=none,id=root",
            movable.root.display()
        );
        let files = Files::new(folder, &name, &[], root);
        let nowhere = Seat {
            taps: Vec::new(),
            addresses: Vec::new(),
        };
        let mut qemu = qemu(image, accelerator, &name, &initiator, 0, &nowhere, &files);
        qemu.arg("-iscsi")
            .arg(format!("initiator-name={initiator}"));
        qemu.args(["-device", "virtio-scsi-pci", "-drive"]);
        qemu.arg(format!(
            "if=none,id=shared,format=raw,cache=none,file={}",
            movable.url
        ));
        qemu.args(["-device", "scsi-block,drive=shared"]);
        if movable.incoming {
            qemu.arg("-incoming")
                .arg(format!("unix:{}.in", files.qmp.display()));
        }
        Self::launch(name, initiator, accelerator, network, folder, files, &qemu)
    }

    fn launch(
        name: String,
        initiator: String,
        accelerator: Accelerator,
        network: &Network,
        folder: &Path,
        files: Files<'_>,
        qemu: &std::process::Command,
    ) -> Result<Self> {
        let process =
            Background::start(&network.inside(qemu), &folder.join(format!("{name}.log")))?;
        let stream = wait_for("QEMU's socket", Duration::from_secs(10), || {
            UnixStream::connect(&files.socket).ok()
        })
        .with_context(|| process.log_tail())?;
        Ok(Self {
            name,
            initiator,
            accelerator,
            process,
            console: files.console,
            qmp: files.qmp,
            port: BufReader::new(stream),
            next_id: 1,
        })
    }

    /// Waits until the guest has booted.
    ///
    /// # Errors
    /// When it does not within two minutes (twelve under emulation); the message has the end of its console.
    pub fn wait_ready(&mut self) -> Result<()> {
        let limit = Duration::from_secs(120) * self.accelerator.patience();
        let line = self.read_line(limit)?;
        ensure!(
            line == format!("READY {}", self.name),
            "unexpected from the guest: {line}"
        );
        Ok(())
    }

    /// Runs a shell script to its end, whatever its exit code. `limit` is what it may take under KVM.
    ///
    /// # Errors
    /// When the guest is gone or the script takes too long.
    pub fn run_within(&mut self, script: &str, limit: Duration) -> Result<Answer> {
        let limit = limit * self.accelerator.patience();
        let id = self.next_id;
        self.next_id += 1;
        // The guest's shell decodes this itself. Starting a program for that is slow under emulation.
        let escaped = script.replace('\\', "\\\\").replace('\n', "\\n");
        let line = format!("{id} {} {escaped}\\n\n", limit.as_secs());
        self.port.get_mut().write_all(line.as_bytes())?;
        // The guest itself ends a script that takes too long; waiting longer is for a guest that hangs.
        let header = self
            .read_line(limit + Duration::from_secs(30))
            .with_context(|| format!("while {} ran: {script}", self.name))?;
        let words: Vec<&str> = header.split(' ').collect();
        let ["DONE", answered, code, length] = words[..] else {
            bail!("unexpected from {}: {header}", self.name);
        };
        ensure!(
            answered.parse() == Ok(id),
            "{} answered out of turn: {header}",
            self.name
        );
        let mut text = vec![0; length.parse()?];
        self.port.read_exact(&mut text)?;
        ensure!(
            code != "124",
            "on {}: still running after {} s:\n{script}\n{}",
            self.name,
            limit.as_secs(),
            String::from_utf8_lossy(&text)
        );
        Ok(Answer {
            code: code.parse()?,
            text: String::from_utf8_lossy(&text).into_owned(),
        })
    }

    /// [`Guest::run_within`] thirty seconds.
    ///
    /// # Errors
    /// As there.
    pub fn run(&mut self, script: &str) -> Result<Answer> {
        self.run_within(script, Duration::from_secs(30))
    }

    /// Runs a script that must succeed and returns its output.
    ///
    /// # Errors
    /// When it exits with another code than 0.
    pub fn ok(&mut self, script: &str) -> Result<String> {
        let answer = self.run(script)?;
        ensure!(
            answer.code == 0,
            "on {}: exit code {} from\n{script}\n{}",
            self.name,
            answer.code,
            tail(&answer.text, 40)
        );
        Ok(answer.text)
    }

    /// Waits until a condition of the shell holds, at most `seconds` under KVM.
    ///
    /// # Errors
    /// When it does not hold in time; the message has the output of `clue`.
    pub fn wait_until(&mut self, condition: &str, seconds: u64, clue: &str) -> Result<()> {
        let script = format!("until {condition}; do sleep 0.2; done");
        let limit = Duration::from_secs(seconds);
        match self.run_within(&script, limit) {
            Ok(_) => Ok(()),
            Err(error) => {
                let said = self.run(clue).map(|answer| answer.text).unwrap_or_default();
                Err(error.context(said))
            }
        }
    }

    /// Runs a script that must fail and returns its output.
    ///
    /// # Errors
    /// When it succeeds.
    pub fn fails(&mut self, script: &str) -> Result<String> {
        let answer = self.run(script)?;
        ensure!(
            answer.code != 0,
            "on {}: should have failed but did not:\n{script}\n{}",
            self.name,
            answer.text
        );
        Ok(answer.text)
    }

    /// Writes a file in the guest, with the mode given as `chmod` takes it.
    ///
    /// # Errors
    /// When the guest is gone or the folder is not there.
    pub fn put(&mut self, path: &str, mode: &str, text: &str) -> Result<()> {
        let coded = BASE64_STANDARD.encode(text);
        self.ok(&format!(
            "echo {coded} | base64 -d > {path} && chmod {mode} {path}"
        ))
        .map(drop)
    }

    /// Stops the guest's processor in the middle of whatever it does; its clock stands still too.
    ///
    /// # Errors
    /// When QEMU does not answer.
    pub fn pause(&self) -> Result<()> {
        qmp::execute(&self.qmp, "stop")
    }

    /// Lets a guest go on that was paused; for the guest no time has passed.
    ///
    /// # Errors
    /// When QEMU does not answer.
    pub fn go_on(&self) -> Result<()> {
        qmp::execute(&self.qmp, "cont")
    }

    /// Begins to migrate the guest to one that was started for that.
    ///
    /// # Errors
    /// When QEMU refuses.
    pub fn migrate_to(&self, there: &Guest) -> Result<()> {
        let socket = PathBuf::from(format!("{}.in", there.qmp.display()));
        wait_for("the other end", Duration::from_secs(20), || {
            socket.exists().then_some(())
        })?;
        let uri = format!("unix:{}", socket.display());
        qmp::ask(&self.qmp, "migrate", json!({ "uri": uri })).map(drop)
    }

    /// Whether the migration is complete.
    pub fn is_migrated(&self) -> bool {
        let said = qmp::ask(&self.qmp, "query-migrate", json!({}));
        said.is_ok_and(|said| said["status"] == "completed")
    }

    /// Bytes a second that a migration may send.
    ///
    /// # Errors
    /// When QEMU refuses.
    pub fn limit_migration(&self, bytes: u64) -> Result<()> {
        let limit = json!({ "max-bandwidth": bytes });
        qmp::ask(&self.qmp, "migrate-set-parameters", limit).map(drop)
    }

    /// Ends the guest as a power failure does.
    ///
    /// # Errors
    /// When the kernel refuses to end QEMU.
    pub fn kill(&mut self) -> Result<()> {
        self.process.kill()
    }

    /// Waits until the guest has ended by itself, as it does when it is reset; returns all that its kernel and init printed.
    ///
    /// # Errors
    /// When it still runs after `limit` (six times that under emulation).
    pub fn wait_reset(&mut self, limit: Duration) -> Result<String> {
        let limit = limit * self.accelerator.patience();
        wait_for(&format!("{} to be reset", self.name), limit, || {
            self.process.check_running().is_err().then_some(())
        })
        .with_context(|| self.console_tail())?;
        Ok(String::from_utf8_lossy(&std::fs::read(&self.console)?).into_owned())
    }

    /// The last lines that the guest's kernel and init printed.
    pub fn console_tail(&self) -> String {
        tail(
            &std::fs::read_to_string(&self.console).unwrap_or_default(),
            40,
        )
    }

    fn read_line(&mut self, limit: Duration) -> Result<String> {
        let start = Instant::now();
        let mut line = Vec::new();
        self.port
            .get_ref()
            .set_read_timeout(Some(Duration::from_secs(1)))?;
        loop {
            match self.port.read_until(b'\n', &mut line) {
                Ok(_) if line.ends_with(b"\n") => break,
                Ok(_) => bail!("{} is gone:\n{}", self.name, self.console_tail()),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
            self.process.check_running()?;
            ensure!(
                start.elapsed() < limit,
                "{} gave no answer within {} s; its console ends with\n{}",
                self.name,
                limit.as_secs(),
                self.console_tail()
            );
        }
        // The rest of an answer comes at once.
        self.port
            .get_ref()
            .set_read_timeout(Some(Duration::from_secs(30)))?;
        Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
    }
}

/// What QEMU makes and reads for one guest.
struct Files<'a> {
    console: PathBuf,
    socket: PathBuf,
    qmp: PathBuf,
    disks: &'a [GuestDisk],
    /// The drive with the root file system.
    root: String,
}

impl<'a> Files<'a> {
    /// Those of the next boot of the guest called `name`.
    fn new(folder: &Path, name: &str, disks: &'a [GuestDisk], root: String) -> Self {
        let boot = (1..)
            .find(|boot| !folder.join(format!("{name}.{boot}.console")).exists())
            .unwrap_or(u32::MAX);
        let file = |kind: &str| folder.join(format!("{name}.{boot}.{kind}"));
        Self {
            console: file("console"),
            socket: file("port"),
            qmp: file("qmp"),
            disks,
            root,
        }
    }
}

fn qemu(
    image: &Image,
    accelerator: Accelerator,
    name: &str,
    initiator: &str,
    number: u8,
    seat: &Seat,
    files: &Files<'_>,
) -> std::process::Command {
    let mut qemu = command("qemu-system-x86_64", accelerator.arguments());
    qemu.args([
        "-name",
        name,
        "-m",
        &image.memory_mib.to_string(),
        "-smp",
        "1",
    ]);
    qemu.args([
        "-nodefaults",
        "-no-user-config",
        "-display",
        "none",
        "-no-reboot",
    ]);
    qemu.arg("-kernel")
        .arg(&image.kernel)
        .arg("-initrd")
        .arg(&image.initrd);
    // no_timer_check: on a loaded computer an emulated timer may be late for the kernel's test of it, which panics.
    qemu.arg("-append").arg(format!(
        "console=ttyS0 no_timer_check {FASTER} root=/dev/vda rw {} net.ifnames=0 panic=-1 rf.name={name} rf.iqn={initiator} rf.addr={}",
        image.init,
        seat.addresses.join(",")
    ));
    qemu.arg("-drive").arg(&files.root);
    // The guest names its disks in this order.
    qemu.args(["-device", "virtio-blk-pci,drive=root"]);
    for (index, disk) in files.disks.iter().enumerate() {
        qemu.args(disk.arguments(index));
        let (controller, device) = match disk {
            GuestDisk::Emulated {
                controller, device, ..
            } => (*controller, *device),
            GuestDisk::Logged { has_fua: true, .. } => (
                Some("virtio-scsi-pci,id=fua"),
                "scsi-hd,bus=fua.0,dpofua=on,rotation_rate=1",
            ),
            _ => (None, "virtio-blk-pci"),
        };
        qemu.args(controller.into_iter().flat_map(|it| ["-device", it]));
        qemu.args(["-device", &format!("{device},drive=disk{index}")]);
    }
    qemu.arg("-serial")
        .arg(format!("file:{}", files.console.display()));
    qemu.arg("-qmp")
        .arg(format!("unix:{},server=on,wait=off", files.qmp.display()));
    // A watchdog, which does nothing until somebody in the guest starts it.
    qemu.args(["-device", "i6300esb", "-action", "watchdog=reset"]);
    qemu.args(["-device", "virtio-serial-pci"]);
    qemu.arg("-chardev").arg(format!(
        "socket,id=rf,path={},server=on,wait=off",
        files.socket.display()
    ));
    qemu.args(["-device", "virtserialport,chardev=rf,name=rf"]);
    for (index, tap) in seat.taps.iter().enumerate() {
        qemu.arg("-netdev").arg(format!(
            "tap,id=net{index},ifname={tap},script=no,downscript=no"
        ));
        qemu.arg("-device").arg(format!(
            "virtio-net-pci,netdev=net{index},mac=52:54:00:77:{index:02x}:{number:02x}"
        ));
    }
    qemu
}
