//! The kinds of *stores*: hidden volumes that hold what belongs to another volume.

/// The numbers of stores begin here. No initiator can address such a number.
pub const STORE_LUNS: u16 = 16_384;

/// What a store holds. A volume has at most one of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// The old data of the volume's snapshots.
    Snapshots = 1,
    /// Which chunks of a clone are filled.
    Clone = 2,
    /// The checksums of the volume's data.
    Checksums = 3,
}

impl StoreKind {
    /// All kinds.
    pub const ALL: [StoreKind; 3] = [Self::Snapshots, Self::Clone, Self::Checksums];

    /// The kind of the store with this number. `None` for the LUN of a volume.
    pub fn of(number: u16) -> Option<StoreKind> {
        Self::ALL
            .into_iter()
            .find(|kind| *kind as u16 == number / STORE_LUNS)
    }

    /// The number of this store of the volume with a LUN.
    pub fn number(self, lun: u16) -> u16 {
        self as u16 * STORE_LUNS + lun % STORE_LUNS
    }

    /// The name of this store of a volume. No volume can be given such a name.
    pub fn name(self, owner: &str) -> String {
        format!("{owner}{}", self.suffix())
    }

    /// The owner and the kind in the name of a store.
    pub fn in_name(name: &str) -> Option<(&str, StoreKind)> {
        Self::ALL
            .into_iter()
            .find_map(|kind| Some((name.strip_suffix(kind.suffix())?, kind)))
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::Snapshots => ":snapshots",
            Self::Clone => ":clone",
            Self::Checksums => ":checksums",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_names_tell_the_kind() {
        assert_eq!(
            (StoreKind::of(STORE_LUNS - 1), StoreKind::in_name("db")),
            (None, None)
        );
        assert_eq!(
            (
                StoreKind::Snapshots.number(7),
                StoreKind::Snapshots.name("db")
            ),
            (16_391, "db:snapshots".into())
        );
        for kind in StoreKind::ALL {
            assert_eq!(
                [0, STORE_LUNS - 1].map(|lun| StoreKind::of(kind.number(lun))),
                [Some(kind); 2]
            );
            assert_eq!(StoreKind::in_name(&kind.name("db")), Some(("db", kind)));
        }
    }
}
