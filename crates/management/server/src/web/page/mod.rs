//! The web UI: plain HTML, CSS and ES modules, as they stand in `files`.
//!
//! It has no more rights than whoever opens it, and asks the API alone. What the daemon tells is put there as text
//! (`files/dom.js`), and the policy below lets the browser run and load nothing else than these files.
//!
//! It needs no build step and no library. Its types are JSDoc comments, which TypeScript checks against the OpenAPI document
//! (`testing/web`).
//!
//! - `store.js` holds the state, and asks `/overview` for changes every second.
//! - A view is a function from that state to elements, and `dom.js` applies the difference. A view asks for other answers with
//!   `use`, which repeats the request after each event.
//! - Every change is an `Action` in `actions`: its explanation, fields, command line and request. `dialog.js` presents it.

use axum::Router;
use axum::http::{HeaderName, header};
use axum::response::IntoResponse;
use axum::routing::get;

/// What the page may load, run and be part of.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

macro_rules! files {
    ($($kind:ident: $($name:literal)*;)*) => {
        &[
            ("/", HTML, include_str!("files/index.html")),
            $($((concat!("/page/", $name), $kind, include_str!(concat!("files/", $name))),)*)*
        ]
    };
}

/// Where each file is, and what it is.
const FILES: &[(&str, &str, &str)] = files! {
    CSS: "style.css";
    SVG: "icon.svg";
    SCRIPT: "api.js" "chart.js" "dialog.js" "dom.js" "form.js" "format.js" "main.js" "problems.js" "route.js" "shell.js"
        "store.js" "table.js" "widgets.js";
    SCRIPT: "actions/access.js" "actions/accounts.js" "actions/clients.js" "actions/clusters.js" "actions/devices.js" "actions/domains.js" "actions/pool.js"
        "actions/replicas.js" "actions/servers.js" "actions/sites.js" "actions/snapshots.js" "actions/upload.js" "actions/volumes.js";
    SCRIPT: "views/activity.js" "views/administration.js" "views/connect.js" "views/devices.js" "views/domains.js" "views/events.js"
        "views/fencing.js" "views/jobs.js" "views/overview.js" "views/picture.js" "views/replicas.js" "views/servers.js"
        "views/sessions.js" "views/snapshots.js" "views/space.js" "views/unserved.js" "views/volume.js"
        "views/volumes.js";
};

/// The page and its files.
pub fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let routes = FILES.iter().map(|(path, kind, text)| {
        let file = async || (headers(kind), *text).into_response();
        (*path, get(file))
    });
    routes.fold(Router::new(), |router, (path, file)| {
        router.route(path, file)
    })
}

fn headers(kind: &'static str) -> [(HeaderName, &'static str); 6] {
    [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            "same-origin",
        ),
        // A daemon that was upgraded shows its own page.
        (header::CACHE_CONTROL, "no-cache"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What comes from outside could only become markup through one of these.
    #[test]
    fn text_is_never_markup_and_nothing_comes_from_elsewhere() {
        for (path, _, text) in FILES {
            for never in [
                "innerHTML",
                "outerHTML",
                "insertAdjacentHTML",
                "document.write",
                "eval(",
                "new Function",
                "setHTML",
                "DOMParser",
                "https://",
                "style=\"",
                "onclick=\"",
                // Behind a proxy, the page may be at any path.
                "=\"/",
                "fetch(`/",
                "url(/",
            ] {
                assert!(!text.contains(never), "{path}: {never}");
            }
        }
    }

    #[test]
    fn every_file_that_one_names_is_there() {
        for (path, _, text) in FILES {
            let folder = &path[..=path.rfind('/').unwrap()];
            for name in text
                .split('"')
                .filter(|part| part.ends_with(".js") || part.starts_with("page/"))
            {
                let full = match name.split_once('/') {
                    Some((".", rest)) => format!("{folder}{rest}"),
                    Some(("..", rest)) => format!("/page/{rest}"),
                    _ => format!("/{name}"),
                };
                assert!(
                    FILES.iter().any(|(path, ..)| *path == full),
                    "{path}: {name}"
                );
            }
        }
    }

    /// The type checker makes sure that each call has the arguments of its route.
    #[test]
    fn every_change_of_the_openapi_document_has_an_action() {
        let document: serde_json::Value =
            serde_json::from_str(include_str!("../../../../../../docs/openapi.json")).unwrap();
        let paths = document["paths"].as_object().unwrap().iter();
        let routes = paths.flat_map(|(path, methods)| {
            methods
                .as_object()
                .unwrap()
                .keys()
                .map(move |method| format!("{} {path}", method.to_uppercase()))
        });
        let is_called = |route: &String| {
            FILES
                .iter()
                .any(|(_, _, text)| text.contains(&format!("call(\"{route}\"")))
        };
        let missing: Vec<String> = routes
            .filter(|route| !route.starts_with("GET") && !is_called(route))
            .collect();
        assert_eq!(
            missing,
            [
                // This changes nothing.
                "POST /job-ends",
                // Only the command line makes backups.
                "POST /pool/backups",
                // The page starts one job for the pool instead.
                "POST /pool/verify",
                // This changes nothing.
                "POST /volumes/{volume}/snapshots/{name}/read",
                // An increment is a qcow2 file, which only the command line reads.
                "POST /volumes/{volume}/transfers",
                // The page does not resume a transfer.
                "POST /volumes/{volume}/transfers/{id}/flush",
                "POST /volumes/{volume}/transfers/{id}/resume",
                // The page sends plain bytes to `.../data` instead.
                "POST /volumes/{volume}/transfers/{id}/write",
            ]
        );
    }
}
