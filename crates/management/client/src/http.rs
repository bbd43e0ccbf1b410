//! The client's end: what `ringfence --host` asks.

use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::defaults::DEFAULT_HTTP_PORT;
use api::failure::{Failure, FailureKind};
use api::model::ErrorObject;
use api::protocol::{
    Answer, Encoding, Envelope, Frame, OCTET_STREAM, POOL_HEADER, Request, WantedPool, greeting,
    receive,
};
use api::web_address::WebAddress;
use tls::authorities::authorities;
use ureq::http::StatusCode;
use ureq::tls::{PemItem, RootCerts, TlsConfig, TlsProvider, parse_pem};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector, RustlsConnector};

use crate::tcp::Dialer;
use crate::watched::{IsFrozen, LIMITS, Limits};

/// A daemon elsewhere.
#[derive(Clone)]
pub struct HttpClient {
    agent: ureq::Agent,
    address: WebAddress,
    token: Option<String>,
    pool: Option<WantedPool>,
}

impl HttpClient {
    /// The daemon at `host`, which [`WebAddress::parse`] reads. Over TLS, it has to show a certificate of an authority in the
    /// file `authority`, else of one that this computer trusts. Only this computer is asked without TLS.
    ///
    /// # Errors
    /// The address or the file cannot be used.
    pub fn new(
        host: &str,
        authority: Option<&Path>,
        token: Option<String>,
    ) -> Result<Self, Failure> {
        Self::with_limits(host, authority, token, LIMITS)
    }

    fn with_limits(
        host: &str,
        authority: Option<&Path>,
        token: Option<String>,
        limits: Limits,
    ) -> Result<Self, Failure> {
        let address = WebAddress::parse(host).map_err(Failure::usage)?;
        if !address.is_encrypted && !address.is_local() {
            return Err(Failure::usage(format!(
                "{address} is another computer, and http:// would send the token unencrypted"
            ))
            .advise("use https://, or localhost through ssh -L 3263:localhost:3263"));
        }
        let mut tls = TlsConfig::builder()
            .provider(TlsProvider::Rustls)
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
        if address.is_encrypted {
            tls = tls.root_certs(match authority {
                Some(path) => certificates(path)?,
                None => authorities().map_err(Failure::failed)?,
            });
        }
        let config = ureq::Agent::config_builder()
            .tls_config(tls.build())
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .timeout_connect(Some(limits.answer))
            // The daemon closes a connection that was idle for 15 s.
            .max_idle_age(Duration::from_secs(10))
            // ureq applies each limit to the next phase too. This one covers the head of the answer; `timeout_recv_response`
            // would also cut off its body, which may take for ever.
            .timeout_send_body(Some(limits.answer))
            .user_agent(concat!("ringfence/", env!("CARGO_PKG_VERSION")))
            .build();
        let (checker, page) = (config.new_agent(), address.to_string());
        let is_frozen = IsFrozen(Arc::new(move || {
            let request = checker.head(page.as_str()).header("connection", "close");
            let request = request.config().timeout_global(Some(limits.answer)).build();
            matches!(request.call(), Err(ureq::Error::Timeout(_)))
        }));
        let connector = Dialer { limits, is_frozen }.chain(RustlsConnector::default());
        let agent = ureq::Agent::with_parts(config, connector, DefaultResolver::default());
        Ok(Self {
            agent,
            address,
            token,
            pool: None,
        })
    }

    /// The same client, whose requests a daemon without this pool refuses.
    #[must_use]
    pub fn in_pool(mut self, pool: WantedPool) -> Self {
        self.pool = Some(pool);
        self
    }

    /// As [`Client::request`](crate::connection::Client::request).
    ///
    /// # Errors
    /// The daemon's own, or there is no answer.
    pub fn request(
        &self,
        request: Request,
        on_frame: impl FnMut(Frame) -> bool,
    ) -> Result<Answer, Failure> {
        self.request_in(Encoding::Json, request, on_frame)
    }

    pub(crate) fn request_in(
        &self,
        encoding: Encoding,
        request: Request,
        on_frame: impl FnMut(Frame) -> bool,
    ) -> Result<Answer, Failure> {
        let mut body = Vec::new();
        encoding
            .write(&mut body, &Envelope::new(request))
            .map_err(|error| Failure::failed(format!("the request cannot be written: {error}")))?;
        self.post(encoding, &body, on_frame)
            .map_err(crate::older_daemon::reword)
    }

    pub(crate) fn greet(&self) -> Result<Answer, Failure> {
        self.post(Encoding::Json, greeting().to_string().as_bytes(), |_| true)
    }

    fn post(
        &self,
        encoding: Encoding,
        body: &[u8],
        on_frame: impl FnMut(Frame) -> bool,
    ) -> Result<Answer, Failure> {
        let content_type = match encoding {
            Encoding::Json => "application/json",
            Encoding::Bytes => OCTET_STREAM,
        };
        let mut post = self
            .agent
            .post(format!("{}api/v1/control", self.address))
            .header("content-type", content_type);
        if let Some(token) = &self.token {
            post = post.header("authorization", format!("Bearer {token}"));
        }
        if let Some(pool) = self.pool {
            post = post.header(POOL_HEADER, pool.to_string());
        }
        let answer = post.send(body).map_err(|error| self.unreachable(&error))?;
        let status = answer.status();
        let mut reader = BufReader::new(answer.into_body().into_reader());
        if !status.is_success() {
            return Err(match serde_json::from_reader::<_, ErrorObject>(reader) {
                Ok(object) => object.error,
                Err(_) => self.not_ringfence(status),
            });
        }
        let answer = receive(&mut reader, on_frame);
        answer.unwrap_or_else(|why| {
            let why = why.map_or_else(
                || "it closed the connection".to_owned(),
                |why| why.to_string(),
            );
            Err(self.lost(&why))
        })
    }

    /// Something else answered, such as a proxy.
    fn not_ringfence(&self, status: StatusCode) -> Failure {
        let address = &self.address;
        match status.as_u16() {
            502..=504 => Failure::new(
                FailureKind::Unreachable,
                format!("the proxy at {address} gets no answer from the daemon ({status})"),
            )
            .advise("check that the daemon runs with --http at the address that the proxy uses"),
            413 => Failure::failed(format!(
                "the proxy at {address} refuses the size of the request ({status})"
            ))
            .advise("raise its limit to 16 MiB; in nginx, that is client_max_body_size"),
            _ => Failure::failed(format!(
                "the server at {address} is not ringfence ({status})"
            ))
            .advise("give --host the URL at which a browser shows the web UI"),
        }
    }

    fn unreachable(&self, error: &ureq::Error) -> Failure {
        let address = &self.address;
        let mut advice = "check that the daemon there runs with --http at that address, and that the network allows the connection".to_owned();
        if address.is_encrypted {
            advice +=
                "; its certificate must be for this name, and from the authority in --ca-file";
        }
        if address.is_encrypted && address.is_local() {
            advice += "; on loopback, the daemon itself speaks http://";
        }
        if matches!(address.port, 80 | 443) {
            advice += &format!("; without a proxy, add the port :{DEFAULT_HTTP_PORT}");
        }
        Failure::new(
            FailureKind::Unreachable,
            format!("no answer from {address}: {error}"),
        )
        .advise(advice)
    }

    fn lost(&self, why: &str) -> Failure {
        Failure::new(
            FailureKind::Unreachable,
            format!("{} did not finish its answer: {why}", self.address),
        )
        .advise("the operation may or may not have been carried out: list the object to check")
    }
}

fn certificates(path: &Path) -> Result<RootCerts, Failure> {
    let unusable = |why: &str| {
        Failure::usage(format!(
            "the authority in {} cannot be used: {why}",
            path.display()
        ))
    };
    let bytes = host::saved_text::read_pem(path).map_err(|error| unusable(&error.to_string()))?;
    let certificates: Vec<_> = parse_pem(&bytes)
        .filter_map(|item| match item {
            Ok(PemItem::Certificate(certificate)) => Some(certificate),
            _ => None,
        })
        .collect();
    match certificates.is_empty() {
        true => Err(unusable("there is no certificate in it")),
        false => Ok(RootCerts::new_with_certs(&certificates)),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use api::commands;

    use super::*;

    const HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-length: 18\r\n\r\n";

    /// Asks a server that sends `first`. One that `is_alive` then answers three checks, and sends the rest.
    fn ask(first: &'static str, is_alive: bool) -> Result<Answer, Failure> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let answer = |text: &str| {
                let (mut stream, _) = listener.accept()?;
                stream.read_exact(&mut [0])?;
                stream.write_all(text.as_bytes()).map(|()| stream)
            };
            let mut stream = answer(first)?;
            let mut checks = Vec::new();
            if is_alive {
                checks.extend([answer(HEAD)?, answer(HEAD)?, answer(HEAD)?]);
                drop(listener);
                stream.write_all(b"{\"answer\":\"done\"}\n")?;
            }
            stream.read_to_end(&mut Vec::new())
        });
        let limits = Limits {
            silence: Duration::from_millis(10),
            answer: Duration::from_millis(if is_alive { 600_000 } else { 200 }),
        };
        HttpClient::with_limits(&host, None, None, limits)?
            .request(Request::Status(commands::Status {}), |_| true)
    }

    #[test]
    fn an_answer_may_take_long_while_the_daemon_runs() {
        assert_eq!(ask(HEAD, true), Ok(Answer::Done));
    }

    #[test]
    fn a_daemon_that_freezes_before_or_during_its_answer_is_unreachable() {
        for first in ["", HEAD] {
            assert_eq!(
                ask(first, false).unwrap_err().kind,
                FailureKind::Unreachable
            );
        }
    }
}
