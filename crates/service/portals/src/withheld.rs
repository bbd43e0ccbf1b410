//! What an initiator asked for and was not given, for want of a grant or of a volume: the answer to it says neither.

use block::BlockDevice;
use iscsi::target::Command;
use logical_unit::{Response, TargetNode};
use scsi::lun::Lun;
use scsi::sense::SenseFormat;

/// Operation code of REPORT LUNS (SPC-4 6.33).
const REPORT_LUNS: u8 = 0xa0;

/// What was asked for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Withheld {
    /// A LUN, and the volume there, if there is one.
    Lun(u16, Option<String>),
    /// The list of volumes, which is empty for this initiator and not for others.
    All,
}

/// Looks at a final answer for one that withholds something.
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
