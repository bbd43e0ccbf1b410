//! Splits URLs and `HOST:PORT`, with the parser of [`http::Uri`].
//!
//! Operators paste more than a `Uri` accepts: an address without a scheme, or a password with any character. An error must also
//! say which part is wrong. So a URL is first cut at the delimiters of RFC 3986, and each caller checks the parts that it uses.

use http::uri::Authority;

/// The parts of a URL as they were written. It has no `Debug`, because any part may hold a secret.
pub(crate) struct UrlParts<'a> {
    pub(crate) scheme: Option<&'a str>,
    /// `user:password`.
    pub(crate) user: Option<&'a str>,
    /// `HOST[:PORT]`.
    pub(crate) authority: &'a str,
    pub(crate) path: &'a str,
    pub(crate) query: Option<&'a str>,
}

impl<'a> UrlParts<'a> {
    pub(crate) fn of(url: &'a str) -> Self {
        let url = url.split_once('#').map_or(url, |(url, _)| url);
        let (url, query) = url
            .split_once('?')
            .map_or((url, None), |(url, query)| (url, Some(query)));
        let (scheme, rest) = url
            .split_once("://")
            .map_or((None, url), |(scheme, rest)| (Some(scheme), rest));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (user, authority) = authority
            .rsplit_once('@')
            .map_or((None, authority), |(user, rest)| (Some(user), rest));
        Self {
            scheme,
            user,
            authority,
            path,
            query,
        }
    }
}

/// A host with an optional port.
pub(crate) struct HostPort<'a> {
    /// Without brackets, and never empty.
    pub(crate) host: &'a str,
    pub(crate) has_brackets: bool,
    pub(crate) port: Option<u16>,
}

impl<'a> HostPort<'a> {
    /// Reads `HOST`, `HOST:PORT`, `[HOST]` or `[HOST]:PORT`.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let authority = Authority::try_from(text).ok()?;
        // An `Authority` may also have a user, and a port that is not a number.
        let port = match text.strip_prefix(authority.host())? {
            "" => None,
            rest if rest.starts_with(':') && !rest.contains('@') => Some(authority.port_u16()?),
            _ => return None,
        };
        let written = &text[..authority.host().len()];
        let inner = written
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let host = inner.unwrap_or(written);
        (!host.is_empty()).then_some(Self {
            host,
            has_brackets: inner.is_some(),
            port,
        })
    }

    /// Whether the host is an IPv6 address in brackets, or a name of ASCII letters, digits and `punctuation`.
    pub(crate) fn is_address_or_name(&self, punctuation: &str) -> bool {
        match self.has_brackets {
            true => self.host.parse::<std::net::Ipv6Addr>().is_ok(),
            false => self
                .host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_and_a_port_have_nothing_around_them() {
        let parse = |text| HostPort::parse(text).map(|it| (it.host, it.port));
        assert_eq!(parse("a.example"), Some(("a.example", None)));
        assert_eq!(parse("a:080"), Some(("a", Some(80))));
        assert_eq!(
            parse("[1:2:3:4:5:6:7:8]:9"),
            Some(("1:2:3:4:5:6:7:8", Some(9)))
        );
        for wrong in [
            "", ":1", "[]", "a:", "a:b", "a:65536", "a:1:2", "u@a", "a:1@a:2", "[::1]x:1", "[::1",
            "a/b", "a b",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
