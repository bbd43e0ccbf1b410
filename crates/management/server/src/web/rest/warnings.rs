//! The warnings of a change. They are headers, because many responses have a list as their body, or none.

use api::access::Caller;
use api::failure::{Code, Failure};
use api::model::Warnings;
use api::protocol::{Answer, Request};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;

use crate::web::answer::Refusal;
use crate::web::ask::Daemon;

/// A header of the response, once for each warning.
const WARNING: &str = "ringfence-warning";
/// A header of the request, with any value: a change that has warnings is refused.
const STOP: &str = "ringfence-stop-on-warning";

/// What `request` would do to guests. If the daemon cannot tell, the change itself says why.
pub(super) async fn of(request: &Request, daemon: &Daemon, caller: &Caller) -> Vec<String> {
    let Some(question) = request.ask_for_warnings() else {
        return Vec::new();
    };
    match daemon.ask(question, caller).await {
        Ok(Answer::Warnings(Warnings(all))) => all,
        _ => Vec::new(),
    }
}

/// The refusal of a change, if the client wants to see its warnings first.
pub(super) fn stop(warnings: &[String], headers: &HeaderMap) -> Option<Refusal> {
    (!warnings.is_empty() && headers.contains_key(STOP)).then(|| {
        let failure = Failure::refused(warnings.join("; ")).with_code(Code::InUse);
        let advice = "nothing was changed; to make the change anyway, leave out the header Ringfence-Stop-On-Warning";
        failure.advise(advice).into()
    })
}

pub(super) fn attach(warnings: &[String], mut response: Response) -> Response {
    let is_plain = |it: char| it == ' ' || it.is_ascii_graphic();
    let texts = warnings
        .iter()
        .map(|it| it.replace(|it| !is_plain(it), "?"));
    for value in texts.filter_map(|it| HeaderValue::try_from(it).ok()) {
        response.headers_mut().append(WARNING, value);
    }
    response
}
