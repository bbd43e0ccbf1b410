//! The identifiers by which initiators know a volume.

use pool_config::VolumeRecord;
use uuid::Uuid;

use super::PoolError;

/// Most characters of a serial number (VPD page 80h); those of new volumes have 32.
const SERIAL_MAX: usize = 64;

/// The identifiers by which operating systems and clusters find their disk again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeIdentity {
    /// The NAA identifier of VPD page 83h: 16 hexadecimal digits that begin with 2, 3 or 5, or 32 that begin with 6. Or else
    /// `eui.` and the 16 or 32 digits of an EUI-64.
    pub naa: String,
    /// The serial number of VPD page 80h: printable ASCII characters, without a space at either end.
    pub serial: String,
}

impl VolumeIdentity {
    /// The identity of a new volume. The NAA has 60 bits of its UUID, and the serial number is the UUID.
    pub(super) fn of(uuid: Uuid) -> Self {
        Self {
            naa: format!("3{:015x}", uuid.as_u128() >> 68),
            serial: uuid.simple().to_string(),
        }
    }

    pub(super) fn is_eui(&self) -> bool {
        self.naa.starts_with("eui.")
    }

    fn digits(&self) -> &str {
        self.naa.strip_prefix("eui.").unwrap_or(&self.naa)
    }

    /// Checks the form of both identifiers.
    ///
    /// # Errors
    /// [`PoolError::InvalidIdentity`].
    pub fn check(&self) -> Result<(), PoolError> {
        let Self { naa, serial } = self;
        let digits = self.digits();
        let has_form = match self.is_eui() {
            true => matches!(digits.len(), 16 | 32),
            false => matches!(
                (naa.len(), naa.bytes().next()),
                (16, Some(b'2' | b'3' | b'5')) | (32, Some(b'6'))
            ),
        };
        let is_naa = has_form
            && digits
                .bytes()
                .all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        let is_serial = (1..=SERIAL_MAX).contains(&serial.len())
            && serial.trim() == serial
            && serial
                .bytes()
                .all(|byte| byte == b' ' || byte.is_ascii_graphic());
        let problem = match (is_naa, is_serial) {
            (true, true) => return Ok(()),
            (false, _) => {
                format!(
                    "{naa:?} is not a valid NAA identifier of a volume: it must have 16 hexadecimal digits and begin with 2, 3 or 5, or \
                     have 32 and begin with 6. An EUI-64 is eui. and 16 or 32 digits"
                )
            }
            (true, false) => {
                format!(
                    "{serial:?} is not a valid serial number: it must have 1 to {SERIAL_MAX} printable ASCII characters"
                )
            }
        };
        Err(PoolError::InvalidIdentity { problem })
    }

    /// Refuses the identity if a volume has either identifier. Initiators would treat the two volumes as one disk with two
    /// paths.
    pub(super) fn check_free(
        &self,
        volumes: &mut dyn Iterator<Item = &VolumeRecord>,
    ) -> Result<(), PoolError> {
        let mut of_it = volumes
            .filter(|it| it.designator_digits() == self.digits() || it.serial == self.serial);
        match of_it.next() {
            None => Ok(()),
            Some(volume) => Err(PoolError::IdentityTaken {
                name: volume.name.clone(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_initiators_could_not_read_is_refused() {
        let good = VolumeIdentity::of(Uuid::from_u128(u128::MAX / 3));
        assert_eq!(good.naa, "3555555555555555");
        good.check().unwrap();
        let with = |naa: &str, serial: &str| VolumeIdentity {
            naa: naa.into(),
            serial: serial.into(),
        };
        with(
            "6001405c3a8f2b1d9e44a7b8c6d5e4f3",
            "c3a8f2b1-d9e4-4a7b-8c6d-5e4f3a2b1c0d",
        )
        .check()
        .unwrap();
        with("eui.0123456789abcdef", "a").check().unwrap();
        for bad in [
            with("eui.0123456789abcde", &good.serial),
            with("6555555555555555", &good.serial),
            with("55555555555555555555555555555555", &good.serial),
            with("355555555555555", &good.serial),
            with("355555555555555G", &good.serial),
            with(&good.naa, ""),
            with(&good.naa, "ab "),
            with(&good.naa, "a\nb"),
            with(&good.naa, &"1".repeat(65)),
        ] {
            assert!(bad.check().is_err(), "{bad:?}");
        }
    }
}
