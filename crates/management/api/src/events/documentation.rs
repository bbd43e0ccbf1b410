//! Writes the table of `docs/events.md` from the definitions of the events: their comments are the documentation.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;
use syn::punctuated::Punctuated;
use syn::{Attribute, Expr, ExprLit, Item, Lit, Meta, Token};

const CRATES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The files with the enums that an entry of the log is one of.
const DEFINITIONS: [&str; 14] = [
    "management/api/src/events/replica.rs",
    "management/api/src/events/checksums.rs",
    "management/api/src/events/repair.rs",
    "management/api/src/events/space.rs",
    "management/api/src/events/schedule.rs",
    "management/api/src/events/event.rs",
    "management/api/src/events/session.rs",
    "management/api/src/events/device.rs",
    "management/api/src/events/encryption.rs",
    "management/api/src/events/domain.rs",
    "management/api/src/events/service.rs",
    "management/api/src/events/server.rs",
    "core/pool_model/src/events.rs",
    "core/fencing/src/coordinator/event.rs",
];

/// An event as its definition has it: its comment, and fields with theirs.
struct Definition {
    comment: String,
    fields: Vec<(String, String)>,
}

fn text(value: &Expr) -> Option<String> {
    match value {
        Expr::Lit(ExprLit {
            lit: Lit::Str(text),
            ..
        }) => Some(text.value()),
        _ => None,
    }
}

/// The doc comment among `attributes`, on one line.
fn comment(attributes: &[Attribute]) -> String {
    let lines = attributes.iter().filter(|it| it.path().is_ident("doc"));
    let lines = lines.filter_map(|it| text(&it.meta.require_name_value().ok()?.value));
    lines.collect::<String>().trim().to_owned()
}

/// The value of `#[serde(OPTION)]`. It is empty if the option has none.
fn serde_option(attributes: &[Attribute], option: &str) -> Option<String> {
    let lists = attributes.iter().filter(|it| it.path().is_ident("serde"));
    let parser = Punctuated::<Meta, Token![,]>::parse_terminated;
    let mut options = lists.flat_map(|it| it.parse_args_with(parser).unwrap());
    match options.find(|it| it.path().is_ident(option))? {
        Meta::NameValue(pair) => text(&pair.value),
        _ => Some(String::new()),
    }
}

/// `DeviceAdded` as `device-added`.
fn kebab(name: &str) -> String {
    let mut text = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !text.is_empty() {
            text.push('-');
        }
        text.extend(letter.to_lowercase());
    }
    text
}

/// The events that `file` defines, by name.
fn definitions(file: &str) -> BTreeMap<String, Definition> {
    let source = std::fs::read_to_string(Path::new(CRATES).join(file)).unwrap();
    let items = syn::parse_file(&source).unwrap().items;
    let variants = items.iter().filter_map(|item| match item {
        Item::Enum(events) if serde_option(&events.attrs, "tag")? == "event" => {
            Some(&events.variants)
        }
        _ => None,
    });
    // An untagged variant holds the events of another enum.
    let own = variants
        .flatten()
        .filter(|it| serde_option(&it.attrs, "untagged").is_none());
    own.map(|event| {
        let fields = event
            .fields
            .iter()
            .filter(|it| serde_option(&it.attrs, "skip").is_none());
        let fields = fields.map(|field| {
            let name = serde_option(&field.attrs, "rename")
                .unwrap_or_else(|| field.ident.as_ref().unwrap().to_string());
            (name, comment(&field.attrs))
        });
        let definition = Definition {
            comment: comment(&event.attrs),
            fields: fields.collect(),
        };
        let name = serde_option(&event.attrs, "rename");
        (
            name.unwrap_or_else(|| kebab(&event.ident.to_string())),
            definition,
        )
    })
    .collect()
}

/// The fields that events of each kind have in [`super::EXAMPLES`].
fn fields_in_use() -> BTreeMap<String, BTreeSet<String>> {
    let mut kinds: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for line in super::EXAMPLES.lines() {
        let Ok(Value::Object(entry)) = serde_json::from_str(line) else {
            panic!("{line}");
        };
        let kind = entry["event"].as_str().unwrap().to_owned();
        let of_all = ["sequence", "time", "event"];
        let fields = entry.into_iter().map(|(name, _)| name);
        let fields = fields.filter(|name| !of_all.contains(&name.as_str()));
        kinds.entry(kind).or_default().extend(fields);
    }
    kinds
}

/// A field in a row: "Which copy, from 0." is in brackets behind it, and what its name says already is not.
fn cell((field, comment): &(String, String)) -> String {
    let comment = comment.trim_end_matches('.');
    if ["Why", "Who asked", "Who did it", &format!("The {field}")].contains(&comment) {
        return format!("`{field}`");
    }
    let mut letters = comment.chars();
    let first = letters.next().unwrap();
    let rest = letters.as_str();
    match rest.starts_with(char::is_uppercase) {
        true => format!("`{field}` ({comment})"),
        false => format!("`{field}` ({}{rest})", first.to_lowercase()),
    }
}

fn table() -> String {
    let events: BTreeMap<_, _> = DEFINITIONS.into_iter().flat_map(definitions).collect();
    let in_use = fields_in_use();
    assert!(
        events.keys().eq(in_use.keys()),
        "kinds.jsonl has each kind: {:?}",
        events
            .keys()
            .filter(|kind| !in_use.contains_key(*kind))
            .collect::<Vec<_>>()
    );
    let mut table = "| event | what happened | fields |\n| --- | --- | --- |\n".to_owned();
    for (
        name,
        Definition {
            comment,
            mut fields,
        },
    ) in events
    {
        if in_use[&name].contains("by") && fields.iter().all(|(field, _)| field != "by") {
            fields.push(("by".to_owned(), "Who asked.".to_owned()));
        }
        let defined: BTreeSet<String> = fields.iter().map(|(field, _)| field.clone()).collect();
        assert_eq!(
            defined, in_use[&name],
            "kinds.jsonl has each field of {name}"
        );
        let fields = fields.iter().map(cell).collect::<Vec<_>>().join(", ");
        table.push_str(&format!("| `{name}` | {comment} | {fields} |\n"));
    }
    table
}

/// `docs/events.md` tells of each event and field. To bring it up to date run this test with `UPDATE_DOCS=1`.
#[test]
fn documentation_is_current() {
    let (start, end) = ("<!-- table -->\n", "<!-- end of table -->\n");
    tools::generated::assert_current("docs/events.md", |document| {
        let (head, rest) = document.split_once(start).unwrap();
        let (_, tail) = rest.split_once(end).unwrap();
        format!("{head}{start}{}{end}{tail}", table())
    });
}
