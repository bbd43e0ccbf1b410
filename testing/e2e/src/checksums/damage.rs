//! Damage in one copy and in both, and the loss of all checksums.

use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use failing_files::FailingFiles;
use scsi::sense::AdditionalSense;
use serde_json::{Value, json};

use super::blocks::{BLOCK_BYTES, StoredBlock};
use crate::qemu::qemu_io;
use crate::servers::lab::{eventually, items};
use crate::storage::lab::Lab;
use crate::targets::Target;

/// Two neighbouring blocks have contents of their own. All other data is [`FILL`].
const FIRST: u64 = (3 << 20) + 5 * BLOCK_BYTES;
const SECOND: u64 = FIRST + BLOCK_BYTES;
const FILL: u8 = 0x11;
const BYTES: [u8; 2] = [0xa1, 0xa2];

/// The mirrored volume `db`.
struct Scene<'a> {
    lab: &'a mut Lab,
    lun: u16,
    unreadable: Option<(&'a FailingFiles, Duration)>,
}

/// Runs the cases on a volume with this kind of provisioning. With `unreadable`, the devices are those files, and a damaged
/// sector gives an error after that time.
pub fn run(
    lab: &mut Lab,
    provisioning: &str,
    unreadable: Option<(&FailingFiles, Duration)>,
) -> Result<()> {
    let lun = lab.create("db", 8, &["--copies", "2", "--on", "d1,d2", provisioning])?;
    let mut scene = Scene {
        lab,
        lun,
        unreadable,
    };
    scene.qemu(&[
        format!("write -P {FILL} 2M 4M"),
        format!("write -P {} {FIRST} 4k", BYTES[0]),
        format!("write -P {} {SECOND} 4k", BYTES[1]),
    ])?;
    scene.one_copy().context("damage in one copy")?;
    if unreadable.is_none() {
        scene.lost_checksums().context("lost checksums")?;
    }
    scene.both_copies().context("damage in both copies")
}

impl Scene<'_> {
    fn qemu(&self, commands: &[String]) -> Result<()> {
        let address = self.lab.address(self.lun);
        let url = format!("iscsi://{}/{}/{}", address.portal, address.target, self.lun);
        qemu_io(
            &url,
            "raw",
            &Vec::from_iter(commands.iter().map(String::as_str)),
        )
        .map(drop)
    }

    fn read_all(&self) -> Result<()> {
        let behind = SECOND + BLOCK_BYTES;
        self.qemu(&[
            "read -P 0 0 2M".to_owned(),
            format!("read -P {FILL} 2M {}", FIRST - (2 << 20)),
            format!("read -P {} {FIRST} 4k", BYTES[0]),
            format!("read -P {} {SECOND} 4k", BYTES[1]),
            format!("read -P {FILL} {behind} {}", (6 << 20) - behind),
        ])
    }

    fn block(&self, copy: u64, byte: u8) -> Result<StoredBlock> {
        let map = self.lab.daemon.cli_json(&["volume", "map", "db"])?;
        StoredBlock::find(&map, copy, byte, |device| match self.unreadable {
            Some((files, _)) => files.backing(device),
            None => self.lab.file(device),
        })
    }

    fn damage(&self, block: &StoredBlock) -> Result<()> {
        if let Some((files, delay)) = self.unreadable {
            block.make_unreadable(files, delay);
        }
        block.damage()
    }

    fn wait_for_problem(&self, id: &str, is_wanted: bool) -> Result<()> {
        eventually(&format!("{id} to be a problem: {is_wanted}"), || {
            let health = self.lab.daemon.health()?;
            let is_there = items(&health["problems"]).any(|it| it["id"] == id);
            ensure!(is_there == is_wanted, "{health}");
            Ok(())
        })
    }

    fn first_event(&self, kind: &str) -> Result<Value> {
        eventually(kind, || {
            self.lab
                .events(kind)?
                .into_iter()
                .next()
                .context("none yet")
        })
    }

    /// Each copy has one damaged block, so one read of both blocks meets damage whichever copy serves it.
    fn one_copy(&self) -> Result<()> {
        let blocks = [self.block(0, BYTES[0])?, self.block(1, BYTES[1])?];
        blocks.iter().try_for_each(|it| self.damage(it))?;
        self.qemu(&[format!("read -P {} -s 0 -l 4k {FIRST} 8k", BYTES[0])])?;
        let (repaired, offset_bytes) = match (blocks[0].is_intact()?, blocks[1].is_intact()?) {
            (true, _) => (&blocks[0], FIRST),
            (_, true) => (&blocks[1], SECOND),
            _ => bail!("the read has repaired no copy"),
        };
        let event = self.first_event("blocks-repaired")?;
        // A read that meets an unreadable sector asks both copies for each block, and so may repair both.
        let is_exact = event["device"] == repaired.device && event["ranges"] == range(offset_bytes);
        ensure!(
            is_exact
                || self.unreadable.is_some() && blocks[0].is_intact()? && blocks[1].is_intact()?,
            "{event}"
        );
        let (found, code) = self.lab.verify("db", &[])?;
        ensure!(
            code == 0 && found["mismatched_bytes"] == found["repaired_bytes"],
            "{found}"
        );
        for block in &blocks {
            let device = self.lab.device(&block.device)?;
            let is_counted = match self.unreadable {
                Some(_) => device["errors"]["read"].as_u64() > Some(0),
                None => device["checksum_errors"] == 1,
            };
            ensure!(block.is_intact()? && is_counted, "{device}");
        }
        self.read_all()
    }

    fn lost_checksums(&mut self) -> Result<()> {
        let map = self.lab.daemon.cli_json(&["volume", "map", "db"])?;
        self.lab.daemon.terminate()?;
        let areas = Vec::from_iter(items(&map["extents"]).filter(|it| it["checksums"] == true));
        ensure!(areas.len() >= 2, "{map}");
        for area in areas {
            let path = self.lab.file(area["device"].as_str().context("a device")?);
            let noise =
                vec![0x5c; usize::try_from(area["length_bytes"].as_u64().context("a length")?)?];
            let file = std::fs::File::options().write(true).open(path)?;
            file.write_all_at(
                &noise,
                area["device_offset_bytes"].as_u64().context("an offset")?,
            )?;
        }
        self.lab.daemon.start()?;
        self.read_all()?;
        self.first_event("checksums-lost")?;
        self.wait_for_problem("volume-unprotected:db", true)?;
        self.lab
            .wait_for_volume("db", "protected", super::load::is_protected)?;
        self.lab.expect_equal_copies("db")?;
        self.wait_for_problem("volume-unprotected:db", false)
    }

    /// A read that begins before the damaged block fails with that block's address.
    fn expect_medium_error(&self, lun: u16) -> Result<()> {
        let address = self.lab.address(lun);
        let read = address
            .log_in()?
            .read(address.unit(), FIRST / 512 - 100, 300, 512);
        let Err(initiator::Error::Command(error)) = read else {
            bail!("LUN {lun} answers with {:?}", read.map(|data| data.len()));
        };
        let told = error
            .sense
            .map(|sense| (sense.additional, sense.information));
        ensure!(
            told == Some((AdditionalSense::UNRECOVERED_READ_ERROR, Some(SECOND / 512))),
            "LUN {lun}: {error}"
        );
        Ok(())
    }

    fn both_copies(&self) -> Result<()> {
        let lab = &*self.lab;
        for copy in [0, 1] {
            self.damage(&self.block(copy, BYTES[1])?)?;
        }
        ensure!(
            self.qemu(&[format!("read {SECOND} 512")]).is_err(),
            "QEMU reads a damaged block"
        );
        self.expect_medium_error(self.lun)?;
        let event = self.first_event("blocks-damaged")?;
        ensure!(event["ranges"] == range(SECOND), "{event}");
        self.wait_for_problem("volume-damaged:db", true)?;
        let (found, code) = lab.verify("db", &["--repair"])?;
        ensure!(code == 1 && found["damaged"] == range(SECOND), "{found}");
        ensure!(
            self.qemu(&[format!("write {SECOND} 512")]).is_err(),
            "a part of a damaged block is written"
        );

        lab.cli(&["snapshot", "create", "db@s"])?;
        let view = lab
            .daemon
            .cli_json(&["volume", "create", "old", "--from", "db@s", "--view"])?;
        let view = u16::try_from(view["lun"].as_u64().context("a LUN")?)?;
        lab.cli(&["grant", "old", "*", "ro"])?;
        let image = lab.file("backup").to_string_lossy().into_owned();
        let expect_damaged_snapshot = || {
            self.expect_medium_error(view)?;
            let sent = lab
                .daemon
                .cli_finish(&["snapshot", "send", "db@s", &image])?;
            ensure!(
                sent.code == 1 && sent.text().contains("damaged"),
                "{}",
                sent.text()
            );
            Ok(())
        };
        expect_damaged_snapshot().context("while the snapshot shares the block")?;
        self.qemu(&[format!("write -P {} {SECOND} 4k", BYTES[1])])?;
        self.read_all()?;
        expect_damaged_snapshot().context("after the volume was healed")?;

        lab.cli(&["volume", "delete", "old", "--force", "--yes"])?;
        lab.cli(&["snapshot", "delete", "db@s"])?;
        self.wait_for_problem("volume-damaged:db", false)?;
        self.wait_for_problem("volume-differs:db", false)?;
        eventually("a verification without findings", || {
            lab.expect_equal_copies("db")
        })
    }
}

fn range(offset_bytes: u64) -> Value {
    json!([{"volume": "db", "offset_bytes": offset_bytes, "length_bytes": BLOCK_BYTES}])
}
