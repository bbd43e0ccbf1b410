//! A request of the control socket from what HTTP has of it.

use api::failure::Failure;
use api::protocol::Request;
use serde_json::{Map, Value};

use super::describe;
use super::operation::Operation;

/// Puts path, query and body together: each has some of the request's fields, and none has another's.
///
/// # Errors
/// They do not make a request.
pub fn read<'a>(
    operation: &Operation,
    path: impl Iterator<Item = (&'a str, &'a str)>,
    query: &str,
    body: &[u8],
) -> Result<Request, Failure> {
    let known = describe::fields(&operation.op);
    let mut fields = Map::new();
    fields.insert("op".to_owned(), operation.op.clone().into());
    let path = path.map(|(name, value)| (name.to_owned(), value.to_owned()));
    for (name, value) in path.chain(self::query::<Vec<(String, String)>>(query)?) {
        let value = typed(value, known.get(&name));
        put(&mut fields, &known, name, value)?;
    }
    if !body.is_empty() {
        let body: Map<String, Value> = serde_json::from_slice(body)
            .map_err(|error| Failure::usage(format!("the body is not a JSON object: {error}")))?;
        for (name, value) in body {
            put(&mut fields, &known, name, value)?;
        }
    }
    serde_json::from_value(fields.into()).map_err(|error| {
        Failure::usage(format!("the request is not understood: {error}"))
            .advise("/api/v1/openapi.json describes all requests")
    })
}

/// The fields of a query.
///
/// # Errors
/// It is not encoded as a query, or its fields are not those of `T`.
pub fn query<T: serde::de::DeserializeOwned>(query: &str) -> Result<T, Failure> {
    serde_urlencoded::from_str(query)
        .map_err(|error| Failure::usage(format!("the query is not understood: {error}")))
}

fn put(
    fields: &mut Map<String, Value>,
    known: &Map<String, Value>,
    name: String,
    value: Value,
) -> Result<(), Failure> {
    if fields.contains_key(&name) {
        return Err(Failure::usage(format!("the request has {name} twice")));
    }
    // Where there is nothing to choose, a choice would be passed over.
    if !known.contains_key(&name) {
        return Err(
            Failure::usage(format!("this request has no parameter {name}"))
                .advise("/api/v1/openapi.json describes all requests"),
        );
    }
    fields.insert(name, value);
    Ok(())
}

/// Text as what the field is to be; what does not fit is refused with the whole request.
fn typed(text: String, schema: Option<&Value>) -> Value {
    let is = |kind: &str| match schema.map(|schema| &schema["type"]) {
        Some(Value::String(only)) => only == kind,
        Some(Value::Array(kinds)) => kinds.iter().any(|one| one == kind),
        _ => false,
    };
    match text.parse::<u64>() {
        Ok(number) if is("integer") => number.into(),
        _ => match text.as_str() {
            "true" | "" if is("boolean") => true.into(),
            "false" if is("boolean") => false.into(),
            _ => text.into(),
        },
    }
}
