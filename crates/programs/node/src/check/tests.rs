//! Guests that follow the manual, in a copy of sysfs, and one mistake at a time.

use std::fs;
use std::os::unix::fs::symlink;

use scsi::pr::{FullStatus, TransportId, encode_full_status};

use super::verdict::Answer::{Conditional, No, Unknown, Yes};
use super::*;

const KEY: u64 = 0xa1;
const WRITE_EXCLUSIVE: Option<(u8, u8)> = Some((0, 1));
const REGISTRANTS_ONLY: Option<(u8, u8)> = Some((0, 5));

struct Fake {
    root: tempfile::TempDir,
    maps: &'static str,
    map_key: &'static str,
    map_paths: &'static str,
    persists: bool,
    refuses_reads: bool,
    /// The kernel gives up this path while a command waits on it.
    dying_path: &'static str,
    scsi_keys: Vec<FullStatus>,
    report: Vec<u8>,
    directory: Option<Directory>,
}

impl Guest for Fake {
    fn root(&self) -> &Path {
        self.root.path()
    }

    fn directory(&self, _: &str) -> Option<Directory> {
        self.directory.clone()
    }

    fn sysfs(&self) -> &Path {
        self.root.path()
    }

    fn procfs(&self) -> &Path {
        self.root.path()
    }

    fn multipathd(&self, arguments: &[&str]) -> io::Result<String> {
        Ok(match arguments {
            ["show", "maps", ..] => format!("mpathab,off,manual\n{}\n", self.maps),
            ["show", "paths", ..] => self.map_paths.into(),
            ["show", "config"] => {
                "defaults {\n\tmax_polling_interval 8\n\tpolling_interval 2\n}\n".into()
            }
            _ => self.map_key.into(),
        })
    }

    fn reserve_in(&self, disk: &str, action: PersistentReserveInAction) -> io::Result<Vec<u8>> {
        assert!(matches!(disk, "sd1" | "sd2"));
        if disk == self.dying_path {
            self.set(&format!("block/{disk}/device"), "state=transport-offline");
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(match action {
            PersistentReserveInAction::ReadFullStatus => encode_full_status(1, &self.scsi_keys),
            _ => vec![0, 8, 1, 0x80 | u8::from(self.persists), 0, 0, 0, 0],
        })
    }

    fn reservation_report(&self, disk: &str, namespace: u32) -> io::Result<Vec<u8>> {
        assert_eq!((disk, namespace), ("nvme0n1", 7));
        Ok(self.report.clone())
    }

    fn refuses_reads(&self, _: &str) -> io::Result<bool> {
        Ok(self.refuses_reads)
    }
}

impl Fake {
    /// A guest that has only another vendor's disk.
    fn new() -> Self {
        let guest = Self {
            root: tempfile::tempdir().unwrap(),
            maps: "mpatha,150 chk,immediate",
            map_key: "0xa1\n",
            map_paths: "sd1,active\nsd2,active\nsd22,failed\n",
            persists: true,
            refuses_reads: false,
            dying_path: "",
            scsi_keys: Vec::new(),
            report: Vec::new(),
            directory: None,
        };
        guest.set("block/sda/device", "vendor=ATA model=disk");
        guest
    }

    /// It has a registered path to each of two servers.
    fn iscsi() -> Self {
        let mut guest = Self::new();
        for (session, port) in [(1, 1u16), (2, 1001)] {
            let block = format!("block/sd{session}");
            guest.set(
                &format!("{block}/holders/dm-0/dm"),
                "uuid=mpath-3 name=mpatha",
            );
            let device = guest.sysfs().join(format!(
                "devices/host2/session{session}/target2:0:0/2:0:0:0"
            ));
            fs::create_dir_all(&device).unwrap();
            let [high, low] = port.to_be_bytes();
            fs::write(
                device.join("vpd_pg83"),
                [
                    &[
                        0, 0x83, 0, 20, 0x51, 0x94, 0, 4, 0, 0, high, low, 1, 3, 0, 8,
                    ][..],
                    &[0x33; 8],
                ]
                .concat(),
            )
            .unwrap();
            symlink(device, guest.sysfs().join(format!("class/{block}/device"))).unwrap();
            guest.set(
                &format!("{block}/device"),
                "vendor=RINGFNCE wwid=naa.3 state=running",
            );
            guest.set(
                &format!("iscsi_session/session{session}"),
                "initiatorname=iqn.2026-11.test:VM1 recovery_tmo=1",
            );
            guest.set(
                &format!("iscsi_connection/connection{session}:0"),
                "recv_tmo=1 ping_tmo=2",
            );
            guest.scsi_keys.push(FullStatus {
                key: KEY,
                all_tg_pt: false,
                holder: REGISTRANTS_ONLY.filter(|_| session == 1),
                relative_target_port: port,
                transport_id: TransportId {
                    name: "iqn.2026-11.test:vm1".into(),
                    isid: Some([0, 0x02, 0x3d, 0, 0, session]),
                },
            });
        }
        guest
    }

    /// The same over NVMe.
    fn nvme() -> Self {
        Self::new().with_nvme()
    }

    fn with_nvme(self) -> Self {
        let (mut guest, host) = (self, uuid::Uuid::from_u128(0x1234));
        guest.set("block/nvme0n1", "wwid=uuid.1 nsid=7 device/model=ringfence");
        for (block, state) in [
            ("block/nvme0c0n1", "optimized"),
            ("block/nvme0c1n1", "non-optimized"),
        ] {
            guest.set(block, &format!("wwid=uuid.1 nsid=7 ana_state={state} queue/io_timeout=30000 device/hostid={host}"));
            guest.set(&format!("{block}/device"), "model=ringfence transport=tcp state=live kato=5 reconnect_delay=1 ctrl_loss_tmo=off fast_io_fail_tmo=off");
        }
        let (mut header, mut entry) = ([0; 64], [0; 64]);
        // RTYPE is write exclusive for registrants only, and the one registrant holds the reservation.
        (header[4], header[5], entry[2]) = (3, 1, 1);
        // PTPLS
        header[9] = 1;
        entry[8..16].copy_from_slice(&KEY.to_le_bytes());
        entry[16..32].copy_from_slice(host.as_bytes());
        guest.report = [header, entry].concat();
        guest
    }

    fn set(&self, folder: &str, attributes: &str) {
        for (name, value) in attributes.split(' ').filter_map(|it| it.split_once('=')) {
            let path = self.sysfs().join("class").join(folder).join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
    }

    fn remove(&self, folder: &str) {
        fs::remove_dir_all(self.sysfs().join("class").join(folder)).unwrap();
    }

    /// Leaves one iSCSI path without multipath, and sets attributes of its session.
    fn single_path(&self, attributes: &str) {
        self.remove("block/sd2");
        self.remove("block/sd1/holders");
        self.set("iscsi_session/session1", attributes);
    }

    /// Leaves one NVMe path, below dm-multipath instead of NVMe's own multipath.
    fn nvme_below_map(&mut self, maps: &'static str) {
        self.remove("block/nvme0n1");
        self.remove("block/nvme0c1n1");
        let blocks = self.sysfs().join("class/block");
        fs::rename(blocks.join("nvme0c0n1"), blocks.join("nvme0n1")).unwrap();
        self.set("block/nvme0n1/holders/dm-0/dm", "uuid=mpath-3 name=mpatha");
        self.maps = maps;
    }

    fn open(&self, program: &str, file: &str) {
        let process = self.procfs().join("42");
        fs::create_dir_all(process.join("fd")).unwrap();
        fs::write(process.join("comm"), program).unwrap();
        symlink(file, process.join("fd/7")).unwrap();
    }

    fn add_other_guest(&mut self, key: u64) {
        let mut other = self.scsi_keys[1].clone();
        other.transport_id.name.push('0');
        self.scsi_keys.push(FullStatus { key, ..other });
    }

    fn verdicts(&self) -> Vec<DiskVerdict> {
        DiskVerdict::of_all(&facts::disks(self))
    }
}

/// The answers for a failover and for a fence, the codes of all findings, and the change that causes them.
type Case = (Answer, Answer, &'static str, fn(&mut Fake));

fn assert_cases(new: fn() -> Fake, cases: &[Case]) {
    for (row, &(failover, fencing, codes, change)) in cases.iter().enumerate() {
        let mut guest = new();
        change(&mut guest);
        let verdicts = guest.verdicts();
        let [verdict] = &verdicts[..] else {
            panic!("row {row}: {verdicts:?}")
        };
        let mut found: Vec<&str> = verdict.findings.iter().map(|it| it.code).collect();
        found.dedup();
        assert_eq!(
            (
                verdict.survives_failover,
                verdict.can_be_fenced,
                found.join(" ").as_str()
            ),
            (failover, fencing, codes),
            "row {row}: {verdict}"
        );
        let passes = matches!((failover, fencing), (Yes | Conditional, Yes | Conditional));
        assert_eq!(outcome(&verdicts).is_ok(), passes, "row {row}");
    }
}

#[test]
fn iscsi_paths_and_timeouts_are_judged() {
    #[rustfmt::skip]
    let cases: &[Case] = &[
        (Yes, Yes, "", |_| {}),
        (Yes, Yes, "", |it| it.maps = "mpatha,on,immediate"),
        (Yes, Yes, "", |it| it.maps = "mpatha,15 chk,immediate"),
        (No, Yes, "gives-up-early", |it| it.maps = "mpatha,14 chk,immediate"),
        (No, Yes, "no-failback gives-up-early", |it| it.maps = "mpatha,-,manual"),
        (Unknown, Yes, "multipathd-unreadable", |it| it.maps = ""),
        (No, Yes, "late-write", |it| it.set("iscsi_connection/connection2:0", "ping_tmo=1")),
        (Yes, Yes, "slow-failover", |it| it.set("iscsi_connection/connection2:0", "recv_tmo=0 ping_tmo=0")),
        (No, Yes, "stays-on-dead-path", |it| it.set("iscsi_session/session1", "recovery_tmo=off")),
        (No, Yes, "path-down", |it| it.set("block/sd1/device", "state=transport-offline")),
        (No, Yes, "path-down", |it| it.map_paths = "sd1,active\nsd2,failed\n"),
        (No, Yes, "path-not-joined", |it| it.remove("block/sd2/holders")),
        (Conditional, Yes, "one-server", |it| it.single_path("recovery_tmo=120")),
        (No, Yes, "gives-up-early one-server", |it| it.single_path("recovery_tmo=5")),
        (No, Yes, "path-down", |it| it.dying_path = "sd1"),
        (No, Yes, "path-used-directly", |it| it.open("sbd", "/dev/sd2")),
        (Yes, Yes, "", |it| it.open("sbd", "/dev/dm-0")),
        (Yes, Yes, "", |it| it.open("multipathd", "/dev/sd2")),
        (Conditional, Yes, "one-server", |it| { it.single_path("recovery_tmo=120"); it.open("sbd", "/dev/sd1") }),
        (Unknown, Unknown, "path-unreadable", |it| it.remove("iscsi_session")),
    ];
    assert_cases(Fake::iscsi, cases);
}

#[test]
fn the_key_of_each_iscsi_path_is_judged() {
    #[rustfmt::skip]
    let cases: &[Case] = &[
        (No, Yes, "path-without-key", |it| it.scsi_keys.truncate(1)),
        (No, Yes, "path-without-key", |it| it.scsi_keys[1].relative_target_port = 1002),
        (Yes, Yes, "", |it| it.scsi_keys[1].relative_target_port = 1),
        (Yes, Yes, "", |it| { it.scsi_keys.truncate(1); it.scsi_keys[0].transport_id.isid = None }),
        (Yes, No, "different-keys", |it| it.scsi_keys[1].key += 1),
        (No, Yes, "one-path-reserved", |it| it.scsi_keys[0].holder = WRITE_EXCLUSIVE),
        (Yes, Conditional, "no-reservation", |it| it.scsi_keys[0].holder = None),
        (Yes, Conditional, "no-reservation", |it| it.scsi_keys.clear()),
        (Yes, No, "no-key", |it| it.scsi_keys.iter_mut().for_each(|key| key.transport_id.name.push('0'))),
        (No, Conditional, "path-without-key shared-key", |it| it.scsi_keys[1].transport_id.name.push('0')),
        (Yes, Yes, "key-unknown-to-multipathd", |it| it.map_key = "none\n"),
        (Yes, Yes, "key-unknown-to-multipathd", |it| it.map_key = "0xb2\n"),
        (Yes, Yes, "", |it| { it.add_other_guest(0xb2); it.map_key = "0xa1:aptpl\n" }),
        (Yes, No, "foreign-key-in-multipathd", |it| { it.add_other_guest(0xb2); it.map_key = "0xb2:aptpl\n" }),
        (Yes, Conditional, "keys-not-persistent", |it| it.persists = false),
        (Conditional, Conditional, "no-reservation path-without-key", |it| drop(it.scsi_keys.remove(0))),
        (Yes, No, "fenced", |it| { it.scsi_keys.clear(); it.refuses_reads = true }),
    ];
    assert_cases(Fake::iscsi, cases);
}

#[test]
fn nvme_paths_timeouts_and_keys_are_judged() {
    const PATH: &str = "block/nvme0c1n1";
    #[rustfmt::skip]
    let cases: &[Case] = &[
        (Yes, Yes, "", |_| {}),
        (Yes, Yes, "slow-failover", |it| it.set(PATH, "device/reconnect_delay=10 device/ctrl_loss_tmo=600")),
        (No, Yes, "gives-up-early", |it| it.set(PATH, "device/ctrl_loss_tmo=10")),
        (No, Yes, "gives-up-early", |it| it.set(PATH, "device/fast_io_fail_tmo=0")),
        (No, Yes, "late-write", |it| it.set(PATH, "device/kato=2")),
        (No, Yes, "late-write", |it| it.set(PATH, "queue/io_timeout=5000")),
        (No, Yes, "path-down", |it| it.set(PATH, "device/state=connecting")),
        (Conditional, Yes, "one-server", |it| it.set(PATH, "ana_state=optimized")),
        (No, Yes, "path-without-key", |it| it.set(PATH, &format!("device/hostid={}", uuid::Uuid::nil()))),
        (Yes, Conditional, "keys-not-persistent", |it| it.report[9] = 0),
        (Conditional, Yes, "one-server", |it| it.nvme_below_map("mpatha,on,immediate")),
        (No, Yes, "gives-up-early one-server", |it| it.nvme_below_map("mpatha,off,immediate")),
        (Unknown, Unknown, "keys-unreadable", |it| it.report.truncate(64)),
    ];
    assert_cases(Fake::nvme, cases);
}

#[test]
fn a_volume_needs_the_same_key_over_both_protocols() {
    for (volume, key, answer) in [(3333, 0xa1, Yes), (3333, 0xb2, No), (4444, 0xb2, Yes)] {
        let mut guest = Fake::iscsi().with_nvme();
        guest.set(
            "block/nvme0n1",
            &format!("nguid=33333333-3333-{volume}-0000-000000000000"),
        );
        guest.report[64 + 8] = key;
        let answers = Vec::from_iter(guest.verdicts().iter().map(|it| it.can_be_fenced));
        assert_eq!(answers, [answer; 2], "volume {volume}, key {key:#x}");
    }
}

#[test]
fn a_guest_without_a_volume_does_not_pass() {
    assert!(matches!(
        outcome(&Fake::new().verdicts()),
        Err(NodeError::NoVolume)
    ));
}

#[test]
fn a_mistake_of_all_paths_is_printed_once_with_its_correction() {
    let mut guest = Fake::iscsi();
    guest.maps = "mpatha,off,immediate";
    let expected = "\
/dev/mapper/mpatha (sd1, sd2)
  survives a failover: NO
    - I/O fails after 1 s without a server. It must wait at least 30 s.
      Set 'no_path_retry 150' in /etc/multipath.conf (the device section for RINGFNCE, or else defaults), and run 'multipathd reconfigure'.
  can be fenced: yes
";
    assert_eq!(guest.verdicts()[0].to_string(), expected);
}

#[test]
fn a_stock_agent_needs_a_watchdog_and_a_domain_that_decides() {
    let put = |guest: &Fake, file: &str, text: &str| {
        let file = guest.root().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    };
    let judge = |guest: &Fake| {
        let verdict = DiskVerdict::of_all(&facts::disks(guest)).remove(0);
        (
            verdict.can_be_fenced,
            Vec::from_iter(
                verdict
                    .findings
                    .iter()
                    .map(|it| it.code)
                    .filter(|it| *it != "one-server"),
            ),
        )
    };
    for (agent, store) in [
        ("fence_scsi", "cluster.key"),
        ("fence_mpath", "cluster/mpath.devices"),
    ] {
        let mut guest = Fake::iscsi();
        put(&guest, &format!("run/{store}"), "");
        put(&guest, &format!("etc/watchdog.d/{agent}_check"), "");
        guest.set(
            "block/sd1",
            &format!("size={}", fencing::mailbox::MAILBOX_BYTES / 512),
        );
        if agent == "fence_scsi" {
            assert!(judge(&guest).1.contains(&"agent-needs-all-paths"));
            guest.single_path("recovery_tmo=120");
        }
        let unprotected = (Conditional, vec!["no-fence-on-preempt", "no-watchdog"]);
        assert_eq!(judge(&guest), unprotected);
        for (fence_on_preempt, digit, name, expected) in [
            (false, "3", "vm1", &unprotected),
            (true, "4", "vm1", &unprotected),
            (true, "3", "vm2", &unprotected),
            (true, "3", "vm1", &(Yes, vec!["no-watchdog"])),
        ] {
            let member = fencing::mailbox::DirectoryMember {
                name: name.into(),
                initiators: vec![format!("iqn.2026-11.test:{name}")],
            };
            guest.directory = Some(Directory {
                members: [(0, member)].into(),
                volumes: vec![digit.repeat(16)],
                fence_on_preempt,
            });
            assert_eq!(judge(&guest), *expected);
        }
        put(&guest, "77/comm", "watchdog\n");
        assert_eq!(judge(&guest), (Yes, vec![]));
        put(
            &guest,
            &format!("etc/watchdog.d/{agent}_check_hardreboot"),
            "",
        );
        assert_eq!(judge(&guest), (Yes, vec!["watchdog-reboots-at-once"]));
    }
}
