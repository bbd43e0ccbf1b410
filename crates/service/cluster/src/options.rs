//! The files and options that must be the same on all servers of a pool.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use api::alert::Alert;

use super::code::code;

/// The options of a server that affect initiators and fence agents.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// `--chap-file`.
    pub chap_file: Option<PathBuf>,
    /// `--tls-ca`.
    pub authority: Option<PathBuf>,
    /// `--target-name`.
    pub target_name: Option<String>,
    /// `--api`.
    pub api: bool,
    /// The addresses of `--link`, `--http` and `--api`, each with its option.
    pub listeners: Vec<(&'static str, SocketAddr)>,
    /// The TCP ports of `--portal` and `--nvme`.
    pub portal_ports: Vec<u16>,
    /// Why the daemon has started without its certificate.
    pub without_certificate: Option<String>,
    /// The options that decide whether a login succeeds.
    pub logins: crate::logins::Logins,
}

/// A digest of each option's value, by option name. The digests reveal no secrets. An option that is not given has no entry.
pub type Digests = BTreeMap<String, String>;

impl Options {
    /// Computes the digests of these options and of this server's `alerts`. The files are read again, because they may have
    /// changed. The digests are keyed with `secret`, so only a server that knows it can reproduce them.
    pub fn digests(&self, secret: &str, alerts: &[Alert]) -> Digests {
        let digest = |content: &[u8]| code(secret, &[content]);
        let file = |path: &Option<PathBuf>| {
            let content = std::fs::read(path.as_deref().map(Path::new)?);
            digest(&content.unwrap_or_default())
        };
        let name = self.target_name.as_ref();
        let all = [
            ("--chap-file", file(&self.chap_file)),
            ("--tls-ca", file(&self.authority)),
            (
                "--target-name",
                name.and_then(|name| digest(name.as_bytes())),
            ),
            ("--api", self.api.then(String::new)),
        ];
        let options = all
            .into_iter()
            .filter_map(|(option, digest)| Some((option.to_owned(), digest?)));
        let alerts = alerts.iter().filter_map(|alert| {
            let settings = (&alert.to, alert.from, alert.heartbeat_seconds);
            let settings = serde_json::to_vec(&settings).ok()?;
            Some((format!("alert {}", alert.name), digest(&settings)?))
        });
        options.chain(alerts).collect()
    }
}

/// Describes each option that differs between the active server (`ours`) and a standby (`theirs`), as a problem of the standby.
pub fn differences(ours: &Digests, theirs: &Digests) -> Vec<String> {
    let mut options: Vec<&String> = ours.keys().chain(theirs.keys()).collect();
    options.sort();
    options.dedup();
    let differ =
        options
            .into_iter()
            .filter_map(|option| match (ours.get(option), theirs.get(option)) {
                (Some(ours), Some(theirs)) if ours != theirs => {
                    Some(format!("its {option} is not that of the active server"))
                }
                (Some(_), None) => Some(format!("it has no {option}, as the active server has")),
                (None, Some(_)) => Some(format!("it has {option}, and the active server has none")),
                _ => None,
            });
    differ.collect()
}

/// Describes the differences in options that could lock initiators out after a takeover. `ours` are the active server's digests,
/// and `theirs` the standby's. `served` is the digest of the target name that the initiators use now.
pub fn lock_outs(ours: &Digests, theirs: &Digests, served: Option<&String>) -> Vec<String> {
    let compared = [
        ("--chap-file", ours.get("--chap-file")),
        ("--target-name", served),
    ];
    // An option that the standby lacks locks nobody out. Without `--chap-file` it does not require that file's accounts, and
    // without `--target-name` it uses the name that the pool has stored.
    let differ = compared.into_iter().filter(|(option, ours)| {
        theirs
            .get(*option)
            .is_some_and(|theirs| Some(theirs) != *ours)
    });
    differ
        .map(|(option, _)| format!("initiators might not log in with its {option}"))
        .collect()
}

/// The digest that `--target-name` has with this value.
pub fn target_name_digest(secret: &str, name: &str) -> Option<String> {
    code(secret, &[name.as_bytes()])
}

#[cfg(test)]
mod tests {
    use api::alert::Destination;
    use api::health::Level;

    use super::*;

    #[test]
    fn what_differs_is_told_and_no_secret_is() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, content).unwrap();
            Some(path)
        };
        let ours = Options {
            chap_file: file("a", "vm1 correct-horse-1\n"),
            target_name: Some("iqn.x:a".into()),
            api: true,
            ..Options::default()
        };
        let same = Options {
            chap_file: file("b", "vm1 correct-horse-1\n"),
            ..ours.clone()
        };
        let to = Destination::Webhook("https://a/secret".into());
        let alert = |from| vec![Alert::new("ops".into(), to.clone(), from, None)];
        let alerts = alert(Level::Warning);
        let digests = ours.digests("s", &alerts);
        assert_eq!(digests, same.digests("s", &alerts));
        assert_ne!(digests, ours.digests("another secret", &alerts));
        assert!(differences(&digests, &digests).is_empty());
        let other = Options {
            chap_file: file("c", "vm1 correct-horse-2\n"),
            authority: file("d", "-----BEGIN"),
            target_name: Some("iqn.x:a".into()),
            ..Options::default()
        };
        let served = target_name_digest("s", "iqn.x:a");
        assert!(lock_outs(&digests, &digests, served.as_ref()).is_empty());
        assert!(lock_outs(&digests, &Digests::new(), served.as_ref()).is_empty());
        assert_eq!(lock_outs(&digests, &other.digests("s", &[]), None).len(), 2);
        let told = differences(&digests, &other.digests("s", &alert(Level::Critical)));
        assert_eq!(
            told,
            [
                "it has no --api, as the active server has",
                "its --chap-file is not that of the active server",
                "it has --tls-ca, and the active server has none",
                "its alert ops is not that of the active server",
            ]
        );
    }
}
