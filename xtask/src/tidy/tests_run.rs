//! Every test is run by some command, and `cargo test --workspace` tests every crate.

use std::path::{Path, PathBuf};

use serde_json::Value;
use tools::checkout::{metadata, root};

use super::{assert_none, folder_with, rust_files, shown};

const WITHOUT_TESTS: [&str; 3] = [
    // It is itself a test, which the tests of `reactor` run.
    "device_contract",
    // It only passes calls on. Every guest in the tests of `ringfence` goes through it.
    "data_path",
    // It has no code.
    "test_features",
];

/// Mark the slowest histories of a simulation, and the tests with real daemons that repeat a fault or a request most often.
const FOR_THE_GATE: [&str; 2] = [
    "#[ignore = \"further histories: the gate runs them\"]",
    "#[ignore = \"further rounds: the gate runs them\"]",
];

/// A function with `#[test]`.
struct Test<'a> {
    /// Its first line, and those of the modules around it in its file.
    headers: Vec<&'a str>,
    /// Its attribute `#[ignore]`.
    ignore: Option<&'a str>,
}

impl Test<'_> {
    fn is_ignored_without_cause(&self, file: &str) -> bool {
        let is_long =
            file.contains("long_run") || self.headers.iter().any(|line| line.contains("long_run"));
        !is_long
            && self.ignore.is_some_and(|line| {
                !line.starts_with("#[ignore = \"needs ") && !FOR_THE_GATE.contains(&line)
            })
    }
}

/// The tests in a formatted file. It is read by lines, because a parser would not look into macros.
fn tests_in(text: &str) -> Vec<Test<'_>> {
    let mut tests = Vec::new();
    let mut modules: Vec<(usize, &str)> = Vec::new();
    let (mut is_test, mut ignore) = (false, None);
    for whole in text.lines() {
        let line = whole.trim_ascii_start();
        let indent = whole.len() - line.len();
        if line == "#[test]" {
            is_test = true;
        } else if line.starts_with("#[ignore") {
            ignore = Some(line);
        } else if line.starts_with("mod ") && line.ends_with('{') {
            modules.push((indent, line));
        } else if line == "}" {
            modules.retain(|module| module.0 < indent);
        } else if line.starts_with("fn ") && std::mem::take(&mut is_test) {
            let headers = std::iter::once(line).chain(modules.iter().map(|module| module.1));
            tests.push(Test {
                headers: headers.collect(),
                ignore: ignore.take(),
            });
        }
    }
    tests
}

fn has_doc_test(text: &str) -> bool {
    const RUST: [&str; 5] = ["", "rust", "no_run", "should_panic", "compile_fail"];
    let fences = text.lines().filter_map(|line| {
        let comment = line
            .trim_ascii_start()
            .strip_prefix("//")?
            .strip_prefix(['/', '!'])?;
        comment.trim_ascii_start().strip_prefix("```")
    });
    fences
        .step_by(2)
        .any(|kind| kind.split(',').any(|word| RUST.contains(&word)))
}

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap()
}

/// The root file of one of cargo's targets, and the files of its modules.
fn files_of(target: &Value) -> Vec<PathBuf> {
    let top = Path::new(target["src_path"].as_str().unwrap());
    let text = read(top);
    let modules = text
        .lines()
        .filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';'));
    let places: Vec<PathBuf> = modules.map(|name| top.with_file_name(name)).collect();
    let mut files = rust_files(top.parent().unwrap());
    files.retain(|file| {
        file == top
            || places
                .iter()
                .any(|place| file.with_extension("").starts_with(place))
    });
    files
}

/// The files of a target that have tests which its manifest turns off.
fn turned_off(target: &Value) -> Vec<String> {
    let mut faults = Vec::new();
    for file in files_of(target) {
        let (text, name) = (read(&file), shown(&file));
        if target["test"] == false && !tests_in(&text).is_empty() {
            faults.push(format!(
                "{name} has a test: remove `test = false` from Cargo.toml"
            ));
        }
        if target["doctest"] == false && target["kind"][0] == "lib" && has_doc_test(&text) {
            faults.push(format!(
                "{name} has a doc test: remove `doctest = false` from Cargo.toml"
            ));
        }
    }
    faults
}

#[test]
fn every_crate_is_tested_and_no_manifest_turns_a_test_off() {
    let metadata = metadata().unwrap();
    let mut faults = Vec::new();
    for package in metadata["packages"].as_array().unwrap() {
        let (name, targets) = (&package["name"], package["targets"].as_array().unwrap());
        faults.extend(targets.iter().flat_map(turned_off));
        let mut files = targets.iter().flat_map(files_of);
        let is_tested = files.any(|file| {
            tests_in(&read(&file))
                .iter()
                .any(|test| test.ignore.is_none())
        });
        if !is_tested && WITHOUT_TESTS.iter().all(|it| name != it) {
            faults.push(format!("the crate {name} needs a test that is not ignored"));
        }
    }
    assert_none(&faults);
}

#[test]
fn an_ignored_test_says_what_it_needs_or_is_long() {
    let mut faults = Vec::new();
    for file in ["crates", "testing", "xtask"]
        .iter()
        .flat_map(|folder| rust_files(&root().join(folder)))
    {
        let (text, name) = (read(&file), shown(&file).to_string());
        for test in tests_in(&text) {
            if test.is_ignored_without_cause(&name) {
                faults.push(format!(
                    "{name}: give a reason that begins with \"needs\", use one of {FOR_THE_GATE:?}, or put long_run in the name: {}",
                    test.headers[0]
                ));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn a_test_that_is_ignored_without_cause_is_found() {
    let text = [
        "#[test]\n#[ignore = \"needs root\"]\nfn a() {}",
        "#[ignore]\n#[test]\nfn b() {}",
        "#[test]\nfn c() {}",
        "mod long_run {\n    #[test]\n    #[ignore]\n    fn d() {\n    }\n}",
        "#[test]\n#[ignore = \"slow\"]\nfn e() {}",
        "#[test]\n#[ignore = \"slow\"]\nfn long_run_f() {}",
    ]
    .join("\n");
    let tests = tests_in(&text);
    let found: Vec<bool> = tests
        .iter()
        .map(|test| test.is_ignored_without_cause("a.rs"))
        .collect();
    assert_eq!(found, [false, true, false, false, true, false]);
}

#[test]
fn a_test_that_is_turned_off_is_found() {
    let folder = folder_with(&[
        ("lib.rs", "//! ```text\n//! ```\npub mod a;"),
        ("a.rs", "/// ```\n/// ```\nmod b;"),
        ("a/b.rs", "#[test]\nfn b() {}"),
        ("main.rs", "fn main() {}"),
    ]);
    let faults = |top: &str, test: bool, doctest: bool| {
        let path = folder.path().join(top);
        turned_off(&serde_json::json!({"src_path": path, "kind": ["lib"], "test": test, "doctest": doctest})).len()
    };
    assert_eq!(faults("lib.rs", true, true), 0);
    assert_eq!(faults("lib.rs", false, true), 1);
    assert_eq!(faults("lib.rs", true, false), 1);
    assert_eq!(faults("main.rs", false, false), 0);
}
