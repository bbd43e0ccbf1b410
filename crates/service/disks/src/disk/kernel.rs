//! Shared disks that this server reaches through its kernel: SCSI disks, and multipath devices over them. Reservation commands
//! are sent on each path separately. If they were sent through the multipath device, one failing path would make the kernel
//! remove the key from all paths.
//!
//! The callers run on the reactor that writes the heartbeat. While a path is in error recovery, the kernel blocks `open`, `close`
//! and SG_IO on it. So each path has a thread that opens it, sends its commands and closes it.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use block::join::{boxed, join_with_patience};
use bytes::{Bytes, BytesMut};
use reactor::{FileDevice, ScsiAnswer};
use scsi::Cdb;
use scsi_client::{Ask, StatusVerdict, judge};

use super::threads::{self, Reply};

/// How long a command may take.
const LIMIT: Duration = Duration::from_secs(5);
/// How many times a command is retried after the disk has refused it for a temporary reason.
const MOST_REFUSALS: u32 = 20;
/// How long to wait for a disk's other paths after its first path has answered.
const GRACE: Duration = Duration::from_secs(1);
/// INQUIRY for 36 bytes. A disk answers it in every state, and it consumes no unit attention (SPC-4 6.6).
const INQUIRY: [u8; 6] = [0x12, 0, 0, 0, 36, 0];

struct Command {
    cdb: Vec<u8>,
    data_out: Bytes,
    data_in_bytes: usize,
}

/// An open path. All its calls may block, and so may dropping it.
trait Node {
    fn send(&self, command: &Command) -> io::Result<ScsiAnswer>;
}

impl Node for std::fs::File {
    fn send(&self, command: &Command) -> io::Result<ScsiAnswer> {
        let Command {
            cdb,
            data_out,
            data_in_bytes,
        } = command;
        reactor::scsi_command(self.as_fd(), cdb, data_out, *data_in_bytes, LIMIT)
    }
}

/// One path to a disk. Its thread ends when this is dropped.
pub struct DiskPath {
    commands: mpsc::Sender<(Command, Reply<ScsiAnswer>)>,
}

impl DiskPath {
    /// Opens the path on a new thread, and waits until the disk has answered an INQUIRY on that path.
    async fn open<N: Node>(
        name: &Path,
        open: impl FnOnce() -> io::Result<N> + Send + 'static,
    ) -> io::Result<Self> {
        let (commands, received) = mpsc::channel::<(Command, Reply<ScsiAnswer>)>();
        let (opened, is_open) = Reply::new();
        threads::start(name, move || {
            let node = match open() {
                Ok(node) => node,
                Err(error) => return opened.send(Err(error)),
            };
            opened.send(Ok(()));
            // A command whose caller has given up is not sent any more.
            for (command, reply) in received.iter().filter(|(_, reply)| reply.is_wanted()) {
                reply.send(node.send(&command));
            }
        })?;
        is_open.await?;
        let path = Self { commands };
        path.send(&INQUIRY, Bytes::new(), INQUIRY[4].into()).await?;
        Ok(path)
    }

    async fn send(
        &self,
        cdb: &[u8],
        data_out: Bytes,
        data_in_bytes: usize,
    ) -> io::Result<ScsiAnswer> {
        let command = Command {
            cdb: cdb.to_vec(),
            data_out,
            data_in_bytes,
        };
        let (reply, answer) = Reply::new();
        // If the thread has ended, `reply` is dropped here, and `answer` returns an error.
        drop(self.commands.send((command, reply)));
        answer.await
    }
}

impl Ask for DiskPath {
    async fn ask(&self, cdb: Cdb, data_out: Bytes, data_in_bytes: u32) -> io::Result<BytesMut> {
        let cdb = cdb.encode();
        let mut refusals = 0;
        loop {
            let answer = self
                .send(&cdb, data_out.clone(), data_in_bytes as usize)
                .await?;
            match judge(answer.status, &answer.sense, refusals) {
                StatusVerdict::Done => return Ok(BytesMut::from(&answer.data[..])),
                StatusVerdict::Failed(error) => return Err(error),
                StatusVerdict::Again(_) if refusals >= MOST_REFUSALS => {
                    return Err(io::Error::other("the disk repeatedly refuses the command"));
                }
                StatusVerdict::Again(after) => reactor::sleep(after).await,
            }
            refusals += 1;
        }
    }
}

/// Opens the paths to a device that supports reservations, and returns the paths that answer. Waits until one path answers, so
/// the caller must set a time limit.
///
/// # Errors
/// `Unsupported`, with the reason, if the device has no reservations that could block other servers. Otherwise, the reason why no
/// path answers.
pub async fn paths_of(device: &FileDevice) -> io::Result<Vec<DiskPath>> {
    if !device.is_block_device() {
        return Err(unsupported("it is a local file"));
    }
    let (path, (reply, names)) = (device.path().to_owned(), Reply::new());
    threads::start(device.path(), move || reply.send(names_of(&path)))?;
    let open = |name: &Path| std::fs::File::options().read(true).write(true).open(name);
    answering(&names.await?, open).await
}

/// Opens all paths in parallel, and returns those that answer an INQUIRY in time.
///
/// A late path is left out, so at most that INQUIRY stays pending on it. This matters because a PERSISTENT RESERVE OUT could wait
/// on such a path during error recovery, and reach the disk after another server has taken the disk.
async fn answering<N: Node>(
    names: &[PathBuf],
    open: impl Fn(&Path) -> io::Result<N> + Clone + Send + 'static,
) -> io::Result<Vec<DiskPath>> {
    let opening = names.iter().map(|name| {
        let (open, owned) = (open.clone(), name.clone());
        boxed(DiskPath::open(name, move || open(&owned)))
    });
    let patience = |ended: &[Option<io::Result<DiskPath>>]| {
        ended.iter().flatten().any(Result::is_ok).then_some(GRACE)
    };
    let ended = join_with_patience(opening, patience, reactor::sleep).await;
    let (mut found, mut problem) = (Vec::new(), None);
    for path in ended.into_iter().flatten() {
        match path {
            Ok(path) => found.push(path),
            Err(error) => problem = Some(error),
        }
    }
    match problem {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found),
    }
}

/// The SCSI disks behind the block device at `path`: the device itself, or its paths if it is a multipath device.
fn names_of(path: &Path) -> io::Result<Vec<PathBuf>> {
    let number = std::fs::metadata(path)?.rdev();
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    names_below(Path::new(&format!("/sys/dev/block/{major}:{minor}")))
}

fn unsupported(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, why.to_owned())
}

/// The SCSI disks behind the block device with the sysfs folder `folder`: the device itself, or its paths if it is a multipath
/// device.
fn names_below(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let name_of = |folder: &Path| {
        let real = folder.canonicalize()?;
        let name = real.file_name().unwrap_or_default().to_owned();
        Ok::<_, io::Error>(Path::new("/dev").join(name))
    };
    if folder.join("partition").exists() {
        return Err(unsupported(
            "it is a partition, and reservations apply only to whole disks",
        ));
    }
    let below = match std::fs::read_to_string(folder.join("dm/uuid")) {
        Ok(uuid) if uuid.starts_with("mpath-") => {
            let slaves = std::fs::read_dir(folder.join("slaves"))?;
            let slaves: io::Result<Vec<PathBuf>> = slaves.map(|slave| Ok(slave?.path())).collect();
            slaves?
        }
        Ok(_) => {
            return Err(unsupported(
                "it is a device-mapper device, but not a multipath device",
            ));
        }
        Err(_) => vec![folder.to_owned()],
    };
    // Only SCSI disks have the attribute `scsi_level`.
    if !below
        .iter()
        .all(|disk| disk.join("device/scsi_level").exists())
    {
        return Err(unsupported(
            "it is not a SCSI disk, so it has no reservations that could block other servers",
        ));
    }
    let mut names: Vec<PathBuf> = below
        .iter()
        .map(|disk| name_of(disk))
        .collect::<Result<_, _>>()?;
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, RwLock};

    use super::*;

    /// A path that records its name and the first byte of each command. The test can make its `open` or its commands hang.
    struct Recording {
        name: String,
        seen: mpsc::Sender<(String, Option<u8>)>,
        recovery: Arc<RwLock<()>>,
    }

    impl Node for Recording {
        fn send(&self, command: &Command) -> io::Result<ScsiAnswer> {
            if self.name == "hangs-in-ioctl" {
                drop(self.recovery.read());
            }
            self.seen
                .send((self.name.clone(), Some(command.cdb[0])))
                .unwrap();
            Ok(ScsiAnswer {
                status: 0,
                sense: Vec::new(),
                data: Vec::new(),
            })
        }
    }

    impl Drop for Recording {
        fn drop(&mut self) {
            // Block, as `close` does while the disk is in error recovery.
            drop(self.recovery.read());
            self.seen.send((self.name.clone(), None)).unwrap();
        }
    }

    /// This test would hang if any call ran on the reactor, or if the paths were tried one after the other.
    #[test]
    fn paths_in_error_recovery_hold_up_nothing_and_get_no_late_command() {
        let recovery = Arc::new(RwLock::new(()));
        let in_recovery = recovery.write().unwrap();
        let (seen, all_seen) = mpsc::channel();
        let shared = Arc::clone(&recovery);
        let open = move |name: &Path| {
            let name = name.display().to_string();
            match name.as_str() {
                "hangs-in-open" => drop(shared.read()),
                "is-gone" => return Err(io::ErrorKind::NotFound.into()),
                _ => {}
            }
            let (seen, recovery) = (seen.clone(), Arc::clone(&shared));
            Ok(Recording {
                name,
                seen,
                recovery,
            })
        };
        let names = ["hangs-in-open", "hangs-in-ioctl", "is-gone", "answers"].map(PathBuf::from);
        reactor::block_on(&reactor::Config::default(), async move {
            let paths = answering(&names, open.clone()).await.unwrap();
            assert_eq!(paths.len(), 1);
            paths[0]
                .ask(Cdb::TestUnitReady, Bytes::new(), 0)
                .await
                .unwrap();
            let none = answering(&names[2..3], open).await;
            assert_eq!(none.err().unwrap().kind(), io::ErrorKind::NotFound);
        })
        .unwrap();
        drop(in_recovery);
        // The iterator ends when the threads of all paths have ended.
        let mut seen: Vec<_> = all_seen.iter().collect();
        seen.sort();
        let seen: Vec<_> = seen
            .iter()
            .map(|(name, first)| (name.as_str(), *first))
            .collect();
        let expected = [
            ("answers", None),
            ("answers", Some(0x00)),
            ("answers", Some(0x12)),
            ("hangs-in-ioctl", None),
            ("hangs-in-ioctl", Some(0x12)),
            ("hangs-in-open", None),
        ];
        assert_eq!(seen, expected);
    }

    /// Creates a fake sysfs folder for a block device, with these files.
    fn disk(root: &Path, name: &str, files: &[(&str, &str)]) -> PathBuf {
        let folder = root.join(name);
        for (file, content) in files {
            let file = folder.join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, content).unwrap();
        }
        folder
    }

    #[test]
    fn the_paths_of_disks_and_multipath_devices() {
        let root = tempfile::tempdir().unwrap();
        let scsi = [("device/scsi_level", "6\n")];
        let [sda, sdb] = ["sda", "sdb"].map(|name| disk(root.path(), name, &scsi));
        assert_eq!(names_below(&sda).unwrap(), [Path::new("/dev/sda")]);

        let multipath = disk(root.path(), "dm-0", &[("dm/uuid", "mpath-3600\n")]);
        std::fs::create_dir(multipath.join("slaves")).unwrap();
        for path in [&sdb, &sda] {
            let link = multipath.join("slaves").join(path.file_name().unwrap());
            std::os::unix::fs::symlink(path, link).unwrap();
        }
        let names = names_below(&multipath).unwrap();
        assert_eq!(names, [Path::new("/dev/sda"), Path::new("/dev/sdb")]);

        for (name, files, why) in [
            ("dm-1", &[("dm/uuid", "LVM-abc\n")][..], "device-mapper"),
            ("sda1", &[("partition", "1\n")], "partition"),
            ("nvme0n1", &[("size", "1\n")], "not a SCSI disk"),
        ] {
            let refused = names_below(&disk(root.path(), name, files)).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::Unsupported);
            assert!(refused.to_string().contains(why), "{refused}");
        }
    }
}
