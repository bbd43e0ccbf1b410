//! The table against the types, and the document against the rules of OpenAPI.

use std::collections::BTreeSet;

use api::commands;
use api::protocol::Request;
use api::protocol::command::{AccessRole, HttpMethod, Route};
use serde_json::{Value, json};

use super::describe::{document, fields};
use super::operation::OPERATIONS;
use super::request::read;

fn parameters(path: &str) -> impl Iterator<Item = &str> {
    path.split('/')
        .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
}

#[test]
fn each_route_names_fields_of_its_command_and_no_get_changes_anything() {
    let mut addresses = BTreeSet::new();
    for operation in OPERATIONS.iter() {
        let Route { method, path, .. } = operation.route;
        assert!(
            addresses.insert(format!("{method:?} {path}")),
            "{operation:?}"
        );
        assert!(
            method != HttpMethod::GET
                || operation.role == AccessRole::Read
                || ["token-list", "chap-list", "support"].contains(&&*operation.op),
            "{operation:?}"
        );
        let fields = fields(&operation.op);
        assert!(
            parameters(path).all(|name| fields.contains_key(name)),
            "{operation:?}"
        );
    }
}

#[test]
fn the_committed_document_is_current() {
    tools::generated::assert_current("docs/openapi.json", |_| format!("{:#}\n", document()));
}

/// The rules that tools rely on: <https://spec.openapis.org/oas/v3.1.0>.
#[test]
fn the_document_is_openapi() {
    let document = document();
    oas3::from_json(document.to_string()).unwrap();
    let mut names = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let at = format!("{method} {path}");
            let text = |name: &str| operation[name].as_str().unwrap_or_default().to_owned();
            assert!(names.insert(text("operationId")), "{at}");
            assert!(!text("summary").is_empty(), "{at}");
            let listed = operation["parameters"].as_array().unwrap().iter();
            let in_path: Vec<&str> = listed
                .filter(|parameter| parameter["in"] == "path")
                .map(|parameter| parameter["name"].as_str().unwrap())
                .collect();
            let mut in_template: Vec<&str> = parameters(path).collect();
            in_template.sort_by_key(|name| in_path.iter().position(|other| other == name));
            assert_eq!(in_path, in_template, "{at}");
            for schema in operation["responses"]["200"]["content"]
                .as_object()
                .into_iter()
                .flatten()
            {
                assert!(schema.1["schema"].is_object(), "{at}");
            }
        }
    }
    references(&document, &document);
    let text = document.to_string();
    assert!(
        !text.contains("[`") && !text.contains("Answer: "),
        "links of the code"
    );
}

/// Each reference leads somewhere.
fn references(value: &Value, document: &Value) {
    match value {
        Value::Object(object) => {
            if let Some(to) = object.get("$ref") {
                let pointer = to.as_str().unwrap().strip_prefix('#').unwrap();
                assert!(document.pointer(pointer).is_some(), "{pointer}");
            }
            object
                .values()
                .for_each(|value| references(value, document));
        }
        Value::Array(list) => list.iter().for_each(|value| references(value, document)),
        _ => {}
    }
}

fn request(op: &str, path: &[(&str, &str)], query: &str, body: &Value) -> Option<Request> {
    let operation = OPERATIONS
        .iter()
        .find(|operation| operation.op == op)
        .unwrap();
    let body = match body {
        Value::Null => String::new(),
        body => body.to_string(),
    };
    read(operation, path.iter().copied(), query, body.as_bytes()).ok()
}

#[test]
fn path_query_and_body_make_a_request() {
    // A volume may be called like a number or a truth.
    for name in ["7", "true", "a b/c"] {
        assert_eq!(
            request(
                "volume-map",
                &[("name", name)],
                "offset_bytes=4096",
                &Value::Null
            ),
            Some(Request::VolumeMap(commands::VolumeMap {
                name: name.to_owned(),
                offset_bytes: Some(4096)
            }))
        );
    }
    assert_eq!(
        request("session-drop", &[("id", "7")], "", &Value::Null),
        Some(Request::SessionDrop(commands::SessionDrop { id: 7 }))
    );
    assert_eq!(
        request("volume-list", &[], "", &Value::Null),
        Some(Request::VolumeList(commands::VolumeList::default()))
    );
    assert_eq!(request("volume-list", &[], "name=v", &Value::Null), None);
    let delete =
        |query: &str, body: &Value| request("volume-delete", &[("name", "v")], query, body);
    let forced = Some(Request::VolumeDelete(commands::VolumeDelete {
        name: "v".into(),
        force: true,
        snapshots: false,
        newest_snapshot: None,
    }));
    assert_eq!(delete("force=true", &Value::Null), forced);
    assert_eq!(delete("", &json!({"force": true})), forced);
    for (query, body) in [
        ("force=perhaps", Value::Null),
        ("name=other", Value::Null),
        ("op=status", Value::Null),
        ("", json!({"name": "other"})),
        ("", json!({"op": "status"})),
        ("", json!({"colour": 1})),
        ("", json!([])),
        ("force=%ff", Value::Null),
    ] {
        assert_eq!(delete(query, &body), None, "{query} {body}");
    }
}
