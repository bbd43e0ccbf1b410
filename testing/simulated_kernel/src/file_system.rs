//! The names of a host's files. Each top-level directory is a file system with a journal, like ext4.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use libc::{EEXIST, ENOENT, ENOTEMPTY, S_IFDIR};

use crate::executor::{new_id, random};
use crate::file::{Condition, File};

/// Names that change together, each with its file.
type Entries = Vec<(PathBuf, Option<File>)>;

pub struct FileSystem {
    names: BTreeMap<PathBuf, File>,
    /// For each device, what undoes the changes that are not flushed.
    journals: BTreeMap<u64, Vec<(u64, Entries)>>,
}

impl FileSystem {
    pub fn new() -> Self {
        let root = File::new(1, S_IFDIR | 0o755);
        Self {
            names: [("/".into(), root)].into(),
            journals: BTreeMap::new(),
        }
    }

    pub fn find(&self, path: &Path) -> Result<File, i32> {
        self.names.get(path).cloned().ok_or(ENOENT)
    }

    /// `path` and all that is below it.
    fn tree(&self, path: &Path) -> impl Iterator<Item = (&PathBuf, &File)> {
        self.names
            .range(path.to_owned()..)
            .take_while(move |it| it.0.starts_with(path))
    }

    pub fn list(&self, directory: &Path) -> Vec<String> {
        let children = self
            .tree(directory)
            .filter(|it| it.0.parent() == Some(directory));
        children
            .filter_map(|it| Some(it.0.file_name()?.to_str()?.to_owned()))
            .collect()
    }

    pub fn directory_of(&self, path: &Path) -> Result<File, i32> {
        self.find(path.parent().ok_or(EEXIST)?)
    }

    /// It applies to all that is below `path`, also to what is created there later.
    pub fn set_condition(&self, path: &Path, condition: Condition) {
        self.tree(path).for_each(|it| it.1.set_condition(condition));
    }

    fn device_for(&self, path: &Path) -> Result<u64, i32> {
        match path.parent().ok_or(EEXIST)? {
            root if root == "/" => Ok(2 + self.list(root).len() as u64),
            parent => Ok(self.find(parent)?.inode.borrow().device),
        }
    }

    /// Returns what undoes the change.
    fn apply(&mut self, mut entries: Entries) -> Entries {
        for (path, file) in &mut entries {
            *file = match file.take() {
                Some(file) => self.names.insert(path.clone(), file),
                None => self.names.remove(path),
            };
        }
        entries.reverse();
        entries
    }

    fn change(&mut self, path: &Path, entries: Entries) -> Result<(), i32> {
        let (device, undo) = (self.device_for(path)?, self.apply(entries));
        self.journals
            .entry(device)
            .or_default()
            .push((new_id(), undo));
        Ok(())
    }

    pub fn link(&mut self, path: &Path, file: File) -> Result<(), i32> {
        match self.find(path) {
            Ok(_) => Err(EEXIST),
            Err(_) => self.change(path, vec![(path.into(), Some(file))]),
        }
    }

    pub fn create(&mut self, path: &Path, mode: u32) -> Result<File, i32> {
        let file = File::new(self.device_for(path)?, mode);
        self.link(path, file.clone())?;
        file.set_condition(self.directory_of(path)?.inode.borrow().condition);
        file.inode.borrow_mut().created = new_id();
        Ok(file)
    }

    /// Finds a file, or creates it durably with its directories.
    pub fn provide(&mut self, path: &Path, mode: u32) -> File {
        if let Some(parent) = path.parent() {
            self.provide(parent, S_IFDIR | 0o755);
        }
        self.find(path).unwrap_or_else(|_| {
            let file = self.create(path, mode).expect("a path must be absolute");
            self.flush(&file, new_id());
            file
        })
    }

    pub fn remove(&mut self, path: &Path) -> Result<(), i32> {
        match self.tree(path).count() {
            0 => Err(ENOENT),
            1 => self.change(path, vec![(path.into(), None)]),
            _ => Err(ENOTEMPTY),
        }
    }

    pub fn rename(&mut self, from: &Path, to: &Path) -> Result<(), i32> {
        self.find(from)?;
        let moved = self.tree(from).flat_map(|(path, file)| {
            let new = to.iter().chain(path.iter().skip(from.iter().count()));
            [(path.clone(), None), (new.collect(), Some(file.clone()))]
        });
        self.change(to, moved.collect())
    }

    /// The flush of a directory commits the journal up to the moment `begun`. That of a file commits it only up to its creation.
    pub fn flush(&mut self, file: &File, begun: u64) {
        let inode = file.inode.borrow();
        let end = if file.is_directory() {
            begun
        } else {
            inode.created
        };
        if let Some(journal) = self.journals.get_mut(&inode.device) {
            journal.retain(|(id, _)| *id > end);
        }
    }

    pub fn lose_cache(&mut self) {
        for journal in std::mem::take(&mut self.journals).into_values() {
            let lost = random(|it| it.index(journal.len() + 1));
            for (_, undo) in journal.into_iter().rev().take(lost) {
                self.apply(undo);
            }
        }
        for file in self.names.values() {
            file.inode.borrow_mut().lose_cache();
        }
    }
}
