//! The refusal of a daemon that does not know a request or one of its fields.

use api::failure::{Code, Failure};

/// How the message of every released daemon begins.
const REFUSAL: &str = "the request is not understood: unknown ";
const REWORDED: &str = "the daemon is an older version, which does not know ";

/// Rewords such a refusal, because the daemon's own message lists everything that it knows. Every connection of this crate does
/// this. Other failures are returned unchanged.
pub fn reword(mut failure: Failure) -> Failure {
    let unknown = failure.message.strip_prefix(REFUSAL);
    let Some(word) = unknown.and_then(|rest| rest.split('`').nth(1)) else {
        return failure;
    };
    failure.message = format!("{REWORDED}'{word}'");
    failure.advise("upgrade the daemon, or use a client of its version")
}

/// The request, field or value that the daemon does not know, if that is why it has refused.
pub fn unknown_word(failure: &Failure) -> Option<&str> {
    Some(failure.message.strip_prefix(REWORDED)?.trim_matches('\''))
}

/// Whether the daemon is too old for the request, or is a standby whose active server is too old.
pub fn is_too_old(failure: &Failure) -> bool {
    unknown_word(failure).is_some() || failure.code == Code::ServerTooOld
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_daemon_is_named_as_the_cause() {
        let older = reword(Failure::usage(
            "the request is not understood: unknown field `job`, expected `volume` or `action`",
        ));
        assert_eq!(
            older.message,
            "the daemon is an older version, which does not know 'job'"
        );
        assert_eq!(unknown_word(&older), Some("job"));
        let other = reword(Failure::usage("unknown field `job`"));
        assert_eq!(
            (other.message.as_str(), unknown_word(&other)),
            ("unknown field `job`", None)
        );
        let of_standby = Failure::refused("a runs an older version").with_code(Code::ServerTooOld);
        assert_eq!(
            [&older, &of_standby, &other].map(is_too_old),
            [true, true, false]
        );
    }
}
