//! The kinds of *stores*: hidden volumes that hold what belongs to another volume.

use serde::{Deserialize, Serialize};

/// What a store holds. A volume has at most one of each kind, and slabs belong to no single volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StoreKind {
    /// The old data of the volume's snapshots.
    Snapshots,
    /// Which chunks of a clone are filled.
    Clone,
    /// The checksums of the volume's data.
    Checksums,
    /// Which chunks of a new or grown volume are zeroed.
    Zeroing,
    /// Chunks of thin volumes, and the table that says whose they are.
    Slab,
}

/// What the name of a slab has before its number.
const SLAB_PREFIX: &str = "slab:";

impl StoreKind {
    /// All kinds that belong to one volume.
    pub const ALL: [StoreKind; 4] = [Self::Snapshots, Self::Clone, Self::Checksums, Self::Zeroing];

    /// The name of this store of a volume. No volume can be given such a name.
    pub fn name(self, owner: &str) -> String {
        format!("{owner}{}", self.suffix())
    }

    /// The name of the slab with this number. No volume can be given such a name.
    pub fn slab_name(number: u16) -> String {
        format!("{SLAB_PREFIX}{number}")
    }

    /// The number in the name of a slab.
    pub fn slab_in_name(name: &str) -> Option<u16> {
        name.strip_prefix(SLAB_PREFIX)?.parse().ok()
    }

    /// The owner and the kind in the name of a store that belongs to one volume.
    pub fn in_name(name: &str) -> Option<(&str, StoreKind)> {
        Self::ALL
            .into_iter()
            .find_map(|kind| Some((name.strip_suffix(kind.suffix())?, kind)))
    }

    /// What it holds, as in "the snapshots of volume db".
    pub fn content(self) -> &'static str {
        match self {
            Self::Snapshots => "the snapshots",
            Self::Clone => "the map of the filled chunks",
            Self::Checksums => "the checksums",
            Self::Zeroing => "the map of the zeroed chunks",
            Self::Slab => "the chunks",
        }
    }

    /// Whose data a volume, a store or a slab holds: a volume's name, or "thin volumes".
    pub fn owner_for_people(name: &str) -> &str {
        match (Self::in_name(name), Self::slab_in_name(name)) {
            (Some((owner, _)), _) => owner,
            (None, Some(_)) => "thin volumes",
            (None, None) => name,
        }
    }

    /// The [owners](Self::owner_for_people) of these volumes, stores and slabs, each once.
    pub fn owners_for_people<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
        let mut seen = std::collections::BTreeSet::new();
        let owners = names.into_iter().map(Self::owner_for_people);
        owners.filter(|it| seen.insert(*it)).collect()
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::Snapshots => ":snapshots",
            Self::Clone => ":clone",
            Self::Checksums => ":checksums",
            Self::Zeroing => ":zeroing",
            Self::Slab => ":slab",
        }
    }
}

/// Where a pool keeps a volume or a store in its table. Volumes sort before stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VolumeKey {
    /// The kind of a store. `None` stands for the volume itself.
    pub kind: Option<StoreKind>,
    /// The LUN of the volume, or of the store's owner. A slab has its own number here.
    pub lun: u16,
}

impl VolumeKey {
    /// The key of the volume with this LUN.
    pub fn volume(lun: u16) -> Self {
        VolumeKey { kind: None, lun }
    }

    /// The key of a store of the volume with this LUN.
    pub fn store(lun: u16, kind: StoreKind) -> Self {
        let kind = Some(kind);
        VolumeKey { kind, lun }
    }

    /// The key of the slab with this number.
    pub fn slab(number: u16) -> Self {
        Self::store(number, StoreKind::Slab)
    }

    /// Whether it is the key of a slab.
    pub fn is_slab(self) -> bool {
        self.kind == Some(StoreKind::Slab)
    }

    /// The keys of the volume with this LUN, and of every store that it can have.
    pub fn all_of(lun: u16) -> impl Iterator<Item = Self> {
        let stores = StoreKind::ALL.map(|kind| Self::store(lun, kind));
        [Self::volume(lun)].into_iter().chain(stores)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_store_shows_its_owner_and_kind() {
        assert_eq!(StoreKind::in_name("db"), None);
        assert_eq!(StoreKind::Snapshots.name("db"), "db:snapshots");
        assert_eq!(StoreKind::slab_in_name(&StoreKind::slab_name(7)), Some(7));
        assert_eq!(StoreKind::slab_in_name("slab:snapshots"), None);
        for kind in StoreKind::ALL {
            assert_eq!(StoreKind::in_name(&kind.name("db")), Some(("db", kind)));
        }
    }
}
