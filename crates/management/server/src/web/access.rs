//! Who sends an HTTP request. [`api::access`] decides what they may do.
//!
//! With a token its role counts. Without one a program of this computer may look at everything, and nobody else at anything.
//! A request that may have come through a proxy is not one of this computer. Once there is a tenant, everybody needs
//! a token.

use std::net::SocketAddr;
use std::sync::Arc;

use api::access::{Caller, Rights};
use api::events::Operator;
use api::failure::{Code, Failure};
use api::model::{Token, TokenRole};
use axum::extract::{Request as HttpRequest, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use host::token::Tokens;
use jiff::Timestamp;

use super::answer::Refusal;
use super::proxy::may_be_proxied;
use super::server::Peer;

/// Where a page learns who looks at it.
const VISITOR: &str = "/api/v1/visitor";

/// Finds out who asks, or turns them away. Only who they are is told to those, too, who do not say it: what comes without a token
/// has no [`Caller`] there.
pub async fn check(
    State(tokens): State<Arc<Tokens>>,
    mut request: HttpRequest,
    next: Next,
) -> Response {
    let peer = request.extensions().get::<Peer>().copied();
    let is_nobody = !request.headers().contains_key(header::AUTHORIZATION);
    let address = peer.map(|peer| peer.address);
    match caller(
        &tokens,
        request.headers(),
        address,
        may_be_proxied(&request),
    ) {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(_) if is_nobody && request.uri().path() == VISITOR => next.run(request).await,
        Err(failure) => {
            let code = if failure.code == Code::TryAgain {
                Code::TryAgain
            } else {
                Code::NotPermitted
            };
            Refusal::new(StatusCode::UNAUTHORIZED, failure.with_code(code)).into_response()
        }
    }
}

fn caller(
    tokens: &Tokens,
    headers: &HeaderMap,
    peer: Option<SocketAddr>,
    may_be_proxied: bool,
) -> Result<Caller, Failure> {
    let operator = |token: &str| Operator::Token {
        token: token.to_owned(),
        peer: peer.map_or_else(String::new, |peer| peer.to_string()),
    };
    let Some(authorization) = headers.get(header::AUTHORIZATION) else {
        let is_here = peer.is_some_and(|peer| peer.ip().to_canonical().is_loopback())
            && !may_be_proxied
            && !tokens.has_tenants();
        return match is_here {
            true => Ok(Caller {
                rights: Rights::Anonymous,
                operator: operator("none"),
            }),
            false => Err(Failure::refused("this request requires a token").advise(
                "make one on the server with 'ringfence token add NAME --role read', and send it as 'Authorization: \
                 Bearer TOKEN'",
            )),
        };
    };
    let token = authorization.to_str().ok().and_then(|text| {
        let (scheme, token) = text.split_once(' ')?;
        scheme
            .eq_ignore_ascii_case("bearer")
            .then_some(token.trim())
    });
    // Before and after, because a doubt may begin or end meanwhile.
    let doubt = tokens.doubt();
    match token.and_then(|token| tokens.find(token)) {
        Some(Token {
            name,
            expires: Some(expires),
            ..
        }) if expires <= Timestamp::now() => Err(Failure::refused(format!(
            "token {name} expired at {expires:.0}"
        ))
        .advise("make a new one on the server with 'ringfence token add'")),
        Some(token) => Ok(Caller {
            operator: operator(&token.name),
            rights: Rights::Token {
                name: token.name,
                role: token.role,
            },
        }),
        None if let Some(doubt) = doubt.or(tokens.doubt()) => Err(Failure::refused(doubt)
            .with_code(Code::TryAgain)
            .advise("try again in a moment, or use the pool's address")),
        None => Err(Failure::refused("this token is not known here")
            .advise("'ringfence token list' on the server shows the existing tokens")),
    }
}

/// The role of an HTTP caller. A local program without a token has the role `read`.
pub fn token_role(caller: &Caller) -> Option<TokenRole> {
    match caller.rights {
        Rights::Anonymous => Some(TokenRole::Read),
        Rights::Token { role, .. } => Some(role),
        Rights::Local | Rights::Certificate { .. } => None,
    }
}

/// The response to a caller that lacks a right: 401 without a token, 403 with one.
pub fn refusal(caller: &Caller, failure: Failure) -> Refusal {
    match caller.rights {
        Rights::Anonymous => Refusal::new(StatusCode::UNAUTHORIZED, failure),
        _ => Refusal::new(StatusCode::FORBIDDEN, failure),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_without_a_token_looks_and_only_from_here() {
        let state = tempfile::tempdir().unwrap();
        let tokens = Tokens::load(state.path()).unwrap();
        let added = tokens.add("desk".into(), TokenRole::Operate, None).unwrap();
        let token = added.token.unwrap();
        let role = |peer: &str, headers: &[(&'static str, &str)]| {
            let mut request = HttpRequest::new(axum::body::Body::empty());
            for (name, value) in headers {
                request.headers_mut().insert(*name, value.parse().unwrap());
            }
            let is_proxied = may_be_proxied(&request);
            let caller = caller(&tokens, request.headers(), peer.parse().ok(), is_proxied);
            caller.ok().and_then(|caller| token_role(&caller))
        };
        let (here, elsewhere) = ("127.0.0.1:9", "192.0.2.7:9");
        assert_eq!(role(here, &[]), Some(TokenRole::Read));
        assert_eq!(role("[::ffff:127.0.0.1]:9", &[]), Some(TokenRole::Read));
        assert_eq!(role(elsewhere, &[]), None);
        assert_eq!(role(here, &[("x-forwarded-for", "192.0.2.7")]), None);
        let bearer = format!("bearer {token}");
        for (peer, authorization, expected) in [
            (elsewhere, bearer.as_str(), Some(TokenRole::Operate)),
            (here, bearer.as_str(), Some(TokenRole::Operate)),
            // A wrong one is never as good as none.
            (here, "Bearer nonsense", None),
            (here, &format!("Basic {token}"), None),
            (here, &token, None),
        ] {
            assert_eq!(role(peer, &[("authorization", authorization)]), expected);
        }
        // A client must not throw a token away that a standby cannot judge yet.
        let code = |token: &str| {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, token.parse().unwrap())]);
            caller(&tokens, &headers, None, false)
                .err()
                .map(|failure| failure.code)
        };
        assert_ne!(code("Bearer nonsense"), Some(Code::TryAgain));
        tokens.suspend(true);
        assert_eq!(code(&bearer), Some(Code::TryAgain));
    }
}
