//! The Markdown pages: their wording and their links.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use tools::checkout::root;

use super::{assert_none, folder_with, shown};

/// The pages and folders whose wording is checked.
const PLAIN: [&str; 7] = [
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "docs/releasing.md",
    "docs/operators",
];

/// Words that administrators do not use, and what to write instead.
const AVOIDED: [(&str, &str); 4] = [
    ("anew", "again"),
    ("mended", "fixed"),
    ("goes on", "continues"),
    ("by itself", "automatically"),
];

/// The page at `path`, or all pages below it.
fn pages(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        let is_page = path.extension().is_some_and(|it| it == "md");
        return Vec::from_iter(is_page.then(|| path.to_owned()));
    }
    let entries = path.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let ours = entries.filter(|path| {
        !["target", ".git", ".cache"]
            .iter()
            .any(|other| path.ends_with(other))
    });
    let mut found: Vec<_> = ours.flat_map(|path| pages(&path)).collect();
    found.sort();
    found
}

fn read(page: &Path) -> String {
    std::fs::read_to_string(page).unwrap_or_else(|error| panic!("{}: {error}", shown(page)))
}

/// The avoided words in a text, also across line breaks: line number, words and replacement.
fn avoided(text: &str) -> Vec<(usize, &'static str, &'static str)> {
    let text = text.to_lowercase();
    let words = (1..)
        .zip(text.lines())
        .flat_map(|(number, line)| line.split_whitespace().map(move |word| (number, word)));
    let words: Vec<_> = words.collect();
    let mut found = Vec::new();
    for (phrase, better) in AVOIDED {
        for window in words.windows(phrase.split(' ').count()) {
            let joined = Vec::from_iter(window.iter().map(|(_, word)| *word)).join(" ");
            if joined.trim_matches(|it: char| !it.is_alphanumeric()) == phrase {
                found.push((window[0].0, phrase, better));
            }
        }
    }
    found
}

/// The lines outside code blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_code = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

/// The anchors of the headings, as GitHub makes them.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for (_, line) in prose(text).filter(|(_, line)| line.starts_with('#')) {
        let mut name = line.trim_start_matches('#').trim().to_lowercase();
        name.retain(|it| it.is_alphanumeric() || " -_".contains(it));
        let name = name.replace(' ', "-");
        let (mut anchor, mut repeats) = (name.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors
}

/// The relative targets of the links in a line: `[text](target)` and `[label]: target`.
fn links(line: &str) -> Vec<String> {
    let line: String = line.split('`').step_by(2).collect();
    let defined = line.strip_prefix('[').and_then(|it| it.split_once("]: "));
    let defined = defined.filter(|(label, _)| !label.contains([']', '^']));
    let starts = line.split("](").skip(1).chain(defined.map(|it| it.1));
    let targets = starts.flat_map(|rest| rest.split([')', ' ']).next());
    let relative = targets.filter(|target| !target.contains(':'));
    relative.map(str::to_owned).collect()
}

/// The links of a page whose file or anchor does not exist, with their line numbers.
fn broken_links(page: &Path) -> Vec<(usize, String)> {
    let resolves = |link: &str| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = match file {
            "" => page.to_owned(),
            _ => page.parent().unwrap().join(file),
        };
        let has_anchors = target.extension().is_some_and(|it| it == "md");
        target.exists()
            && (anchor.is_empty() || !has_anchors || anchors(&read(&target)).contains(anchor))
    };
    let text = read(page);
    let all = prose(&text)
        .flat_map(|(number, line)| links(line).into_iter().map(move |link| (number, link)));
    all.filter(|(_, link)| !resolves(link)).collect()
}

#[test]
fn pages_use_plain_words() {
    let mut faults = Vec::new();
    for path in PLAIN.map(|name| root().join(name)) {
        assert!(path.exists(), "{} does not exist", shown(&path));
        for page in pages(&path) {
            for (line, words, better) in avoided(&read(&page)) {
                let page = shown(&page);
                faults.push(format!(
                    "{page}:{line}: avoid \"{words}\"; try \"{better}\""
                ));
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn links_resolve() {
    let mut faults = Vec::new();
    for page in pages(root()) {
        for (line, link) in broken_links(&page) {
            faults.push(format!("{}:{line}: {link} does not exist", shown(&page)));
        }
    }
    assert_none(&faults);
}

#[test]
fn only_whole_words_are_avoided() {
    let found = avoided("Recommended: it goes online.\n**Mended:** it goes\non.");
    assert_eq!(found, [(2, "mended", "fixed"), (2, "goes on", "continues")]);
}

#[test]
fn broken_links_are_found() {
    let page = "# Top\n\
                [a](#top) [`b`](sub/b.md#the-ls-command-1) [c](sub) [d](https://example.org) `[e](code)`\n\
                [f](gone.md) [g](sub/b.md#comment)\n\
                [h]: #bottom\n";
    let other = "# The `ls` command\n```sh\n# comment\n```\n## The ls command?\n";
    let folder = folder_with(&[("a.md", page), ("sub/b.md", other)]);
    let expected = [(3, "gone.md"), (3, "sub/b.md#comment"), (4, "#bottom")];
    let expected = expected.map(|(line, link)| (line, link.to_owned()));
    assert_eq!(broken_links(&folder.path().join("a.md")), expected);
}
