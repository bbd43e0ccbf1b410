//! Detects commands that ask for a volume that does not exist or is not granted, so that they can be logged. The response does
//! not tell the initiator which of the two applies.

use block::BlockDevice;
use iscsi::target::Command;
use logical_unit::{Response, TargetNode};
use scsi::lun::Lun;
use scsi::sense::SenseFormat;

/// Operation code of REPORT LUNS (SPC-4 6.33).
const REPORT_LUNS: u8 = 0xa0;

/// What an initiator asked for and did not get.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Withheld {
    /// A LUN, and the volume there, if there is one.
    Lun(u16, Option<String>),
    /// The list of volumes. It was empty for this initiator, although the target has volumes.
    All,
}

/// Returns what a response withholds from the initiator, if anything: an unknown LUN, or all LUNs in REPORT LUNS.
pub(super) fn withheld<D: BlockDevice>(
    target: &TargetNode<D>,
    command: &Command,
    response: &Response,
) -> Option<Withheld> {
    if command.cdb.first() == Some(&REPORT_LUNS) {
        let nothing = response.data_in.get(..4) == Some(&[0; 4]);
        return (nothing && !target.logical_units().is_empty()).then_some(Withheld::All);
    }
    let unknown = scsi::Sense::logical_unit_not_supported().encode(SenseFormat::Fixed);
    if response.sense[..] != unknown[..] {
        return None;
    }
    let lun = Lun::decode(command.lun)?.number();
    let volume = target
        .logical_unit(lun)
        .map(|unit| unit.volume().record().name.clone());
    Some(Withheld::Lun(lun, volume))
}
