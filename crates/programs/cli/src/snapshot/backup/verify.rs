//! `snapshot verify`: reads images, and checks that they can be restored.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use api::failure::Failure;
use api::plain::plain;
use clap::Args;
use images::Source;
use images::sent::{Catalog, Entry, Label, Reader};
use serde_json::json;

use super::{catalog_of, lacks_base, volumes_in};
use crate::Context;
use crate::progress::Copying;
use crate::transfer::{path_argument, unreadable};

/// `snapshot verify`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence snapshot verify /backup/db@tuesday.qcow2     this image, and those that it builds on
  ringfence snapshot verify /backup                      all images in the directory
  ssh vault cat db@tuesday.qcow2 | ringfence snapshot verify -

The exit code is 0 if every image is whole and has the images that it builds on beside it. Otherwise it is 1.")]
pub struct VerifyArgs {
    /// Images, directories with images, or '-' for standard input
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// Do not look for the images that an increment builds on
    #[arg(long)]
    pub alone: bool,
}

struct Verifier<'a> {
    context: &'a Context,
    alone: bool,
    /// The files that were reported.
    seen: BTreeSet<PathBuf>,
    /// Those of them that cannot be restored.
    bad: BTreeSet<PathBuf>,
}

impl Verifier<'_> {
    fn report(
        &mut self,
        path: &Path,
        label: Option<&Label>,
        problem: Option<String>,
        notes: &[String],
    ) -> Result<(), Failure> {
        if problem.is_some() {
            self.bad.insert(same_file(path));
        }
        let file = path.to_string_lossy();
        let verified = json!({ "verified": {
            "file": file,
            "volume": label.map(|it| &it.volume),
            "snapshot": label.map(|it| &it.snapshot),
            "uuid": label.map(|it| it.uuid.to_string()),
            "base_uuid": label.and_then(|it| it.base_uuid).map(|it| it.to_string()),
            "problem": problem,
            "notes": notes,
        }});
        self.context.output.line(&verified, || {
            let verdict = match (&problem, label) {
                (Some(problem), _) => format!("{file}: BAD: {problem}"),
                (None, Some(label)) => {
                    let what = label
                        .base_uuid
                        .map_or("a complete image", |_| "an increment");
                    format!(
                        "{file}: good, {what} of {}@{}",
                        label.volume, label.snapshot
                    )
                }
                (None, None) => format!("{file}: good"),
            };
            let lines =
                std::iter::once(verdict).chain(notes.iter().map(|note| format!("  note: {note}")));
            Vec::from_iter(lines.map(|line| plain(&line).into_owned())).join("\n")
        })
    }

    /// Reads an image to its end, and reports it. `problem` is what is known to be wrong with its chain.
    fn read(
        &mut self,
        path: &Path,
        input: io::Result<impl Read>,
        mut problem: Option<String>,
        mut notes: Vec<String>,
    ) -> Result<(), Failure> {
        let mut reader = match input.and_then(Reader::new) {
            Ok(reader) => reader,
            Err(error) => return self.report(path, None, Some(error.to_string()), &[]),
        };
        let label = reader.label().clone();
        let (name, total_bytes) = (
            plain(&label.volume).into_owned(),
            reader.data_bytes().unwrap_or_default(),
        );
        let (mut progress, mut done_bytes) = (
            Copying::new(self.context.output, &name, "verify", total_bytes),
            0,
        );
        let mut lost = Vec::new();
        loop {
            match reader.next_part() {
                Ok(Some(part)) => {
                    lost.extend(part.lost_blocks());
                    done_bytes += part.data.map_or(0, |data| data.len() as u64);
                }
                Ok(None) => break,
                Err(error) => {
                    problem = Some(error.to_string());
                    break;
                }
            }
            progress.reach(done_bytes)?;
        }
        drop(progress);
        notes.extend(crate::transfer::lost_in_words(&lost));
        if !reader.has_checked_front() {
            notes.push("QEMU has rewritten its header, and an older version of ringfence has sent it: its data was checked, but its label and tables only for their form".to_owned());
        }
        self.report(path, Some(&label), problem, &notes)
    }

    fn entry(&mut self, catalog: &Catalog, entry: &Entry) -> Result<(), Failure> {
        if !self.seen.insert(same_file(&entry.path)) {
            return Ok(());
        }
        let (mut problem, mut notes) = (None, Vec::new());
        if let Some(uuid) = entry.label.base_uuid.filter(|_| !self.alone) {
            let named = entry
                .backing
                .as_ref()
                .map(|name| directory_of(&entry.path).join(name));
            let qemu_finds_it =
                named.is_some_and(|path| Entry::read(&path).is_ok_and(|it| it.label.uuid == uuid));
            let is_bad = |base: &Entry| self.bad.contains(&same_file(&base.path));
            let has_gap = catalog
                .chain([entry], |it| it.label.base_uuid.is_none())
                .is_err();
            match catalog.images_of(uuid).next() {
                None => problem = Some(lacks_base(entry)),
                Some(_) if has_gap || catalog.images_of(uuid).all(is_bad) => {
                    problem = Some(
                        "it is whole, but an image that it builds on is bad or missing".to_owned(),
                    );
                }
                Some(base) if !qemu_finds_it => notes.push(format!(
                    "ringfence restores it, but QEMU finds its base only after: {}",
                    advice::other_program!(
                        "qemu-img rebase -u -F qcow2 -b {} {}",
                        path_argument(Path::new(base.path.file_name().unwrap_or_default())),
                        path_argument(&entry.path)
                    )
                )),
                Some(_) => {}
            }
        }
        self.read(&entry.path, File::open(&entry.path), problem, notes)
    }

    fn directory(&mut self, path: &Path) -> Result<(), Failure> {
        let (catalog, volumes) = (catalog_of(path)?, volumes_in(path)?);
        if catalog.entries.is_empty() && catalog.unreadable.is_empty() && volumes.is_empty() {
            return Err(Failure::not_found(format!(
                "{} has no images of 'ringfence snapshot send'",
                path.display()
            )));
        }
        self.catalog(&catalog)?;
        volumes
            .iter()
            .try_for_each(|(_, folder)| self.catalog(&catalog_of(folder)?))
    }

    fn catalog(&mut self, catalog: &Catalog) -> Result<(), Failure> {
        for (path, error) in &catalog.unreadable {
            self.seen.insert(same_file(path));
            self.report(path, None, Some(error.to_string()), &[])?;
        }
        catalog
            .entries
            .iter()
            .try_for_each(|entry| self.entry(catalog, entry))
    }

    fn file(&mut self, path: &Path) -> Result<(), Failure> {
        let entry = match Entry::read(path) {
            Ok(entry) => entry,
            Err(error) => {
                self.seen.insert(same_file(path));
                return self.report(path, None, Some(error.to_string()), &[]);
            }
        };
        if self.alone || entry.label.base_uuid.is_none() {
            return self.entry(&Catalog::default(), &entry);
        }
        let catalog = catalog_of(directory_of(path))?;
        let chain = catalog.chain([&entry], |it| it.label.base_uuid.is_none());
        // Of a broken chain, the image at the gap is reported.
        let chain = chain.unwrap_or_else(|end| end.into_iter().chain([&entry]).collect());
        chain
            .into_iter()
            .try_for_each(|entry| self.entry(&catalog, entry))
    }
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// One name for all paths to a file.
fn same_file(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

pub(super) fn run(context: &Context, args: &VerifyArgs) -> Result<(), Failure> {
    let mut verifier = Verifier {
        context,
        alone: args.alone,
        seen: BTreeSet::new(),
        bad: BTreeSet::new(),
    };
    for path in &args.files {
        if path.as_os_str() == "-" {
            if io::stdin().is_terminal() {
                return Err(Failure::usage("standard input is a terminal")
                    .advise("name a file, or pipe an image into the command"));
            }
            verifier.seen.insert(path.clone());
            verifier.read(path, Ok(io::stdin().lock()), None, Vec::new())?;
            continue;
        }
        let metadata = path
            .metadata()
            .map_err(|error| unreadable(&path.display().to_string(), &error))?;
        if metadata.is_dir() {
            verifier.directory(path)?;
        } else if metadata.is_file() {
            verifier.file(path)?;
        } else {
            verifier.seen.insert(path.clone());
            verifier.read(path, File::open(path), None, Vec::new())?;
        }
    }
    match verifier.bad.len() {
        0 => Ok(()),
        bad => Err(Failure::failed(format!("bad images: {bad} of {}", verifier.seen.len()))
            .advise("an image that builds on a bad one cannot be restored either; move the bad images away, and begin a new chain with 'ringfence backup create', or with 'ringfence snapshot send' without --since")),
    }
}
