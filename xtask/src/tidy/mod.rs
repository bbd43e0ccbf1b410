//! Tests that check the structure of the repository: `cargo test -p xtask tidy`.

mod cycles;
mod dependencies;
mod pages;
mod source;
mod tests_run;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use tools::checkout::{metadata, root};

/// A crate in `crates/LAYER/NAME`.
struct Product {
    name: String,
    layer: String,
    folder: PathBuf,
    /// The workspace crates that it depends on, without those that only its tests use.
    uses: BTreeSet<String>,
}

fn products() -> Vec<Product> {
    let metadata = metadata().unwrap();
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let crates = Path::new(&text(&metadata["workspace_root"])).join("crates");
    let mut products = Vec::new();
    for package in metadata["packages"].as_array().unwrap() {
        let folder = PathBuf::from(text(&package["manifest_path"]));
        let folder = folder.parent().unwrap();
        let Ok(place) = folder.strip_prefix(&crates) else {
            continue;
        };
        let dependencies = package["dependencies"].as_array().unwrap().iter();
        let uses = dependencies.filter(|used| used["kind"].is_null() && used["path"].is_string());
        products.push(Product {
            name: text(&package["name"]),
            layer: place.parent().unwrap().display().to_string(),
            folder: folder.to_owned(),
            uses: uses.map(|used| text(&used["name"])).collect(),
        });
    }
    assert!(!products.is_empty(), "no crates in {}", crates.display());
    products
}

/// For each crate or module, those that it uses directly.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// What `start` uses, directly or indirectly. That includes `start` only if it is part of a cycle.
fn reachable<'a>(graph: &'a Graph, start: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(next) = pending.pop() {
        let uses = graph.get(next).into_iter().flatten().map(String::as_str);
        pending.extend(uses.filter(|used| found.insert(*used)));
    }
    found
}

/// A path as it is shown in a message.
fn shown(path: &Path) -> std::path::Display<'_> {
    path.strip_prefix(root()).unwrap_or(path).display()
}

#[track_caller]
fn assert_none(faults: &[String]) {
    assert!(faults.is_empty(), "\n{}\n", faults.join("\n"));
}

/// A temporary folder with these files and their contents.
fn folder_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    folder
}

/// The Rust files below a folder.
fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

#[test]
fn comments_are_narrow() {
    const MAX_COMMENT_COLUMNS: usize = 130;
    let mut faults = Vec::new();
    for path in ["crates", "testing", "xtask"]
        .iter()
        .flat_map(|folder| rust_files(&root().join(folder)))
    {
        let (text, name) = (
            std::fs::read_to_string(&path).unwrap(),
            shown(&path).to_string(),
        );
        for (line, number) in text.lines().zip(1..) {
            let is_prose = line.trim_start().starts_with("//") && !line.ends_with('|');
            if is_prose && line.chars().count() > MAX_COMMENT_COLUMNS {
                faults.push(format!(
                    "{name}:{number}: wrap this comment at {MAX_COMMENT_COLUMNS} columns"
                ));
            }
        }
    }
    assert_none(&faults);
}
