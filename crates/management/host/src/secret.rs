//! Files with secrets.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::credentials::SECRET_MIN_BYTES;
use api::failure::Failure;

use crate::saved_text::{self, LIST_MAX_BYTES, SECRET_MAX_BYTES};

/// Reads a file with secrets, `what` to people. It must belong to root or to the user of the daemon and must not be open to
/// others. It has at most [`LIST_MAX_BYTES`].
pub fn read(path: &Path, what: &str) -> Result<Vec<u8>, Failure> {
    read_at_most(path, what, LIST_MAX_BYTES)
}

fn read_at_most(path: &Path, what: &str, max_bytes: u64) -> Result<Vec<u8>, Failure> {
    let unreadable = |error: std::io::Error| {
        Failure::failed(format!("{what} {} cannot be read: {error}", path.display()))
    };
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if metadata.mode() & 0o007 != 0 {
        return Err(Failure::refused(format!(
            "{what} {} is open to every user of this computer (mode {:04o})",
            path.display(),
            metadata.mode() & 0o7777
        ))
        .advise(format!(
            "{}, and change the secrets if others may have read them",
            advice::other_program!("chmod 600 {}", path.display())
        )));
    }
    let own = rustix::process::geteuid().as_raw();
    if metadata.uid() != 0 && metadata.uid() != own {
        return Err(Failure::refused(format!(
            "{what} {} belongs to another user (uid {})",
            path.display(),
            metadata.uid()
        ))
        .advise(format!(
            "chown it to root or to uid {own}, which the daemon runs as"
        )));
    }
    saved_text::read_bytes(path, max_bytes).map_err(unreadable)
}

/// The secret in a file that has nothing else: its one line that is not empty. The file has at most [`SECRET_MAX_BYTES`].
pub fn load(path: &Path) -> Result<Vec<u8>, Failure> {
    let wrong = |why: &str| {
        Failure::usage(format!("the secret in {}: {why}", path.display()))
            .advise("the file must have one line: the secret")
    };
    let bytes = read_at_most(path, "the file", SECRET_MAX_BYTES)?;
    let text = saved_text::decode(&bytes).map_err(|(_, why)| wrong(&why))?;
    let secret = saved_text::only_line(&text).map_err(wrong)?;
    if secret.len() < SECRET_MIN_BYTES {
        return Err(wrong(&format!(
            "it has fewer than {SECRET_MIN_BYTES} characters (RFC 7143 9.2.1)"
        )));
    }
    Ok(secret.as_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn one_line_is_the_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |content: &[u8], mode: u32| {
            std::fs::write(file.path(), content).unwrap();
            let permissions = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(file.path(), permissions).unwrap();
            load(file.path()).map_err(|failure| failure.to_string())
        };
        assert_eq!(
            read(b"correct horse 7\r\n\n", 0o600),
            Ok(b"correct horse 7".to_vec())
        );
        for (content, mode, why) in [
            (&b"correct horse 7"[..], 0o644, "open to every user"),
            (b"short", 0o600, "fewer than 12"),
            (b"\n", 0o600, "empty"),
            (&[b'x'; 65_537], 0o600, "larger than the limit"),
            (b"first-secret-1\nsecond-secret-2", 0o600, "more than one"),
        ] {
            let error = read(content, mode).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
