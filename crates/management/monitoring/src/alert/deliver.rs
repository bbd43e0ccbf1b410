//! Posts a message to a webhook, or runs a program for it.

use std::io::Read;
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::alert::address::Address;
use api::alert::format::{Body, Format};
use api::alert::{Alert, Destination, Message, format};
use api::failure::Failure;
use api::plain::plain;
use host::program;
use jiff::Timestamp;
use rustls::CertificateError;
use tls::authorities::{authorities, certificates};
use ureq::http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use ureq::tls::{RootCerts, TlsConfig, TlsProvider};

/// How long a webhook may take.
const WEBHOOK_LIMIT: Duration = Duration::from_secs(10);
/// How long a program may take.
pub const COMMAND_LIMIT: Duration = Duration::from_secs(60);
/// How much of a receiver's answer is read, and how much of it is shown.
const ANSWER_READ_BYTES: u64 = 64 << 10;
const ANSWER_SHOWN_CHARACTERS: usize = 300;
const HEADERS_MAX_BYTES: usize = 8 << 10;
const CA_MAX_BYTES: usize = 32 << 10;
/// The prefix of the failure reason for an HTTP status other than 2xx.
const REFUSES: &str = "the receiver answers with status";

/// Why a message was not delivered.
#[derive(Debug)]
pub struct Undelivered {
    /// The reason, without any text from the receiver. It is stored, logged and shown to every role.
    pub why: String,
    /// The reason, including the output of the receiver or the program. That may contain a secret, so only `alert test` shows it.
    pub in_full: Option<String>,
    /// How long the receiver asks to wait.
    pub retry_after: Option<Duration>,
}

impl From<String> for Undelivered {
    fn from(why: String) -> Self {
        Self {
            why,
            in_full: None,
            retry_after: None,
        }
    }
}

/// Removes the output of a receiver or a program from a stored reason. Versions up to 0.3.0 included that output.
pub fn without_quotation(why: &str) -> &str {
    if why.starts_with(REFUSES) {
        return why.split(':').next().unwrap_or(why);
    }
    let status = why.rfind("(exit status ").filter(|_| why.ends_with(')'));
    status.map_or(why, |at| &why[at + 1..why.len() - 1])
}

/// Refuses an alert that can never be delivered.
pub fn check(alert: &Alert) -> Result<(), Failure> {
    let options = &alert.options;
    if alert.heartbeat_seconds == Some(0) {
        return Err(Failure::usage("the shortest heartbeat is 1 second"));
    }
    let url = match &alert.to {
        Destination::Webhook(url) => url,
        Destination::Command(_)
            if options.format.is_some()
                || options.template.is_some()
                || options.ca.is_some()
                || !options.headers.is_empty() =>
        {
            return Err(Failure::usage(
                "a format, a template, headers and a CA are for webhooks only",
            ));
        }
        Destination::Command(path) => {
            return check_program(path).map_err(|why| {
                Failure::refused(why).advise(
                    "name a program by its absolute path, without arguments; a script can add them",
                )
            });
        }
    };
    let invalid = |why: &str| Failure::usage(format!("the webhook's address is not valid: {why}"));
    let address = Address::parse(url).map_err(invalid)?;
    address.target().map_err(invalid)?;
    if alert.format() == Format::Telegram && format::chat_id(&alert.to).is_none() {
        return Err(invalid("it does not name a Telegram chat").advise("add ?chat_id=ID to it"));
    }
    headers(&options.headers).map_err(Failure::usage)?;
    if let Some(template) = alert.template() {
        template.check().map_err(Failure::usage)?;
    }
    match &options.ca {
        Some(_) if address.scheme != "https" => Err(Failure::usage(
            "a CA needs an address that begins with https://",
        )),
        Some(ca) if ca.len() > CA_MAX_BYTES => Err(Failure::usage(
            "the CA file is larger than 32 KiB",
        )
        .advise("give only the certificate of the CA that signed the receiver's certificate")),
        Some(ca) if ca.contains("PRIVATE KEY") => {
            Err(Failure::usage("the CA file contains a private key")
                .advise("give a file that has only the certificate"))
        }
        Some(ca) if certificates(ca.as_bytes()).is_empty() => {
            Err(Failure::usage("the CA file has no certificate in PEM form"))
        }
        _ => Ok(()),
    }
}

fn check_program(path: &Path) -> Result<(), String> {
    let why = match std::fs::metadata(path) {
        _ if !path.is_absolute() => "is not an absolute path",
        Err(_) => "does not exist",
        Ok(file) if !file.is_file() || file.permissions().mode() & 0o111 == 0 => "is not a program",
        Ok(_) => return Ok(()),
    };
    Err(format!("{} {why}", path.display()))
}

/// Parses lines of the form `Name: value`. An error never quotes a line.
fn headers(lines: &[String]) -> Result<HeaderMap, String> {
    if lines.iter().map(String::len).sum::<usize>() > HEADERS_MAX_BYTES {
        return Err("the headers are longer than 8 KiB".to_owned());
    }
    let mut headers = HeaderMap::new();
    for (index, line) in lines.iter().enumerate() {
        let parsed = line.split_once(':').and_then(|(name, value)| {
            let name = name.parse::<HeaderName>().ok()?;
            Some((name, value.trim().parse::<HeaderValue>().ok()?))
        });
        let (name, value) = parsed
            .ok_or_else(|| format!("header {} is not of the form 'Name: value'", index + 1))?;
        if [header::CONTENT_LENGTH, header::TRANSFER_ENCODING].contains(&name) {
            return Err(format!("the header {name} is set automatically"));
        }
        headers.append(name, value);
    }
    Ok(headers)
}

/// Delivers a message. Takes at most [`COMMAND_LIMIT`].
pub fn deliver(alert: &Alert, message: &Message, computer: &str) -> Result<(), Undelivered> {
    let body = format::body(alert, message, computer, Timestamp::now());
    let path = match &alert.to {
        Destination::Webhook(url) => return post(alert, url, body),
        Destination::Command(path) => path,
    };
    let level = message.level().to_string();
    let text = message.text(computer);
    let environment = [
        ("RINGFENCE_ALERT", message.state()),
        ("RINGFENCE_LEVEL", &level),
        ("RINGFENCE_TEXT", &text),
    ];
    let ended = program::run(path, &environment, body.text, COMMAND_LIMIT)
        .map_err(|error| error.to_string())?;
    match ended {
        Some(ended) if ended.status.success() => Ok(()),
        Some(ended) => Err(Undelivered {
            why: format!("the program failed with {}", ended.status),
            in_full: Some(ended.reason()),
            retry_after: None,
        }),
        None => Err(format!("it took longer than {} s", COMMAND_LIMIT.as_secs()).into()),
    }
}

/// Checks, without sending anything, that the program exists or that the webhook's port accepts a connection.
pub fn probe(alert: &Alert) -> Result<(), String> {
    let address = match &alert.to {
        Destination::Webhook(url) => Address::parse(url)?,
        Destination::Command(path) => return check_program(path),
    };
    let uri = address.target();
    let proxy = ureq::Proxy::try_from_env();
    let proxy = proxy.filter(|proxy| !uri.is_ok_and(|uri| proxy.is_no_proxy(&uri)));
    let (host, port) = match &proxy {
        Some(proxy) => (proxy.host().trim_matches(['[', ']']), proxy.port()),
        None => (address.host, address.port),
    };
    let mut failure = format!("{host} has no address");
    let found = (host, port).to_socket_addrs();
    for socket in found.map_err(|error| format!("{host} cannot be resolved: {error}"))? {
        match TcpStream::connect_timeout(&socket, WEBHOOK_LIMIT) {
            Ok(_) => return Ok(()),
            Err(error) => failure = format!("no connection to {host}: {error}"),
        }
    }
    Err(failure)
}

fn post(alert: &Alert, url: &str, body: Body) -> Result<(), Undelivered> {
    let invalid = |why| format!("the address is not valid: {why}");
    let address = Address::parse(url).map_err(invalid)?;
    let mut tls = TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()));
    if address.scheme == "https" {
        tls = tls.root_certs(match &alert.options.ca {
            Some(ca) => RootCerts::new_with_certs(&certificates(ca.as_bytes())),
            None => authorities()?,
        });
    }
    let agent = ureq::Agent::config_builder()
        .tls_config(tls.build())
        .timeout_global(Some(WEBHOOK_LIMIT))
        // A redirected POST loses its body, and would take the headers to another host.
        .max_redirects(0)
        .http_status_as_error(false)
        .user_agent(concat!("ringfence/", env!("CARGO_PKG_VERSION")))
        .build()
        .new_agent();
    let mut request = Request::post(address.target().map_err(invalid)?);
    if let Some(basic) = address.basic() {
        request = request.header(header::AUTHORIZATION, format!("Basic {basic}"));
    }
    for (name, value) in body.headers {
        request = request.header(name, value);
    }
    let request = request.body(body.text);
    let mut request = request.map_err(|error| format!("the address is not valid: {error}"))?;
    // The operator's headers replace ours.
    request
        .headers_mut()
        .extend(headers(&alert.options.headers)?);
    let mut answer = agent
        .run(request)
        .map_err(|error| alert.hide_secrets(&explain(&error, &address)))?;
    let status = answer.status();
    if status.is_success() {
        return Ok(());
    }
    let retry_after = answer.headers().get(header::RETRY_AFTER);
    let retry_after = retry_after.and_then(|value| value.to_str().ok()?.parse::<f64>().ok());
    let mut said = Vec::new();
    // The status is the reason even if the rest of the answer is cut off.
    let _ = (answer.body_mut().as_reader().take(ANSWER_READ_BYTES)).read_to_end(&mut said);
    // A receiver's answer may quote the request, with its secrets. Hide them before the text is shortened, because a secret that
    // is cut in two would not be recognized.
    let said = alert.hide_secrets(&String::from_utf8_lossy(&said));
    let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
    let said: String = said.chars().take(ANSWER_SHOWN_CHARACTERS).collect();
    let is_guess = alert.format() == Format::Json && alert.template().is_none();
    let advice = match status.as_u16() {
        300..400 => "; redirects are not followed, so use the final address",
        400 | 415 | 422 if is_guess => {
            "; if it expects another body, add the alert with --format or --template"
        }
        _ => "",
    };
    let refuses = format!("{REFUSES} {}", status.as_u16());
    Err(Undelivered {
        why: format!("{refuses}{advice}"),
        in_full: (!said.is_empty() && !status.is_redirection())
            .then(|| format!("{refuses}: {}{advice}", plain(&said))),
        retry_after: retry_after.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
    })
}

/// Why there was no answer, and what to do about it.
fn explain(error: &ureq::Error, address: &Address<'_>) -> String {
    let host = address.host;
    let tls = match error {
        ureq::Error::Rustls(tls) => Some(tls),
        ureq::Error::Io(io) => io.get_ref().and_then(|inner| inner.downcast_ref()),
        _ => None,
    };
    match (tls, error) {
        (Some(rustls::Error::InvalidCertificate(wrong)), _) => match wrong {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
                "the certificate of {host} is not signed by a trusted CA: add the alert with --ca-file"
            ),
            CertificateError::Other(_) => format!(
                "the certificate of {host} cannot be used by a server ({wrong}): \
                 it must be signed by a CA, and must not be a CA's own certificate"
            ),
            wrong => format!("the certificate of {host} is refused: {wrong}"),
        },
        (Some(rustls::Error::InvalidMessage(_)), _) => {
            format!("{host} does not speak TLS on this port: try http://")
        }
        (Some(tls), _) => format!("TLS with {host} failed: {tls}"),
        (None, ureq::Error::Timeout(_)) => {
            format!("{host} did not answer within {} s", WEBHOOK_LIMIT.as_secs())
        }
        (None, ureq::Error::HostNotFound) => format!("{host} cannot be resolved"),
        (None, ureq::Error::Io(io)) => format!("no connection to {host}: {io}"),
        (None, error) => error.to_string(),
    }
}
