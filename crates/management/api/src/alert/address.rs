//! The address of a webhook: its parts, and which of them are secret.
//!
//! Only the scheme, host and port are ever shown. Receivers put their tokens in the user part, the path or the query.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use percent_encoding::percent_decode_str;

use crate::names::{HostPort, UrlParts};

/// The longest address in bytes.
const MAX_BYTES: usize = 4096;
/// A shorter part of a path or query is a word such as `api`, and is not hidden where it stands alone.
const TOKEN_MIN_BYTES: usize = 8;

/// A parsed address. It has no `Debug`, because it holds secrets.
pub struct Address<'a> {
    /// `http` or `https`.
    pub scheme: &'a str,
    /// `user:password` as written, with its escapes.
    user: Option<&'a str>,
    /// The host and the port as written.
    authority: &'a str,
    /// A name or an IP address, without brackets.
    pub host: &'a str,
    /// The port, or the default of the scheme.
    pub port: u16,
    /// The path as written; may be empty.
    pub path: &'a str,
    query: Option<&'a str>,
}

impl<'a> Address<'a> {
    /// Parses `url`.
    ///
    /// # Errors
    /// What is wrong with it. The text never quotes the address.
    pub fn parse(url: &'a str) -> Result<Self, &'static str> {
        let UrlParts {
            scheme,
            user,
            authority,
            path,
            query,
        } = UrlParts::of(url);
        let scheme = scheme
            .filter(|scheme| matches!(*scheme, "http" | "https"))
            .ok_or("it does not begin with https:// or http://")?;
        if url.len() > MAX_BYTES {
            return Err("it is longer than 4096 bytes");
        }
        if url.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err("it contains a space or a control character");
        }
        let parsed = HostPort::parse(authority).filter(|it| it.is_address_or_name("-._"));
        let HostPort { host, port, .. } = parsed.ok_or(
            "its host or port is not valid (in a password, write / as %2F, ? as %3F and # as %23)",
        )?;
        Ok(Self {
            scheme,
            user,
            authority,
            host,
            port: port.unwrap_or(if scheme == "https" { 443 } else { 80 }),
            path,
            query,
        })
    }

    /// The address to request: without the user and password.
    ///
    /// # Errors
    /// HTTP does not allow its path or query. Older versions have stored such addresses, so [`Address::parse`] accepts them.
    pub fn target(&self) -> Result<Uri, &'static str> {
        let query = self.query.map(|query| format!("?{query}"));
        let (scheme, authority, path) = (self.scheme, self.authority, self.path);
        let target = format!(
            "{scheme}://{authority}/{}{}",
            path.get(1..).unwrap_or_default(),
            query.unwrap_or_default()
        );
        Uri::try_from(target).map_err(|_| "it has a character that needs a percent escape")
    }

    /// The credentials of HTTP Basic authentication (RFC 7617), with percent escapes decoded.
    pub fn basic(&self) -> Option<String> {
        let user = self.user?;
        let (name, password) = user.split_once(':').unwrap_or((user, ""));
        let [name, password] =
            [name, password].map(|part| percent_decode_str(part).collect::<Vec<u8>>());
        Some(STANDARD.encode([name, password].join(&b':')))
    }

    /// The decoded value of a parameter of the query.
    pub fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.query?.split('&');
        let value = pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
        Some(decoded(value))
    }

    /// Every text that would give a secret of this address away, as written and decoded.
    pub fn secrets(&self) -> Vec<String> {
        let mut parts: Vec<&str> = Vec::new();
        // A user without a password is a token.
        parts.extend(self.user);
        parts.extend(self.user.and_then(|user| Some(user.split_once(':')?.1)));
        parts.extend(Some(self.path).filter(|path| path.len() > 1));
        parts.extend(self.query);
        let pairs = self.query.unwrap_or_default().split('&');
        let values = pairs.map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
        let name = self.user.and_then(|user| user.split(':').next());
        let words = self.path.split(['/', ':']).chain(values).chain(name);
        parts.extend(words.filter(|word| word.len() >= TOKEN_MIN_BYTES));
        let both = parts
            .iter()
            .flat_map(|part| [(*part).to_owned(), decoded(part)]);
        both.chain(self.basic()).collect()
    }
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// What may be shown of `url`: `https://HOST:PORT/...`. Applying it twice changes nothing.
pub fn shown(url: &str) -> String {
    let Ok(address) = Address::parse(url) else {
        return "...".to_owned();
    };
    let has_more = address.path.len() > 1 || address.query.is_some();
    // In `user:123/abc@host` the port is the beginning of a password.
    let authority = match address.user.is_none() && url.contains('@') {
        true => address.authority.rsplit_once(':').map(|(host, _)| host),
        false => None,
    };
    let authority = authority.unwrap_or(address.authority);
    let path = if has_more { "/..." } else { address.path };
    format!("{}://{authority}{path}", address.scheme)
}

/// `text` with `...` in place of each of the `secrets`.
pub fn hide(text: &str, mut secrets: Vec<String>) -> String {
    secrets.retain(|secret| !secret.is_empty());
    // The longest first: one may contain another.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    let hide = |text: String, secret: &String| match secret.len() < 4
        && secret.chars().all(char::is_alphanumeric)
    {
        // A few letters are part of many words, so they are hidden only where they stand alone.
        true => text
            .split_inclusive(|c: char| !c.is_alphanumeric())
            .map(|word| match word.strip_prefix(secret) {
                Some(rest) if !rest.starts_with(char::is_alphanumeric) => format!("...{rest}"),
                _ => word.to_owned(),
            })
            .collect(),
        false => text.replace(secret, "..."),
    };
    secrets.iter().fold(text.to_owned(), hide)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_secret_does_not_garble_other_words() {
        let secrets = ["c", "abcd"].map(str::to_owned).into();
        assert_eq!(
            hide("no connection: c, xabcd c", secrets),
            "no connection: ..., x... ..."
        );
    }

    #[test]
    fn only_scheme_host_and_port_are_shown() {
        for (url, expected) in [
            ("https://u:SECRET@h.example/a", "https://h.example/..."),
            ("https://u:SECRET@h.example", "https://h.example"),
            ("https://u:SE@CRET@h:8443/", "https://h:8443/"),
            ("https://SECRET@[::1]:9/x", "https://[::1]:9/..."),
            ("https://h?token=SECRET", "https://h/..."),
            ("https://h#SECRET", "https://h"),
            ("https://h/a@b/SECRET", "https://h/..."),
            ("https://u:SEC/RET@h/", "..."),
            ("https://u:123/SECRET@h/", "https://u/..."),
            ("htps://u:SECRET@h/", "..."),
        ] {
            assert_eq!(shown(url), expected);
            assert_eq!(shown(expected), expected);
        }
    }

    #[test]
    fn escapes_are_decoded_in_the_password_only() {
        // The example of RFC 7617, section 2.
        let address = Address::parse("http://Al%61ddin:open%20sesame@h/a%2Fb?c=%3D#d").unwrap();
        assert_eq!(address.basic().unwrap(), "QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        assert_eq!(address.target().unwrap(), "http://h/a%2Fb?c=%3D");
        assert_eq!(address.parameter("c").unwrap(), "=");
        assert_eq!((address.host, address.port), ("h", 80));
    }

    /// Every short string over the characters that have a meaning in an address.
    #[test]
    fn no_password_is_shown_whatever_it_contains() {
        let letters = ["", "Z", "@", ":", "/", "?", "#", "%", "[", "]", "ü", "7"];
        for a in letters {
            for b in letters {
                for c in letters {
                    let url = format!("https://user:{a}{b}{c}QQ@host/path");
                    assert!(!shown(&url).contains("QQ"), "{url}");
                    if let Ok(address) = Address::parse(&url) {
                        let target = address.target().unwrap().to_string();
                        assert!(!hide(&target, address.secrets()).contains("QQ"));
                    }
                }
            }
        }
    }
}
