//! What browsers say of themselves: a page of another site must neither read nor change anything here.
//!
//! Browsers name the site that made them ask (`Sec-Fetch-Site`, `Origin`), and the host that they believe to talk to. The
//! latter is what tells a name that an attacker had resolve to this computer: nobody can do that to an address, nor to
//! `localhost`, and over TLS the certificate has to be for the name. The one other name that is accepted is that of
//! `--public-url`. Programs that are no browsers send whatever they like; they are let in by what they know, not by this.

use std::net::IpAddr;

use api::failure::Failure;
use api::web_address::WebAddress;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::answer::Refusal;
use super::proxy::PublicUrl;
use super::server::Peer;

/// Lets a request through, or refuses it.
pub async fn check(request: Request, next: Next) -> Response {
    match is_welcome(&request) {
        Ok(()) => next.run(request).await,
        Err(failure) => Refusal::new(StatusCode::FORBIDDEN, failure).into_response(),
    }
}

fn is_welcome(request: &Request) -> Result<(), Failure> {
    let host = host(request)?;
    let peer = request.extensions().get::<Peer>();
    let is_encrypted = peer.is_some_and(|peer| peer.is_encrypted);
    let public = request.extensions().get::<PublicUrl>().map(|url| &*url.0);
    let is_own_name = is_encrypted || is_address_or_localhost(&host);
    if !is_own_name && public.is_none_or(|url| name_of(&host) != url.host.trim_end_matches('.')) {
        return Err(Failure::refused(format!(
            "this server does not answer to the name {:?} here",
            name_of(&host)
        ))
        .advise(
            "use its address, or localhost; behind a proxy, start the daemon with --public-url URL",
        ));
    }
    match is_link(request) {
        true => Ok(()),
        false => is_same_site(request.headers(), is_own_name.then_some(&host), public),
    }
}

/// Somebody follows a link of another site to the page, in a wiki for instance. The other site sees nothing of it, and the page
/// asks for itself.
fn is_link(request: &Request) -> bool {
    let says = |name: &str, value: &str| request.headers().get(name).is_some_and(|is| is == value);
    request.method() == Method::GET
        && request.uri().path() == "/"
        && says("sec-fetch-mode", "navigate")
        && says("sec-fetch-dest", "document")
}

/// The host that the client believes to talk to: in the target where there is one, as RFC 9112 3.2.2 has it.
fn host(request: &Request) -> Result<Authority, Failure> {
    let no_host = || Failure::usage("the request has no valid header 'Host'");
    if let Some(authority) = request.uri().authority() {
        return Ok(authority.clone());
    }
    let mut named = request.headers().get_all(header::HOST).iter();
    match (named.next(), named.next()) {
        (Some(host), None) => Authority::try_from(host.as_bytes())
            .ok()
            .filter(|authority| !authority.as_str().contains('@'))
            .ok_or_else(no_host),
        _ => Err(no_host()),
    }
}

fn name_of(authority: &Authority) -> String {
    authority.host().trim_end_matches('.').to_ascii_lowercase()
}

fn is_address_or_localhost(authority: &Authority) -> bool {
    let host = name_of(authority);
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.ends_with(".localhost") || bare.parse::<IpAddr>().is_ok()
}

/// The page that asks must be at the daemon's own `host`, or at exactly the origin of the public URL.
fn is_same_site(
    headers: &HeaderMap,
    host: Option<&Authority>,
    public: Option<&WebAddress>,
) -> Result<(), Failure> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let by_browser =
        text("sec-fetch-site").is_none_or(|site| matches!(site, "same-origin" | "none"));
    // Browsers that do not send the above send at least this with whatever changes something.
    let by_origin = text("origin").is_none_or(|origin| {
        let site = origin.split_once("://").map(|(_, site)| site);
        site.zip(host)
            .is_some_and(|(site, host)| site.eq_ignore_ascii_case(host.as_str()))
            || public.is_some_and(|url| origin.eq_ignore_ascii_case(&url.origin()))
    });
    match by_browser && by_origin {
        true => Ok(()),
        false => Err(Failure::refused("requests from another site are not allowed")
            .advise("open ringfence's own web UI, or use a client that is not a browser; behind a proxy, --public-url must be the URL \
                 that the browser shows")),
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    fn is_let_in(headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder().uri("/api/v1/health");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        is_welcome(&request.body(Body::empty()).unwrap()).is_ok()
    }

    #[test]
    fn a_name_that_others_can_point_here_is_not_answered_to() {
        for (host, is_ok) in [
            ("127.0.0.1:3263", true),
            ("[::1]:3263", true),
            ("192.0.2.7", true),
            ("localhost:3263", true),
            ("LocalHost", true),
            ("ringfence.localhost:1", true),
            ("evil.example:3263", false),
            ("localhost.evil.example", false),
            ("127.0.0.1.evil.example", false),
            ("evil.example@127.0.0.1", false),
            ("", false),
        ] {
            assert_eq!(is_let_in(&[("host", host)]), is_ok, "{host}");
        }
        assert!(!is_let_in(&[]));
        assert!(!is_let_in(&[
            ("host", "localhost"),
            ("host", "evil.example")
        ]));
    }

    #[test]
    fn the_public_url_adds_one_name_and_one_origin() {
        let url = WebAddress::parse_public("https://admin.example:8443/storage/").unwrap();
        let url = PublicUrl(url.into());
        for (host, origin, is_ok) in [
            ("admin.example:8443", "https://admin.example:8443", true),
            // Proxies pass the name without its port, or their own target.
            ("Admin.Example", "https://admin.example:8443", true),
            ("127.0.0.1:3263", "https://admin.example:8443", true),
            ("localhost:3263", "http://localhost:3263", true),
            ("admin.example", "https://admin.example", false),
            ("admin.example:8443", "http://admin.example:8443", false),
            ("admin.example:8443", "https://evil.example", false),
            ("evil.example", "https://admin.example:8443", false),
            ("x.admin.example", "http://x.admin.example", false),
        ] {
            let request = Request::builder().extension(url.clone());
            let request = request.header("host", host).header("origin", origin);
            let request = request.body(Body::empty()).unwrap();
            assert_eq!(is_welcome(&request).is_ok(), is_ok, "{host} {origin}");
        }
    }

    #[test]
    fn a_link_leads_to_the_page_and_to_nothing_else() {
        let follow = |method: &str, path: &str, host: &str, into: &str| {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .header("host", host)
                .header("sec-fetch-site", "cross-site")
                .header("sec-fetch-mode", "navigate")
                .header("sec-fetch-dest", into);
            is_welcome(&request.body(Body::empty()).unwrap()).is_ok()
        };
        assert!(follow("GET", "/", "localhost:3263", "document"));
        assert!(!follow("GET", "/", "localhost:3263", "iframe"));
        assert!(!follow("GET", "/", "evil.example", "document"));
        assert!(!follow("POST", "/", "localhost:3263", "document"));
        assert!(!follow(
            "GET",
            "/api/v1/status",
            "localhost:3263",
            "document"
        ));
    }

    #[test]
    fn other_sites_are_refused_for_reading_too() {
        for (name, value, is_ok) in [
            ("sec-fetch-site", "same-origin", true),
            ("sec-fetch-site", "none", true),
            // Another port of this computer is the same site, and somebody else's page.
            ("sec-fetch-site", "same-site", false),
            ("sec-fetch-site", "cross-site", false),
            ("origin", "http://localhost:3263", true),
            ("origin", "http://localhost:8000", false),
            ("origin", "https://evil.example", false),
            ("origin", "null", false),
        ] {
            let headers = [("host", "localhost:3263"), (name, value)];
            assert_eq!(is_let_in(&headers), is_ok, "{name}: {value}");
        }
    }
}
