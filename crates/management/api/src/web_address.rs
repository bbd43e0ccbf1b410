//! The address of a daemon's web UI, as people paste it after `--host` and `--public-url`.

use std::fmt;
use std::net::IpAddr;

use crate::defaults::DEFAULT_HTTP_PORT;
use crate::names::{UrlParts, host_and_port_or};

/// The longest address, in bytes.
const LENGTH_MAX_BYTES: usize = 2048;

/// Where the web UI is. The API is at `api/v1` below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebAddress {
    /// `https` rather than `http`.
    pub is_encrypted: bool,
    /// A name in lower case, or an IP address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// Empty, or a path such as `/storage`, without a slash at the end.
    pub prefix: String,
}

impl WebAddress {
    /// Reads `HOST`, `HOST:PORT` or a URL. The URL may be that of the web UI, of the API or of the metrics.
    ///
    /// A URL without a port has the port of its scheme. Without a scheme, the port is 3263, and only this computer is asked
    /// without TLS.
    ///
    /// # Errors
    /// It is none of these. The message never contains a password.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > LENGTH_MAX_BYTES {
            return Err(format!("an address has at most {LENGTH_MAX_BYTES} bytes"));
        }
        if text.contains('@') {
            return Err(
                "the address must not contain a user name or a password; ringfence uses tokens"
                    .to_owned(),
            );
        }
        let url = UrlParts::of(text.trim());
        let (is_encrypted, default_port) = match url.scheme {
            None => (None, DEFAULT_HTTP_PORT),
            Some(scheme) if scheme.eq_ignore_ascii_case("http") => (Some(false), 80),
            Some(scheme) if scheme.eq_ignore_ascii_case("https") => (Some(true), 443),
            Some(scheme) => {
                let shown = format!("{scheme}://{}{}", url.authority, url.path);
                return Err(format!("{shown:?} does not start with http:// or https://"));
            }
        };
        let (host, port) = host_and_port_or(url.authority, default_port)?;
        let host = match host.parse::<IpAddr>() {
            Ok(address) => address.to_string(),
            Err(_) => host.to_ascii_lowercase(),
        };
        Ok(Self {
            is_encrypted: is_encrypted.unwrap_or(!is_local(&host)),
            host,
            port,
            prefix: prefix(url.path)?,
        })
    }

    /// Reads the URL at which a proxy shows the web UI.
    ///
    /// # Errors
    /// It is no URL, or its path is one that ringfence uses itself.
    pub fn parse_public(text: &str) -> Result<Self, String> {
        if !text.contains("://") {
            return Err(
                "give the whole URL, such as https://admin.example.com/storage/".to_owned(),
            );
        }
        let address = Self::parse(text)?;
        let path = text.trim().splitn(4, '/').nth(3).unwrap_or_default();
        let is_ours =
            address.prefix == "/api" || format!("{}/", address.prefix).starts_with("/page/");
        match is_ours || path.trim_end_matches('/') != address.prefix.trim_start_matches('/') {
            true => Err(format!(
                "/{path} cannot be the path of the web UI; use one such as /storage/"
            )),
            false => Ok(address),
        }
    }

    /// Whether the host is this computer.
    pub fn is_local(&self) -> bool {
        is_local(&self.host)
    }

    /// Scheme, host and port, as a browser writes them in the header `Origin` (RFC 6454 6.2).
    pub fn origin(&self) -> String {
        let (scheme, usual_port) = match self.is_encrypted {
            true => ("https", 443),
            false => ("http", 80),
        };
        let mut origin = match self.host.contains(':') {
            true => format!("{scheme}://[{}]", self.host),
            false => format!("{scheme}://{}", self.host),
        };
        if self.port != usual_port {
            origin += &format!(":{}", self.port);
        }
        origin
    }
}

impl fmt::Display for WebAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}/", self.origin(), self.prefix)
    }
}

fn is_local(host: &str) -> bool {
    host == "localhost"
        || host
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

/// The part of a path that comes before the paths that ringfence serves.
fn prefix(path: &str) -> Result<String, String> {
    let mut parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    match parts.windows(2).position(|pair| pair == ["api", "v1"]) {
        Some(api) => parts.truncate(api),
        None => drop(parts.pop_if(|last| matches!(*last, "metrics" | "index.html"))),
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~%+:=,".contains(c);
    let is_wrong = |part: &&str| matches!(*part, "." | "..") || !part.chars().all(is_plain);
    match parts.iter().any(is_wrong) {
        true => Err(format!(
            "the path {path:?} may contain only letters, digits, '/' and '-._~%+:=,', and no '.' or '..' as a part"
        )),
        false => Ok(parts.iter().flat_map(|part| ["/", part]).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASTED: [(&str, &str); 19] = [
        ("localhost", "http://localhost:3263/"),
        ("localhost:3263/", "http://localhost:3263/"),
        ("127.0.0.1:99", "http://127.0.0.1:99/"),
        ("::1", "http://[::1]:3263/"),
        ("head1.example", "https://head1.example:3263/"),
        ("[2001:DB8:0::1]:443", "https://[2001:db8::1]/"),
        ("::ffff:127.0.0.1", "https://[::ffff:127.0.0.1]:3263/"),
        ("http://localhost:3263", "http://localhost:3263/"),
        (" HTTP://LocalHost:3263/#main\r\n", "http://localhost:3263/"),
        ("http://[::1]:3263/", "http://[::1]:3263/"),
        ("http://localhost", "http://localhost/"),
        ("https://localhost:8443", "https://localhost:8443/"),
        (
            "https://head1.example:3263/api/v1",
            "https://head1.example:3263/",
        ),
        ("http://localhost:3263/metrics", "http://localhost:3263/"),
        (
            "https://admin.example/storage",
            "https://admin.example/storage/",
        ),
        (
            "https://admin.example/a/Storage//",
            "https://admin.example/a/Storage/",
        ),
        (
            "https://admin.example/storage/api/v1/events?last=3",
            "https://admin.example/storage/",
        ),
        (
            "https://admin.example/storage/index.html",
            "https://admin.example/storage/",
        ),
        (
            "admin.example:443/storage/",
            "https://admin.example/storage/",
        ),
    ];

    #[test]
    fn addresses_are_read_as_people_paste_them() {
        for (text, expected) in PASTED {
            assert_eq!(
                WebAddress::parse(text).unwrap().to_string(),
                expected,
                "{text}"
            );
        }
        for wrong in [
            "",
            "http://",
            "iscsi://a",
            "a:0",
            "a:70000",
            "a b",
            "http://[::1",
            "a/../b",
            "a/b c",
            "https://u:secret@a/",
        ] {
            assert!(
                !WebAddress::parse(wrong).unwrap_err().contains("secret"),
                "{wrong}"
            );
        }
    }

    #[test]
    fn a_public_url_is_whole_and_has_a_path_of_its_own() {
        for good in [
            "https://a.example",
            "https://a.example/",
            "http://a.example:81/api/storage/",
        ] {
            WebAddress::parse_public(good).unwrap();
        }
        WebAddress::parse_public("a.example").unwrap_err();
        for path in ["api", "api/v1/", "metrics", "page/", "page/x", "x?y"] {
            WebAddress::parse_public(&format!("https://a.example/{path}")).unwrap_err();
        }
    }

    /// Every single insertion and deletion in the examples.
    #[test]
    fn whatever_is_accepted_is_shown_as_a_url_that_means_the_same() {
        for (text, _) in PASTED {
            for at in 0..text.len() {
                for other in ["", "/", ":", "[", "]", "%", ".", "\n", "é", "://"] {
                    let rest = &text[at + usize::from(other.is_empty())..];
                    let changed = format!("{}{other}{rest}", &text[..at]);
                    if let Ok(address) = WebAddress::parse(&changed) {
                        let shown = address.to_string();
                        assert!(shown.parse::<http::Uri>().is_ok(), "{changed:?}");
                        assert_eq!(WebAddress::parse(&shown), Ok(address), "{changed:?}");
                    }
                }
            }
        }
    }
}
