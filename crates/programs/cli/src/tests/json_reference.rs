//! Generates the objects of `docs/json.md` from their types.

use std::collections::BTreeMap;

use api::model::*;
use schemars::generate::SchemaSettings;
use serde_json::Value;

/// The page is generated from here on.
const HEADING: &str = "\n## Objects\n";

/// To bring the page up to date, run this test with `UPDATE_DOCS=1`.
#[test]
fn the_json_reference_is_current() {
    tools::generated::assert_current("docs/json.md", |page| {
        let (commands, _) = page.split_once(HEADING).unwrap();
        let sections = String::from_iter(schemas().iter().map(|(name, it)| section(name, it)));
        format!("{commands}{HEADING}{sections}")
    });
}

/// What the commands print, with all the objects inside.
fn schemas() -> BTreeMap<String, Value> {
    let mut generator = SchemaSettings::draft2020_12()
        .for_serialize()
        .into_generator();
    macro_rules! add {
        ($($object:ty),*) => { $(generator.subschema_for::<$object>();)* };
    }
    add! {
        api::alert::Alert, Alias, AvailableDisk, api::credentials::ChapUser, ClientSetup, Cluster, Connection, Device, Domain,
        Largest, PoolVerification, api::failure::Failure, Fence, GrantInForce,
        Grants, Https, Invitation, JobEnd, Keys, KeysRecovery, Load, Maintenance, NotVerified, Pool, PoolAddress, check::PoolCheck,
        PoolRecovery, Progress, Promotion, RaceVerdict, Rejoined, ReplicaGroup, Restore, Schedule, Server, ServerRecovery, Session,
        SiteInvitation, Sites, Snapshot, SnapshotChanges, Status, Tenant, Token, Verified, Volume, VolumeMap
    }
    generator.take_definitions(true).into_iter().collect()
}

fn section(name: &str, schema: &Value) -> String {
    let mut text = format!("\n### {name}\n\n{}\n", meaning(schema));
    if let Some(fields) = schema["properties"].as_object() {
        text += "\n| field | type | meaning |\n| --- | --- | --- |\n";
        // A comment may refer to the field before it. Only this list has the order of the source.
        let position = |name: &str| items(&schema["required"]).iter().position(|it| it == name);
        let mut fields = Vec::from_iter(fields);
        fields.sort_by_key(|&(name, _)| (position(name).unwrap_or(usize::MAX), name));
        for (name, field) in fields {
            let optional = position(name).map_or(", optional", |_| "");
            text += &format!(
                "| `{name}` | {}{optional} | {} |\n",
                kind(field),
                meaning(field)
            );
        }
    } else if schema["oneOf"].is_null() {
        text += &format!("\nType: {}.\n", kind(schema));
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        text += "\n| value | meaning |\n| --- | --- |\n";
        for choice in choices {
            text += &format!("| {} | {} |\n", kind(choice), meaning(choice));
        }
    }
    text
}

fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        Value::Null => &[],
        one => std::slice::from_ref(one),
    }
}

/// A comment as one line, without the links of rustdoc.
fn meaning(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_default();
    let mut text = Vec::from_iter(text.split_whitespace()).join(" ");
    while let Some((before, after)) = text.split_once("`](") {
        text = format!("{before}`{}", after.split_once(')').unwrap().1);
    }
    let plain = [("[`", "`"), ("`]", "`"), ("|", "\\|"), ("`None`", "null")];
    plain
        .iter()
        .fold(text, |text, (from, to)| text.replace(from, to))
}

fn kind(schema: &Value) -> String {
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|it| it.rsplit_once('/')) {
        return format!("[{name}](#{})", name.to_lowercase());
    }
    let words = items(&schema["const"]).iter().chain(items(&schema["enum"]));
    let mut choices = Vec::from_iter(words.map(|it| format!("`{it}`")));
    choices.extend(items(&schema["anyOf"]).iter().map(kind));
    if choices.is_empty() {
        choices.extend(items(&schema["type"]).iter().map(|it| {
            match (it.as_str().unwrap(), schema["properties"].as_object()) {
                ("array", _) => format!("array of {}", kind(&schema["items"])),
                ("object", Some(fields)) => {
                    let fields = BTreeMap::from_iter(fields)
                        .into_iter()
                        .map(|(name, it)| format!("`{name}`: {}", kind(it)));
                    format!("{{{}}}", Vec::from_iter(fields).join(", "))
                }
                ("string", _) if schema["format"] == "date-time" => "time".to_owned(),
                (other, _) => other.to_owned(),
            }
        }));
    }
    choices.join(" or ")
}
