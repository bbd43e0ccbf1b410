//! `/api/v1`: the requests of the control socket as addresses, with the objects of `--json` as answers.

mod data;
mod describe;
mod events;
mod frames;
mod operation;
mod request;
#[cfg(test)]
mod tests;
mod warnings;

use std::time::Duration;

use api::access::{Caller, Rights};
use api::failure::Failure;
use api::line::LINE_MAX_BYTES;
use api::model::TokenRole;
use api::protocol::Request;
use api::protocol::command::{AccessRole, HttpMethod};
use axum::body::{Body, to_bytes};
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{Extension, RawPathParams, RawQuery, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get, on, post, put};
use axum::{Json, Router};
use operation::{OPERATIONS, Operation};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::answer::{Refusal, object};
use super::ask::Daemon;
use super::proxy::PublicUrl;
use crate::web::access::{refusal, token_role};

/// The longest body of a request, in bytes.
const BODY_MAX_BYTES: usize = 256 << 10;
/// The same of who may change something: the backup of a pool with thousands of volumes.
const LARGE_BODY_MAX_BYTES: usize = LINE_MAX_BYTES as usize;
/// How long a client may take to send it.
const BODY_LIMIT: Duration = Duration::from_secs(10);

/// Everything below `/api/v1`.
pub fn routes() -> Router<Daemon> {
    let mut router = Router::new()
        .route("/events", get(events::events))
        .route("/control", post(frames::control))
        .route(data::SNAPSHOT_PATH, get(data::read))
        .route(data::TRANSFER_PATH, put(data::write))
        .route("/visitor", get(visitor))
        .route("/parse", get(parse))
        .route("/openapi.json", get(document));
    for operation in OPERATIONS.iter() {
        let filter = match operation.route.method {
            HttpMethod::GET => MethodFilter::GET,
            HttpMethod::PUT => MethodFilter::PUT,
            HttpMethod::DELETE => MethodFilter::DELETE,
            HttpMethod::POST => MethodFilter::POST,
        };
        let handler = async move |State(daemon): State<Daemon>,
                                  Extension(caller): Extension<Caller>,
                                  path: Result<RawPathParams, RawPathParamsRejection>,
                                  RawQuery(query): RawQuery,
                                  headers: HeaderMap,
                                  body: Body| {
            caller
                .may_change(operation.role)
                .map_err(|failure| refusal(&caller, failure))?;

            let path = path.map_err(|wrong| Failure::usage(wrong.body_text()))?;
            let query = query.unwrap_or_default();
            carry_out(operation, &daemon, &caller, &path, &query, &headers, body).await
        };
        router = router.route(operation.route.path, on(filter, handler));
    }
    router
}

/// The OpenAPI document, with the path that is valid behind the proxy.
async fn document(url: Option<Extension<PublicUrl>>) -> Json<Value> {
    let mut document = describe::document();
    if let Some(Extension(PublicUrl(url))) = url {
        document["servers"][0]["url"] = format!("{}/api/v1", url.prefix).into();
    }
    Json(document)
}

/// What the page has to know of who looks at it.
#[derive(Serialize, JsonSchema)]
struct Visitor {
    /// What they may do; null for nothing without a token.
    role: Option<TokenRole>,
    /// Whose token they have; null without one.
    name: Option<String>,
    /// The tenant of that token; null for the provider.
    tenant: Option<String>,
}

async fn visitor(caller: Option<Extension<Caller>>) -> Response {
    let caller = caller.map(|Extension(caller)| caller);
    object(&Visitor {
        role: caller.as_ref().and_then(token_role),
        tenant: caller.as_ref().and_then(Caller::tenant).map(str::to_owned),
        name: caller.and_then(|caller| match caller.rights {
            Rights::Token { name, .. } => Some(api::names::tenant::split(&name).1.to_owned()),
            _ => None,
        }),
    })
}

/// The query of `/parse`.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Typed {
    kind: api::typed::ValueKind,
    text: String,
}

/// Reads a text as the command line does. It needs no pool, so it works on every server.
async fn parse(RawQuery(query): RawQuery) -> Result<Response, Refusal> {
    let Typed { kind, text } = request::query(&query.unwrap_or_default())?;
    Ok(object(
        &api::typed::parse(kind, &text).map_err(Failure::usage)?,
    ))
}

async fn carry_out(
    operation: &Operation,
    daemon: &Daemon,
    caller: &Caller,
    path: &RawPathParams,
    query: &str,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, Refusal> {
    let body = whole(body, caller).await?;
    let request = request::read(operation, path.iter(), query, &body)?;
    let request = with_headers(request, headers);
    let warnings = warnings::of(&request, daemon, caller).await;
    if let Some(stopped) = warnings::stop(&warnings, headers) {
        return Ok(warnings::attach(&warnings, stopped.into_response()));
    }
    let response = match (operation.route.body)(daemon.ask(request, caller).await?)? {
        Value::Null => StatusCode::NO_CONTENT.into_response(),
        value => object(&value),
    };
    Ok(warnings::attach(&warnings, response))
}

/// Applies the headers `Idempotency-Key` and `Ringfence-Tenant`.
fn with_headers(request: Request, headers: &HeaderMap) -> Request {
    let request = match request {
        Request::AsTenant(outer) => {
            with_key(*outer.request, headers).as_tenant(Some(&outer.tenant))
        }
        request => with_key(request, headers),
    };
    request.as_tenant(
        headers
            .get("ringfence-tenant")
            .map(|name| String::from_utf8_lossy(name.as_bytes()))
            .as_deref(),
    )
}

/// Gives a change the key of the header `Idempotency-Key`, which may be in quotes. The daemon checks it.
fn with_key(request: Request, headers: &HeaderMap) -> Request {
    let Some(value) = headers
        .get("idempotency-key")
        .filter(|_| request.definition().role != AccessRole::Read)
    else {
        return request;
    };
    let text = String::from_utf8_lossy(value.as_bytes());
    let quoted = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    api::commands::Keyed {
        key: quoted.unwrap_or(&text).to_owned(),
        request: Box::new(request),
        only_if_known: false,
    }
    .into()
}

/// The body of a request, if it comes in time and is not too long.
async fn whole(body: Body, caller: &Caller) -> Result<Vec<u8>, Failure> {
    let most = match caller.may_change(AccessRole::Volumes) {
        Ok(()) => LARGE_BODY_MAX_BYTES,
        Err(_) => BODY_MAX_BYTES,
    };
    match tokio::time::timeout(BODY_LIMIT, to_bytes(body, most)).await {
        Ok(Ok(bytes)) => Ok(bytes.into()),
        Ok(Err(error)) => Err(Failure::usage(format!(
            "the body of the request cannot be read, or is longer than {most} bytes: {error}"
        ))),
        Err(_) => Err(Failure::usage("the body of the request took too long")),
    }
}
