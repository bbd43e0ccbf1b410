//! The OpenAPI document, made from the types of the control socket and their comments.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use api::model::ErrorObject;
use api::protocol::command::HttpMethod;
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::Visitor;
use super::events::CHOICES;
use super::operation::{OPERATIONS, Operation};

/// Where a document of OpenAPI has its schemas.
const SCHEMAS: &str = "/components/schemas";

/// All that is known of the types.
struct Types {
    /// By `op`: the schema of a request.
    requests: Map<String, Value>,
    /// By `op`: the schema of its reply.
    replies: Map<String, Value>,
    /// What these refer to, by name.
    schemas: Map<String, Value>,
}

static TYPES: LazyLock<Types> = LazyLock::new(|| {
    let generator = |settings: SchemaSettings| {
        let settings = settings.with(|settings| {
            settings.definitions_path = SCHEMAS.into();
            settings.meta_schema = None;
        });
        settings.into_generator()
    };
    let mut read = generator(SchemaSettings::draft2020_12());
    let mut written = generator(SchemaSettings::draft2020_12().for_serialize());
    let (mut requests, mut replies) = (Map::new(), Map::new());
    for Operation { op, route, .. } in OPERATIONS.iter() {
        requests.insert(op.clone(), (route.request_schema)(&mut read).to_value());
        replies.insert(op.clone(), (route.reply_schema)(&mut written).to_value());
    }
    let mut error = ErrorObject::json_schema(&mut written).to_value();
    let mut visitor = Visitor::json_schema(&mut written).to_value();
    // Generated clients name their classes after these.
    (error["title"], visitor["title"]) = ("ErrorObject".into(), "Visitor".into());
    // These two are referred to by name.
    written.subschema_for::<api::typed::Parsed>();
    read.subschema_for::<api::typed::ValueKind>();
    let mut schemas = read.take_definitions(true);
    schemas.extend(written.take_definitions(true));
    schemas.insert("Error".to_owned(), error);
    schemas.insert("Visitor".to_owned(), visitor);
    schemas
        .values_mut()
        .chain(requests.values_mut())
        .for_each(reword);
    Types {
        requests,
        replies,
        schemas,
    }
});

/// Comments are written for readers of the code: links in them become names.
fn reword(value: &mut Value) {
    match value {
        Value::Object(object) => {
            for (name, value) in object {
                match value {
                    Value::String(text) if name == "description" => *text = plain(text),
                    value => reword(value),
                }
            }
        }
        Value::Array(list) => list.iter_mut().for_each(reword),
        _ => {}
    }
}

fn plain(comment: &str) -> String {
    let comment = comment.replace('\n', " ");
    let mut text = String::new();
    let mut rest = comment.as_str();
    while let Some((before, link)) = rest.split_once("[`") {
        text.push_str(before);
        let (link, after) = link.split_once("`]").unwrap_or((link, ""));
        text.push_str(link.rsplit("::").next().unwrap_or(link));
        rest = after;
    }
    text + rest
}

/// The schemas of a request's fields, without references.
pub fn fields(op: &str) -> Map<String, Value> {
    let properties = &TYPES.requests.get(op).unwrap_or(&Value::Null)["properties"];
    let fields = properties.as_object().into_iter().flatten();
    fields
        .map(|(name, schema)| (name.clone(), schema.clone()))
        .collect()
}

/// The whole document.
pub fn document() -> Value {
    let mut paths: Map<String, Value> = Map::new();
    for operation in OPERATIONS.iter() {
        let path = paths
            .entry(operation.route.path)
            .or_insert_with(|| json!({}));
        path[format!("{:?}", operation.route.method).to_lowercase()] = describe(operation);
    }
    paths.extend(super::data::paths());
    paths.insert("/events".to_owned(), json!({ "get": events() }));
    paths.insert("/visitor".to_owned(), json!({ "get": visitor() }));
    paths.insert("/parse".to_owned(), json!({ "get": parse() }));
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "ringfence",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The commands of ringfence over HTTP. Without a token, only programs on the server may read. With the header `Ringfence-Tenant: NAME`, the provider acts as that tenant. With the header `Ringfence-Pool: UUID`, a daemon without that pool refuses the request with the code `pool-absent`.",
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/api/v1" }],
        "security": [{ "token": [] }, {}],
        "paths": paths,
        "components": {
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer", "description": "Made by 'ringfence token add'." },
            },
            "responses": {
                "Failure": {
                    "description": "The request failed.",
                    "content": { "application/json": { "schema": reference("Error") } },
                },
            },
        },
    });
    let used = used(&document);
    let schemas = TYPES
        .schemas
        .iter()
        .filter(|(name, _)| used.contains(*name));
    document["components"]["schemas"] = schemas
        .map(|(name, schema)| (name.clone(), schema.clone()))
        .collect::<Map<_, _>>()
        .into();
    document
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#{SCHEMAS}/{name}") })
}

/// Names of the schemas that a document refers to, at whatever distance.
fn used(document: &Value) -> BTreeSet<String> {
    let mut used = BTreeSet::new();
    let mut look_at = vec![document];
    while let Some(value) = look_at.pop() {
        match value {
            Value::Object(object) => {
                let to = object.get("$ref").and_then(Value::as_str);
                let name = to.and_then(|to| {
                    to.strip_prefix('#')?
                        .strip_prefix(SCHEMAS)?
                        .strip_prefix('/')
                });
                if let Some(name) = name
                    && used.insert(name.to_owned())
                {
                    look_at.extend(TYPES.schemas.get(name));
                }
                look_at.extend(object.values());
            }
            Value::Array(list) => look_at.extend(list),
            _ => {}
        }
    }
    used
}

fn describe(operation: &Operation) -> Value {
    let request = TYPES.requests.get(&operation.op).unwrap_or(&Value::Null);
    let summary = request["description"].as_str().unwrap_or_default();
    let is_required = |name: &str| {
        let required = request["required"].as_array().into_iter().flatten();
        required.into_iter().any(|required| required == name)
    };
    let mut parameters = Vec::new();
    let mut body = Map::new();
    for (name, schema) in fields(&operation.op) {
        let in_path = operation.route.path.contains(&format!("{{{name}}}"));
        if !in_path && operation.route.method != HttpMethod::GET {
            body.insert(name, schema);
            continue;
        }
        parameters.push(json!({
            "name": name,
            "in": if in_path { "path" } else { "query" },
            "required": in_path || is_required(&name),
            "description": schema["description"],
            "schema": schema,
        }));
    }
    if operation.takes_key {
        parameters.push(json!({
            "name": "Idempotency-Key",
            "in": "header",
            "required": false,
            "description": "Makes the request safe to send again: a retry with the same key gets the first answer.",
            "schema": { "type": "string", "minLength": 1, "maxLength": 255 },
        }));
    }
    let done = match &TYPES.replies[&operation.op] {
        reply if reply["type"] == "null" => json!({ "204": { "description": "Done." } }),
        reply => json!({
            "200": {
                "description": "The object that the command line prints with --json.",
                "content": { "application/json": { "schema": reply } },
            },
        }),
    };
    let mut described = json!({
        "operationId": operation.op,
        "summary": summary,
        "tags": [operation.route.path.split('/').nth(1)],
        "parameters": parameters,
        "responses": done,
    });
    described["responses"]["default"] = json!({ "$ref": "#/components/responses/Failure" });
    if !body.is_empty() {
        let required: Vec<&String> = body.keys().filter(|name| is_required(name)).collect();
        described["requestBody"] = json!({
            "required": !required.is_empty(),
            "content": { "application/json": { "schema": {
                "type": "object",
                "required": required,
                "properties": body,
                "additionalProperties": false,
            } } },
        });
    }
    described
}

fn visitor() -> Value {
    json!({
        "operationId": "visitor",
        "summary": "Shows the name and role of the caller's token.",
        "tags": ["visitor"],
        "parameters": [],
        "responses": {
            "200": {
                "description": "The name and role.",
                "content": { "application/json": { "schema": reference("Visitor") } },
            },
            "default": { "$ref": "#/components/responses/Failure" },
        },
    })
}

fn parse() -> Value {
    json!({
        "operationId": "parse",
        "summary": "Reads a size, a rate, a duration or initiator names as the command line does.",
        "tags": ["parse"],
        "parameters": [
            { "name": "kind", "in": "query", "required": true, "description": "What the text stands for.", "schema": reference("ValueKind") },
            { "name": "text", "in": "query", "required": true, "description": "The text as it was typed.", "schema": { "type": "string" } },
        ],
        "responses": {
            "200": {
                "description": "Its value.",
                "content": { "application/json": { "schema": reference("Parsed") } },
            },
            "default": { "$ref": "#/components/responses/Failure" },
        },
    })
}

fn events() -> Value {
    let parameters = CHOICES.iter().map(|(name, description)| {
        json!({ "name": name, "in": "query", "description": description, "schema": { "type": "string" } })
    });
    json!({
        "operationId": "events",
        "summary": "The event log, oldest first.",
        "tags": ["events"],
        "parameters": parameters.collect::<Vec<_>>(),
        "responses": {
            "200": {
                "description": "One event a line. docs/events.md has all kinds with their fields.",
                "content": { "application/x-ndjson": { "schema": {
                    "type": "object",
                    "required": ["sequence", "time", "event"],
                    "properties": {
                        "sequence": { "type": "integer" },
                        "time": { "type": "string", "format": "date-time" },
                        "event": { "type": "string", "description": "Its kind." },
                        "copied_from": {
                            "type": "object",
                            "description": "Only in an event that another server has recorded: its name, and the sequence number there.",
                            "required": ["head", "sequence"],
                            "properties": { "head": { "type": "string" }, "sequence": { "type": "integer" } },
                        },
                    },
                } } },
            },
            "default": { "$ref": "#/components/responses/Failure" },
        },
    })
}
