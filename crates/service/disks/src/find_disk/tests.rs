//! Tests on a fake computer, whose device nodes and sysfs attributes are ordinary files.

use std::os::unix::fs::{FileExt, symlink};

use volume_manager::label::{Areas, Label, MIN_DEVICE_BYTES};

use super::*;

const POOL: u128 = 100;

struct Lab {
    _root: tempfile::TempDir,
    sys: PathBuf,
    dev: PathBuf,
}

impl Lab {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let real = root.path().canonicalize().unwrap();
        std::fs::create_dir_all(real.join("dev/disk/by-id")).unwrap();
        Self {
            sys: real.join("sys"),
            dev: real.join("dev"),
            _root: root,
        }
    }

    /// Adds a disk whose label names `pool` and `device`. If `device` is 0, the disk gets no label.
    fn disk(&self, name: &str, (pool, device): (u128, u128), facts: &[(&str, &str)]) -> &Self {
        let sectors = (MIN_DEVICE_BYTES / 512).to_string();
        for (file, text) in facts.iter().chain(&[("size", sectors.as_str())]) {
            let file = self.sys.join("class/block").join(name).join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        let node = std::fs::File::create(self.dev.join(name)).unwrap();
        node.set_len(MIN_DEVICE_BYTES).unwrap();
        let label = Label {
            pool: Uuid::from_u128(pool),
            device: Uuid::from_u128(device),
            sequence: 1,
            size_bytes: MIN_DEVICE_BYTES,
            areas: Areas::of(MIN_DEVICE_BYTES).unwrap(),
            name: "d".into(),
        };
        if device != 0 {
            node.write_all_at(&label.encode(), 0).unwrap();
        }
        self
    }

    fn disks(&self) -> Disks<'_> {
        let (sys, dev) = (self.sys.as_path(), self.dev.as_path());
        Disks::new(Computer { sys, dev }, false)
    }

    fn entry(&self, name: &str) -> Entry {
        Entry {
            path: self.dev.join(name),
            ..Entry::default()
        }
    }

    fn name(&self, path: &Path) -> String {
        path.strip_prefix(&self.dev).unwrap().display().to_string()
    }

    /// Simulates a start with the devices 1, 2, ... last seen at `names`. Returns the paths to open, and why the others are
    /// missing.
    fn start(&self, names: &[&str], is_known: bool) -> (Vec<String>, Vec<String>) {
        let entries: Vec<Entry> = names.iter().map(|name| self.entry(name)).collect();
        let devices = (1..).zip(&entries);
        let devices = devices.map(|(uuid, entry)| KnownDevice::at(Uuid::from_u128(uuid), entry));
        let known = is_known.then(|| Known {
            pool: Uuid::from_u128(POOL),
            devices: devices.collect(),
        });
        let at_start = self.disks().relocate(&entries, known).1;
        let mut opened: Vec<String> = at_start
            .entries
            .iter()
            .map(|it| self.name(&it.path))
            .collect();
        opened.sort();
        let missing = at_start.missing.iter().map(|(_, why)| why.to_string());
        (opened, missing.collect())
    }
}

#[test]
fn disks_are_found_after_their_names_have_shifted() {
    let lab = Lab::new();
    lab.disk("sdb", (0, 0), &[])
        .disk("sdc", (POOL, 1), &[])
        .disk("sdd", (POOL, 2), &[]);
    // With `is_known` false, the devices' UUIDs are not recorded yet, as right after an upgrade. The disks must be found either
    // way.
    for is_known in [true, false] {
        assert_eq!(
            lab.start(&["sdb", "sdc"], is_known),
            (vec!["sdc".into(), "sdd".into()], vec![])
        );
    }
    // Now `sdb` holds a disk of another pool. The disk that moved to `sdd` is opened by its stable link in `by-id`.
    lab.disk("sdb", (7, 1), &[]);
    symlink("../../sdd", lab.dev.join("disk/by-id/ata-X")).unwrap();
    assert_eq!(
        lab.start(&["sdb", "sdc"], true).0,
        ["disk/by-id/ata-X", "sdc"]
    );
}

#[test]
fn a_disk_that_an_import_left_out_is_not_found_by_its_label() {
    let lab = Lab::new();
    lab.disk("sdb", (POOL, 1), &[]).disk("sdc", (POOL, 2), &[]);
    let entries = [lab.entry("sdb")];
    for (is_left_out, opened) in [(true, 1), (false, 2)] {
        let other = KnownDevice {
            is_left_out,
            ..KnownDevice::at(Uuid::from_u128(2), &lab.entry("sdc"))
        };
        let devices = vec![KnownDevice::at(Uuid::from_u128(1), &entries[0]), other];
        let known = Known {
            pool: Uuid::from_u128(POOL),
            devices,
        };
        assert_eq!(
            lab.disks().relocate(&entries, Some(known)).1.entries.len(),
            opened
        );
    }
}

#[test]
fn the_old_name_of_a_missing_disk_is_not_opened_for_it() {
    let lab = Lab::new();
    lab.disk("sdb", (POOL, 2), &[])
        .disk("sdc", (POOL, 3), &[])
        .disk("sdd", (7, 9), &[]);
    let (opened, missing) = lab.start(&["sdb", "sdc", "sdd", "sde"], true);
    assert_eq!(opened, ["sdb", "sdc"]);
    assert!(
        missing.len() == 2 && missing[0].contains("does not have the device's label"),
        "{missing:?}"
    );
}

#[test]
fn two_disks_with_one_label_are_refused_unless_a_stable_name_tells() {
    let lab = Lab::new();
    lab.disk("sdb", (POOL, 1), &[("device/wwid", "naa.1")]);
    lab.disk("sdc", (POOL, 1), &[("device/wwid", "naa.2")]);
    for name in ["sdb", "sdx", "disk/by-id/gone"] {
        let (opened, missing) = lab.start(&[name], true);
        assert!(
            opened.is_empty() && missing[0].contains("the same label"),
            "{name}: {missing:?}"
        );
    }
    symlink("../../sdb", lab.dev.join("disk/by-id/ata-X")).unwrap();
    assert_eq!(
        lab.start(&["disk/by-id/ata-X"], true).0,
        ["disk/by-id/ata-X"]
    );
    // A read-only snapshot is not mistaken for the original.
    lab.disk("sdc", (POOL, 1), &[("ro", "1")]);
    assert_eq!(lab.start(&["sdb"], true).0, ["sdb"]);
}

#[test]
fn paths_of_one_disk_are_no_copies_and_are_left_to_multipath() {
    let lab = Lab::new();
    for path in ["sdb", "sdc"] {
        lab.disk(path, (POOL, 1), &[("device/wwid", "naa.1")]);
    }
    assert_eq!(lab.start(&["sdb"], true).0, ["sdb"]);
    assert!(lab.start(&["sdx"], true).1[0].contains("no multipath device"));
    assert!(lab.start(&["mapper/mpatha"], true).0.is_empty());
    for path in ["sdb", "sdc"] {
        lab.disk(path, (POOL, 1), &[("holders/dm-3", "")]);
    }
    lab.disk("dm-3", (POOL, 1), &[]);
    for name in ["sdb", "dm-0", "mapper/mpatha"] {
        assert_eq!(lab.start(&[name], true).0, ["dm-3"], "{name}");
    }
}

#[test]
fn the_disk_below_a_stacked_device_never_takes_its_place() {
    let lab = Lab::new();
    lab.disk("sdb", (POOL, 1), &[]);
    for name in [
        "md0",
        "md/data",
        "drbd0",
        "dm-1",
        "vg/lv",
        "disk/by-id/dm-name-x",
        "disk/by-id/md-uuid-1",
    ] {
        assert!(lab.start(&[name], true).0.is_empty(), "{name}");
    }
    assert_eq!(lab.start(&["disk/by-path/pci-1"], true).0, ["sdb"]);
}

#[test]
fn a_standby_finds_the_devices_that_it_lacks() {
    let lab = Lab::new();
    lab.disk("sdb", (0, 0), &[])
        .disk("sdc", (POOL, 1), &[])
        .disk("sdd", (POOL, 2), &[]);
    let find = |name: &str, wanted: &[u128]| {
        let is_wanted = |device: Uuid| wanted.contains(&device.as_u128());
        let found = lab
            .disks()
            .for_standby(&lab.entry(name), Uuid::from_u128(POOL), is_wanted);
        found
            .map(|entry| lab.name(&entry.path))
            .map_err(|why| why.to_string())
    };
    assert_eq!(find("sdd", &[1, 2]).unwrap(), "sdd");
    assert_eq!(find("sdb", &[2]).unwrap(), "sdd");
    assert_eq!(find("sdd", &[1]).unwrap(), "sdc");
    assert!(find("sdb", &[3]).is_err());
    lab.disk("sde", (POOL, 2), &[]);
    assert!(find("sdd", &[2]).unwrap_err().contains("the same label"));
}
