//! The tables that could be read, and the volumes and snapshots that read their entries.

use std::collections::BTreeMap;

use pool_config::{Config, VolumeRecord};
use pool_model::check::{Affected, Finding, FindingKind};
use thin_table::{Index, Lineage, Placed, Point, Table, Tree, Usage, page_of};

/// A thin volume or a snapshot of one.
struct Reader {
    name: String,
    size_bytes: u64,
    lineage: Lineage,
    /// The oldest branch of its lineage, which names its family.
    root: u32,
}

pub(super) struct Maps<'a> {
    config: &'a Config,
    tree: Tree,
    readers: Vec<Reader>,
    /// By slab: the place of its first entry in the indexes, and its table.
    tables: BTreeMap<u16, (u32, Table)>,
    next_place: u32,
    /// The index of each family, by its oldest branch.
    families: BTreeMap<u32, Index>,
    /// The size of the chunks whose branch is gone, or does not list their slab.
    orphaned_bytes: u64,
}

fn root_of(lineage: &Lineage) -> u32 {
    lineage.points().last().map_or(0, |point| point.branch)
}

fn pages(index: &Index, first: u32) -> impl Iterator<Item = u32> {
    std::iter::successors(index.next_page(first), |page| index.next_page(page + 1))
}

impl<'a> Maps<'a> {
    pub(super) fn new(config: &'a Config) -> Self {
        let point = |it: pool_config::Point| Point {
            branch: it.branch,
            generation: it.generation,
        };
        let tree: Tree = config
            .branches
            .values()
            .map(|it| (it.number, it.parent.map(point)))
            .collect();
        let mut readers = Vec::new();
        for record in config.volumes.values() {
            let own = record.thin.map(|thin| {
                (
                    record.name.clone(),
                    record.size_bytes,
                    Point::live(thin.branch),
                )
            });
            let snapshots = record.good_snapshots().filter_map(|it| {
                Some((
                    format!("{}@{}", record.name, it.name),
                    it.size_bytes,
                    point(it.point()?),
                ))
            });
            for (name, size_bytes, point) in own.into_iter().chain(snapshots) {
                let lineage = tree.lineage(point);
                readers.push(Reader {
                    name,
                    size_bytes,
                    root: root_of(&lineage),
                    lineage,
                });
            }
        }
        readers.sort_by(|one, other| one.name.cmp(&other.name));
        Maps {
            config,
            tree,
            readers,
            tables: BTreeMap::new(),
            next_place: 0,
            families: BTreeMap::new(),
            orphaned_bytes: 0,
        }
    }

    fn lists(&self, branch: u32, slab: u16) -> bool {
        self.config
            .branches
            .get(&branch)
            .is_some_and(|it| it.slabs.contains(&slab))
    }

    fn chunk_bytes(&self, branch: u32) -> u64 {
        self.config
            .branches
            .get(&branch)
            .map_or(0, |it| it.chunk_bytes.into())
    }

    pub(super) fn is_listed(&self, slab: u16) -> bool {
        self.config
            .branches
            .values()
            .any(|branch| branch.slabs.contains(&slab))
    }

    /// The volumes and snapshots that cannot be served without a slab's table.
    pub(super) fn depending_on(&self, slab: u16) -> Vec<String> {
        let depends = |it: &&Reader| {
            it.lineage
                .points()
                .iter()
                .any(|point| self.lists(point.branch, slab))
        };
        self.readers
            .iter()
            .filter(depends)
            .map(|reader| reader.name.clone())
            .collect()
    }

    pub(super) fn table(&self, slab: u16) -> Option<&Table> {
        self.tables.get(&slab).map(|(_, table)| table)
    }

    /// Adds a table, and returns how it contradicts the configuration. Slabs are added in the order of their numbers, because
    /// the first of two equal entries is read.
    pub(super) fn add(&mut self, record: &VolumeRecord, table: Table) -> Option<Finding> {
        let (slab, geometry, first_place) = (record.lun, table.header().geometry, self.next_place);
        let contradiction = |detail: String, maps: &Self| Finding {
            kind: FindingKind::Contradiction,
            slab: Some(record.name.clone()),
            detail,
            sectors: Vec::new(),
            affects: maps.depending_on(slab),
        };
        let recorded_bytes = record
            .store
            .as_ref()
            .map_or(0, |store| u64::from(store.chunk_bytes));
        if geometry.chunk_bytes() != recorded_bytes {
            let detail = format!(
                "its chunks have {} bytes, but its record says {recorded_bytes}",
                geometry.chunk_bytes()
            );
            return Some(contradiction(detail, self));
        }
        let mut by_branch: BTreeMap<u32, Vec<Placed>> = BTreeMap::new();
        for (position, entry) in table.entries() {
            by_branch
                .entry(entry.point.branch)
                .or_default()
                .push((entry, first_place.wrapping_add(position)));
        }
        let mut newer = 0;
        for (branch, mut entries) in by_branch {
            if self.lists(branch, slab) {
                let root = root_of(&self.tree.lineage(Point::live(branch)));
                self.families
                    .entry(root)
                    .or_default()
                    .extend(&mut entries, |place, other| place < other);
                continue;
            }
            let chunks = entries.iter().filter(|(entry, _)| entry.is_data()).count() as u64;
            self.orphaned_bytes += chunks * geometry.chunk_bytes();
            // The entries of a deleted volume stay until the daemon erases them. But no entry is written before its commit.
            newer += if branch >= self.config.pool.next_branch.max(1) {
                entries.len()
            } else {
                0
            };
        }
        self.next_place = first_place.wrapping_add(geometry.entries());
        self.tables.insert(slab, (first_place, table));
        let detail = format!(
            "{newer} of its entries belong to volumes that are newer than this configuration"
        );
        (newer > 0).then(|| contradiction(detail, self))
    }

    /// A volume never shrinks, so no chunk lies beyond its end.
    pub(super) fn data_beyond_ends(&self) -> Option<Finding> {
        let reads_beyond = |reader: &&Reader| {
            let chunks = reader
                .size_bytes
                .div_ceil(self.chunk_bytes(reader.root).max(1));
            let (Some(index), Ok(end)) = (self.families.get(&reader.root), u32::try_from(chunks))
            else {
                return false;
            };
            let mut is_found = false;
            for page in pages(index, page_of(end)) {
                index.each_read(&reader.lineage, page, |(entry, _)| {
                    is_found |= entry.chunk >= end
                });
            }
            is_found
        };
        let affects: Vec<String> = self
            .readers
            .iter()
            .filter(reads_beyond)
            .map(|it| it.name.clone())
            .collect();
        (!affects.is_empty()).then(|| Finding {
            kind: FindingKind::Contradiction,
            slab: None,
            detail: "the tables have chunks beyond the recorded size".to_owned(),
            sectors: Vec::new(),
            affects,
        })
    }

    pub(super) fn stored_and_unread_bytes(&self) -> (u64, u64) {
        let (mut stored_bytes, mut unread_bytes) = (self.orphaned_bytes, self.orphaned_bytes);
        for (root, index) in &self.families {
            let of_family = self.readers.iter().filter(|reader| reader.root == *root);
            let (readers, mut usage) = (
                Vec::from_iter(of_family.map(|it| it.lineage.clone())),
                Usage::default(),
            );
            pages(index, 0).for_each(|page| index.count(&readers, page, &mut usage));
            stored_bytes += usage.stored * self.chunk_bytes(*root);
            unread_bytes += usage.unread * self.chunk_bytes(*root);
        }
        (stored_bytes, unread_bytes)
    }

    /// The volumes and snapshots that read a byte of a slot, each with its own address of that byte.
    pub(super) fn reading(&self, slab: u16, slot: u32, within_bytes: u64) -> Vec<Affected> {
        let Some((first_place, table)) = self.tables.get(&slab) else {
            return Vec::new();
        };
        let Some(entry) = table.get(slot).filter(|entry| entry.is_data()) else {
            return Vec::new();
        };
        let offset_bytes =
            u64::from(entry.chunk) * table.header().geometry.chunk_bytes() + within_bytes;
        let reads = |reader: &&Reader| {
            let found = self
                .families
                .get(&reader.root)
                .and_then(|it| it.find(&reader.lineage, entry.chunk));
            offset_bytes < reader.size_bytes
                && found == Some((entry, first_place.wrapping_add(slot)))
        };
        let affected = |reader: &Reader| Affected {
            name: reader.name.clone(),
            offset_bytes: Some(offset_bytes),
        };
        self.readers.iter().filter(reads).map(affected).collect()
    }
}
