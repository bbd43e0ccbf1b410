//! What initiators know a disk by.

use std::io;

use scsi::vpd::{Association, parse_identification, parse_unit_serial_number};

use crate::invalid;

/// The identifiers of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The NAA designator, in hexadecimal digits. If the disk has none, `eui.` and the digits of its EUI-64.
    pub naa: String,
    /// The unit serial number.
    pub serial: String,
}

impl Identity {
    /// From the VPD pages 80h and 83h. Of several NAA designators it takes the highest kind, as udev and multipath do. They
    /// use an EUI-64 only if there is no NAA designator, and then the first one.
    pub(crate) fn of_pages(serial: &[u8], identification: &[u8]) -> io::Result<Identity> {
        const EUI_64: u8 = 2;
        const NAA: u8 = 3;
        let unreadable = |error| invalid(format!("its identity cannot be read: {error}"));
        let designators = parse_identification(identification).map_err(unreadable)?;
        let own = designators
            .iter()
            .filter(|it| it.association == Association::LogicalUnit)
            .map(|it| it.parts());
        let rank = |bytes: &Vec<u8>| {
            [3, 2, 5, 6]
                .iter()
                .position(|kind| Some(*kind) == bytes.first().map(|first| first >> 4))
        };
        let eui = own.clone().find(|(_, kind, _)| *kind == EUI_64);
        let naa = own
            .filter(|(_, kind, _)| *kind == NAA)
            .map(|(.., bytes)| bytes)
            .rev()
            .max_by_key(rank);
        let (prefix, bytes) = match (naa, eui) {
            (Some(naa), _) => ("", naa),
            (None, Some((.., eui))) if matches!(eui.len(), 8 | 16) => ("eui.", eui),
            _ => {
                return Err(invalid(
                    "it has no NAA identifier, and no EUI-64 of 8 or 16 bytes; leave out --keep-identity, and give the cluster the volume's new name in /dev/disk/by-id",
                ));
            }
        };
        let digits = hex::encode(bytes);
        let serial = parse_unit_serial_number(serial).map_err(unreadable)?;
        Ok(Identity {
            naa: format!("{prefix}{digits}"),
            serial: serial.trim_matches([' ', '\0']).to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_registered_designator_of_the_unit_is_chosen() {
        let designator = |association: u8, bytes: &[u8]| {
            [&[1, association << 4 | 3, 0, bytes.len() as u8], bytes].concat()
        };
        let list = [
            designator(1, &[0x61; 16]),
            designator(0, &[0x30; 8]),
            designator(0, &[0x60; 16]),
        ]
        .concat();
        let page = |list: &[u8]| [&[0, 0x83, 0, list.len() as u8], list].concat();
        let serial = b"\0\x80\0\x08  ab-c\0\0";
        assert_eq!(
            Identity::of_pages(serial, &page(&list)).unwrap(),
            Identity {
                naa: "60".repeat(16),
                serial: "ab-c".into()
            }
        );
        assert!(
            Identity::of_pages(serial, &page(&list[..20]))
                .unwrap_err()
                .to_string()
                .contains("no NAA")
        );
        // SCST has a T10 vendor ID and an EUI-64. An NAA designator comes first, wherever it is.
        let scst = [
            &[2, 1, 0, 12][..],
            b"SCST_FIOdisk",
            &[1, 2, 0, 8],
            b"27cddc71",
        ]
        .concat();
        let naa = |list: &[u8]| Identity::of_pages(serial, &page(list)).unwrap().naa;
        assert_eq!(naa(&scst), "eui.3237636464633731");
        assert_eq!(naa(&[scst, list].concat()), "60".repeat(16));
    }
}
