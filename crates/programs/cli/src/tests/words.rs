//! Each thing has one word in the help and in the generated references.

use std::path::Path;

use serde_json::Value;

/// Words that are no longer used, and what to write instead.
const RETIRED: [(&str, &str); 5] = [
    ("head", "server"),
    ("machine", "server, guest or computer"),
    ("plex", "copy"),
    ("mirror", "copy, or mirrored volume"),
    ("vm", "guest"),
];

/// Released names that cannot change. Besides these, the references name JSON fields and their values in backticks.
const EXCEPTIONS: [&str; 2] = [
    // A field of an alert's template.
    "{{machine}}",
    // A prefix of initiator names in examples.
    "example:vm*",
];

fn retired(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for line in text.lines() {
        let without = |rest: String, exception: &&str| rest.replace(exception, "");
        let rest = EXCEPTIONS.iter().fold(line.to_lowercase(), without);
        for word in rest.split(|it: char| !it.is_alphanumeric()) {
            let is_it = |old: &str| matches!(word.strip_prefix(old), Some("" | "s" | "es"));
            let better = RETIRED.iter().filter(|(old, _)| is_it(old));
            found.extend(better.map(|(_, new)| format!("{word} (write {new}): {line}")));
        }
    }
    found
}

fn outside_backticks(text: &str) -> String {
    text.split('`').step_by(2).collect()
}

/// The descriptions in an OpenAPI document.
fn descriptions(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(items) => items.iter().flat_map(descriptions).collect(),
        Value::Object(fields) => {
            let own = ["summary", "description"].map(|name| fields.get(name)?.as_str());
            let below = fields.values().flat_map(descriptions);
            own.into_iter().flatten().chain(below).collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn the_help_and_the_references_use_no_retired_word() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs");
    let read = |name: &str| std::fs::read_to_string(docs.join(name)).unwrap();
    let openapi: Value = serde_json::from_str(&read("openapi.json")).unwrap();
    let mut texts = vec![
        super::all_help(),
        read("commands.md"),
        outside_backticks(&read("events.md")),
    ];
    texts.extend(descriptions(&openapi).into_iter().map(outside_backticks));
    assert!(texts.len() > 500, "{} texts were found", texts.len());
    let found: Vec<String> = texts.iter().flat_map(|text| retired(text)).collect();
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn only_whole_words_are_retired() {
    assert_eq!(
        retired("a header, mirrored, ahead, vm1, {{machine}}").len(),
        0
    );
    assert_eq!(retired("--head, two Plexes, a virtual machine's").len(), 3);
}
