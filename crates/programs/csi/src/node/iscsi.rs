//! Sessions and disks of open-iscsi. Each initiator name has an interface of its own for each portal, so other sessions are not
//! touched. Each attachment has a name of its own, so a session has one volume and scans only its LUN.

use std::fs;
use std::path::{Path, PathBuf};

use tonic::Status;

use super::disk::{Disk, PATIENCE};
use super::interface::Interface;
use super::portals::{connect, silent};
use super::programs::{Program, failed};
use super::sysfs::{self, attribute, entries, name_of, wait_for, write};
use crate::grpc::Result;
use crate::identity::digest;

const NAME_FILE: &str = "etc/iscsi/initiatorname.iscsi";
const SESSIONS: &str = "/sys/class/iscsi_session";
/// Exit codes of iscsiadm.
const TIMED_OUT: i32 = 8;
const SESSION_EXISTS: i32 = 15;
const NOT_FOUND: i32 = 21;

/// The node's own initiator name.
pub fn node_name(root: &Path) -> std::result::Result<String, String> {
    let advice = "install open-iscsi on the node, and start iscsid";
    let text = fs::read_to_string(root.join(NAME_FILE))
        .map_err(|error| format!("cannot read /{NAME_FILE}: {error}; {advice}"))?;
    let name = text
        .lines()
        .find_map(|line| line.trim().strip_prefix("InitiatorName="))
        .ok_or_else(|| format!("/{NAME_FILE} has no InitiatorName; {advice}"))?;
    api::names::iscsi_name(name.trim())
}

/// The NAA identifier of a SCSI device, or `eui.` and its EUI-64. The attribute `wwid` would show its serial number instead.
fn naa_of(folder: &Path) -> Option<String> {
    const EUI_64: u8 = 2;
    const NAA: u8 = 3;
    let designators =
        scsi::vpd::parse_identification(&fs::read(folder.join("vpd_pg83")).ok()?).ok()?;
    let (_, kind, bytes) = designators
        .iter()
        .map(|designator| designator.parts())
        .find(|(_, kind, _)| [NAA, EUI_64].contains(kind))?;
    let prefix = if kind == EUI_64 { "eui." } else { "" };
    Some(format!("{prefix}{}", hex::encode(bytes)))
}

/// The way to a volume through one portal.
pub struct IscsiPath<'a> {
    pub disk: &'a Disk<'a>,
    pub portal: &'a str,
}

impl IscsiPath<'_> {
    /// Two pools may have the same target name, so the portal is part of it.
    fn interface(&self) -> Interface<'_> {
        let (initiator, target) = (self.disk.initiator, &self.disk.address.target);
        let path = digest(&format!("{initiator} {} {target}", self.portal));
        Interface {
            root: &self.disk.host.root,
            name: format!("ringfence-{path}"),
            initiator,
            target,
        }
    }

    fn iscsiadm(&self) -> Program<'static> {
        Program::in_root(&self.disk.host.root, "iscsiadm")
    }

    fn on_record(&self) -> Program<'static> {
        self.on_record_at(self.portal)
    }

    fn on_record_at(&self, portal: &str) -> Program<'static> {
        self.iscsiadm().args([
            "-m",
            "node",
            "-T",
            &self.disk.address.target,
            "-p",
            portal,
            "-I",
            &self.interface().name,
        ])
    }

    fn session(&self) -> Option<PathBuf> {
        self.interface().session(Path::new(SESSIONS))
    }

    /// Corrects what multipathd or an older driver has set.
    pub fn correct_settings(&self) -> Result<()> {
        self.interface().hide()?;
        match self.session() {
            Some(session) if !self.disk.address.is_multipath => {
                self.interface().restore_timeout(&session)
            }
            _ => Ok(()),
        }
    }

    /// The number of the session's SCSI host.
    fn host(&self) -> Option<u32> {
        let device = self.session()?.join("device").canonicalize().ok()?;
        name_of(device.parent()?).strip_prefix("host")?.parse().ok()
    }

    fn folder(&self) -> Option<PathBuf> {
        Some(
            format!(
                "/sys/class/scsi_device/{}:0:0:{}/device",
                self.host()?,
                self.disk.address.lun
            )
            .into(),
        )
    }

    fn is_the_volume(&self, folder: &Path) -> bool {
        naa_of(folder).as_ref() == Some(&self.disk.address.naa)
    }

    /// The path's block device, if the kernel has it and its NAA identifier is right.
    pub fn device(&self) -> Option<PathBuf> {
        let folder = self.folder().filter(|folder| self.is_the_volume(folder))?;
        sysfs::device(name_of(&entries(folder.join("block")).next()?))
    }

    pub fn has_session(&self) -> bool {
        self.session().is_some()
    }

    pub fn is_up(&self) -> bool {
        let state = self.session().and_then(|it| attribute(&it, "state"));
        state.as_deref() == Some("LOGGED_IN") && self.device().is_some()
    }

    /// The account that the session has logged in with.
    pub fn chap(&self) -> Option<(String, String)> {
        let session = self.session()?;
        let value = |name| attribute(&session, name).filter(|it| !it.is_empty() && it != "(null)");
        value("username").zip(value("password"))
    }

    /// iscsiadm takes a secret only as an argument. So the record gets a placeholder, which is replaced in its file.
    fn put_secret(&self, placeholder: &str, secret: &str) -> Result<()> {
        let record = self
            .interface()
            .record()
            .filter(|(_, text)| text.contains(placeholder));
        let (file, text) = record.ok_or_else(|| {
            Status::internal(
                "open-iscsi keeps its records neither in /etc/iscsi nor in /var/lib/iscsi",
            )
        })?;
        fs::write(&file, text.replace(placeholder, secret))
            .map_err(failed(format_args!("write {}", file.display())))
    }

    fn log_in(&self, chap: Option<&(String, String)>) -> Result<()> {
        let timeout = self.disk.host.path_timeout;
        connect(self.portal, timeout).map_err(|error| silent(self.portal, error))?;
        // A record that an earlier try has left may have other secrets.
        self.forget()?;
        // Listing the interfaces creates their folder.
        self.iscsiadm().args(["-m", "iface"]).run_or(&[NOT_FOUND])?;
        self.interface().create()?;
        // Without a portal group tag, all interfaces would share one record, and a restart of iscsid would recover one session.
        // The login corrects the tag.
        self.on_record_at(&format!("{},1", self.portal))
            .args(["-o", "new"])
            .run()?;
        let (seconds, placeholder) = (timeout.as_secs(), uuid::Uuid::new_v4().to_string());
        let [tries, interval, wait] =
            [seconds.div_ceil(5), seconds / 2, seconds.div_ceil(2)].map(|it| it.to_string());
        let mut settings = vec![
            ("node.startup", "manual"),
            ("node.session.scan", "manual"),
            ("node.session.initial_login_retry_max", &*tries),
            (
                "node.session.auth.authmethod",
                if chap.is_some() { "CHAP" } else { "None" },
            ),
        ];
        if self.disk.address.is_multipath {
            settings.extend([
                ("node.conn[0].timeo.noop_out_interval", &*interval),
                ("node.conn[0].timeo.noop_out_timeout", &*wait),
            ]);
        }
        if let Some((user, _)) = chap {
            settings.extend([
                ("node.session.auth.username", &**user),
                ("node.session.auth.password", &*placeholder),
            ]);
        }
        let update = settings
            .into_iter()
            .flat_map(|(name, value)| ["-n", name, "-v", value]);
        self.on_record().args(["-o", "update"]).args(update).run()?;
        chap.map_or(Ok(()), |(_, secret)| self.put_secret(&placeholder, secret))?;
        self.on_record()
            .arg("--login")
            .run_or(&[SESSION_EXISTS, TIMED_OUT])?;
        self.session()
            .map(drop)
            .ok_or_else(|| silent(self.portal, "the login has timed out"))
    }

    fn forget(&self) -> Result<()> {
        if !self.interface().exists() {
            return Ok(());
        }
        // An upgrade of open-iscsi may have moved its database, and iscsiadm fails if the interface is not there.
        self.interface().create()?;
        self.on_record()
            .args(["-o", "delete"])
            .run_or(&[NOT_FOUND])?;
        self.interface().remove(Path::new(SESSIONS))
    }

    /// Logs in if necessary.
    pub fn connect(&self, chap: Option<&(String, String)>) -> Result<()> {
        if self.has_session() {
            Ok(())
        } else {
            self.log_in(chap)
        }
    }

    /// Has the kernel find the volume in the session.
    pub fn scan(&self) -> Result<()> {
        let (host, folder) = self
            .host()
            .zip(self.folder())
            .ok_or_else(|| Status::internal("the kernel shows no session after the login"))?;
        // LUNs are used again, and the kernel may still have a deleted volume at this one.
        if folder.exists() && !self.is_the_volume(&folder) {
            write(folder.join("delete"), "1")?;
        }
        let (lun, naa) = (self.disk.address.lun, &self.disk.address.naa);
        write(
            format!("/sys/class/scsi_host/host{host}/scan").into(),
            &format!("0 0 {lun}"),
        )?;
        if self.is_the_volume(&folder) && wait_for(PATIENCE, || self.device()).is_some() {
            return Ok(());
        }
        let found =
            naa_of(&folder).map_or_else(|| "no disk".to_owned(), |naa| format!("naa.{naa}"));
        Err(Status::unavailable(format!(
            "{} finds {found} instead of naa.{naa} at LUN {lun} of {}",
            self.disk.initiator, self.portal
        )))
    }

    /// Makes the kernel read the size again.
    pub fn rescan(&self) -> Result<()> {
        self.folder()
            .filter(|it| it.exists())
            .map_or(Ok(()), |folder| write(folder.join("rescan"), "1"))
    }

    /// Removes the disk, and logs out.
    pub fn detach(&self) -> Result<()> {
        if let Some(folder) = self.folder() {
            if folder.exists() {
                write(folder.join("delete"), "1")?;
            }
            self.on_record().arg("--logout").run_or(&[NOT_FOUND])?;
        }
        self.forget()
    }
}
