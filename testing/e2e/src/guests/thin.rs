//! A thin volume under Linux. The first guest uses it over NVMe, and the second over iSCSI.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::lab::Lab;
use super::nvme::{PATIENT, connect, daemon};

const LIMIT: Duration = Duration::from_secs(300);
const FILE_MIB: u64 = 24;

/// Each guest gives space back with `fstrim`, and gets ENOSPC from a full pool.
pub(super) fn trim_and_fill(lab: &mut Lab) -> Result<()> {
    daemon(lab)?.add_device("small", "96M")?;
    daemon(lab)?.cli_ok(&["pool", "set", "--overcommit", "unlimited"])?;
    let create = [
        "volume",
        "create",
        "thin",
        "--thin",
        "--size=256M",
        "--copies=1",
        "--on=small",
    ];
    let lun = daemon(lab)?.cli_json(&create)?["lun"]
        .as_u64()
        .context("a LUN")?;
    daemon(lab)?.cli_ok(&["grant", "thin", "*", "rw"])?;
    let disk = lab.disk("thin", u16::try_from(lun)?);
    for guest in &mut lab.guests {
        guest.ok("dmesg -C")?;
    }
    lab.login(1, 1, &disk)?;
    let paths = [connect(lab, "thin", PATIENT)?, disk.paths[0].clone()];
    let [nvme, scsi] = &paths;

    lab.guests[1].ok(&format!(
        "sg_vpd -p lbpv {scsi} | grep 'Threshold exponent: 11'"
    ))?;
    lab.guests[0].ok(&format!("nvme id-ns {nvme} | grep 'nsfeat *: 0x11'"))?;
    // Each prints how many MiB are in use, as the guest's own tools see it.
    let used_mib = [
        format!("echo $(( $(nvme id-ns {nvme} | sed -n 's/^nuse *: //p') / 2048 ))"),
        format!("sg_logs -p 0xc {scsi} | sed -n 's/.*Used LBA mapping.*count: //p'"),
    ];
    for (index, path) in paths.iter().enumerate() {
        let guest = &mut lab.guests[index];
        let mut used_after = |script: &str| {
            let answer = guest.run_within(
                &format!("set -e; ({script}) >/dev/null; {}", used_mib[index]),
                LIMIT,
            )?;
            let number = answer.text.trim().parse::<u64>();
            number.with_context(|| format!("{script}: {}", answer.text))
        };
        let empty = used_after(&format!(
            "mkfs.ext4 -q -F -E lazy_itable_init=0,lazy_journal_init=0 {path}; mount {path} /mnt"
        ))?;
        let written = used_after(&format!("yes | head -c {FILE_MIB}M > /mnt/file; sync"))?;
        let trimmed = used_after("rm /mnt/file; sync; fstrim /mnt; umount /mnt")?;
        // The counts are rounded, and the file shares some chunks with the file system's own data.
        ensure!(
            written + 2 >= empty + FILE_MIB && trimmed + FILE_MIB <= written + 2,
            "{path} used {empty}, {written} and {trimmed} MiB"
        );
        guest.ok(&format!("fsck.ext4 -f -n {path}"))?;

        // fio takes a colon in a name for a separator.
        let fill = format!(
            "fio --name=fill --filename=$(realpath {path}) --rw=write:60k --bs=4k --direct=1 --thread --output-format=terse"
        );
        let filled = guest.run_within(&fill, LIMIT)?;
        ensure!(
            filled.code != 0 && filled.text.contains("No space left on device"),
            "{path}: {}",
            filled.text
        );
        ensure!(
            guest.can_read(path)? && guest.can_write(path)?,
            "a full pool fails I/O to a chunk that has space"
        );
        guest.ok(&format!(
            "blkdiscard -f {path} && dd if=/dev/urandom of={path} bs=1M seek=255 count=1 oflag=direct && blkdiscard -f {path}"
        ))?;
    }
    lab.guests[0].ok("! dmesg | grep -i 'nvme.*\\(timeout\\|reset\\)'")?;
    lab.guests[1]
        .ok("dmesg | grep 'thin provisioning soft threshold'")
        .map(drop)
}
