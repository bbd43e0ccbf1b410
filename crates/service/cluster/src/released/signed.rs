//! Lines that are readable, and signed with HMAC-SHA256.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A line's content with its HMAC.
#[derive(Serialize, Deserialize)]
struct Sealed {
    body: String,
    code: String,
}

fn code(secret: &str, context: &str, body: &str) -> Option<String> {
    let [before, length] = [context, body].map(|part| (part.len() as u64).to_be_bytes());
    let parts = [&before[..], context.as_bytes(), &length, body.as_bytes()];
    crate::code::code(secret, &parts)
}

/// Signs a line, and returns its HMAC too. For an answer, `context` is the HMAC of the request. For a request, it is empty.
pub(super) fn seal(
    secret: &str,
    context: &str,
    content: &impl Serialize,
) -> Option<(String, Vec<u8>)> {
    let body = serde_json::to_string(content).ok()?;
    let code = code(secret, context, &body)?;
    let sealed = Sealed {
        body,
        code: code.clone(),
    };
    let mut line = serde_json::to_vec(&sealed).ok()?;
    line.push(b'\n');
    Some((code, line))
}

/// The HMAC and the content of a line, if it was signed with the secret.
pub(super) fn open<T: DeserializeOwned>(
    secret: &str,
    context: &str,
    line: &[u8],
) -> Option<(String, T)> {
    let sealed: Sealed = serde_json::from_slice(line).ok()?;
    let right = code(secret, context, &sealed.body)?;
    // Compare hashes of the two HMACs, so that the time of the comparison reveals nothing about the right one.
    let digest = |text: &str| code(secret, "comparison", text);
    if secret.is_empty() || digest(&right) != digest(&sealed.code) {
        return None;
    }
    let content = serde_json::from_str(&sealed.body).ok()?;
    Some((sealed.code, content))
}

/// Answers a line; `None` if its sender does not know `secret`.
pub(super) fn respond<R: DeserializeOwned, A: Serialize>(
    secret: &str,
    line: &[u8],
    answer: impl FnOnce(R) -> Option<A>,
) -> Option<Vec<u8>> {
    let (code, request) = open(secret, "", line)?;
    seal(secret, &code, &answer(request)?).map(|(_, line)| line)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "correct horse";

    #[test]
    fn only_a_server_with_the_secret_is_answered() {
        let echo = |text: String| Some(text);
        let (code, line) = seal(SECRET, "", &"join").unwrap();
        let reply = respond(SECRET, &line, echo).unwrap();
        assert_eq!(open::<String>(SECRET, &code, &reply).unwrap().1, "join");
        assert!(open::<String>(SECRET, "another request", &reply).is_none());
        assert_eq!(respond("incorrect horse", &line, echo), None);
        for line in [&b""[..], b"{}", b"\xff\n", br#"{"body":"{}","code":""}"#] {
            assert_eq!(respond(SECRET, line, echo), None);
            assert_eq!(respond("", line, echo), None);
        }
    }

    #[test]
    fn a_changed_line_is_refused() {
        let (_, line) = seal(SECRET, "", &"join").unwrap();
        let changed = String::from_utf8(line).unwrap().replace("join", "here");
        assert!(open::<String>(SECRET, "", changed.as_bytes()).is_none());
    }
}
