//! The parts of libiscsi's suite that touch the data or the reservations.

use anyhow::{Result, ensure};

use super::{thin_bytes, with_pool};
use crate::context::Context;
use crate::libiscsi::run_suites;
use crate::storage::lab::Lab;

const SIZE_MIB: u64 = 64;

const SUITES: &[&str] = &[
    "GetLBAStatus",
    "Unmap",
    "WriteSame10",
    "WriteSame16",
    "Inquiry",
    "ReadCapacity16",
    "Read10",
    "Read16",
    "Write10",
    "Write16",
    "WriteVerify16",
    "WriteAtomic16",
    "CompareAndWrite",
    "OrWrite",
    "ExtendedCopy",
    "PrinReadKeys",
    "PrinReportCapabilities",
    "ProutRegister",
    "ProutReserve",
    "ProutClear",
    "ProutPreempt",
];

/// A new volume with one copy.
pub(super) fn on_a_volume(context: &Context) -> Result<String> {
    with_pool(context, "thin-volume", (&["d1"], 256), &[], |lab| {
        suites(lab, lab.create("suite", SIZE_MIB, &["--thin"])?)
    })
}

/// A mirrored clone that shares all its chunks. Its template keeps its data.
pub(super) fn on_a_clone(context: &Context) -> Result<String> {
    with_pool(context, "thin-clone", (&["d1", "d2"], 256), &[], |lab| {
        let template = lab.create("template", SIZE_MIB, &["--thin", "--copies", "2"])?;
        let mut client = lab.client(template, SIZE_MIB, context.seed)?;
        lab.cli(&["snapshot", "create", "template@gold"])?;
        let clone = lab.create("suite", SIZE_MIB, &["--from", "template@gold"])?;
        let taken_bytes = thin_bytes(lab)?;
        ensure!(
            taken_bytes == (2 * SIZE_MIB) << 20,
            "a template and its clone take {taken_bytes} bytes"
        );
        let said = suites(lab, clone)?;
        client.verify()?;
        Ok(said)
    })
}

fn suites(lab: &Lab, lun: u16) -> Result<String> {
    let tests = run_suites(&lab.daemon, lun, &lab.daemon.path(""), SUITES)?;
    Ok(format!("{tests} tests"))
}
