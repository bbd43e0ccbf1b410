//! The file of `--chap-file`.
//!
//! A line is `user secret [mutual-user mutual-secret] [initiator=NAME]`, fields separated by blanks ([`mod@line`]); `#` begins a
//! comment at the start of a line. `user` and `secret` are what initiators authenticate with; with
//! `initiator=NAME` only that initiator may use the line. The mutual pair is what the target answers with when an
//! initiator wants it to authenticate too; the target has one identity, so all lines that name it agree.
//!
//! A line whose user is an NQN is for that NVMe host. Its secrets have the form `DHHC-1:...:`, and its mutual secret is its own.

mod line;

use std::collections::HashMap;
use std::path::Path;

use api::credentials::{ChapAccount as PoolAccount, SECRET_MIN_BYTES};
use api::failure::Failure;
use api::names::iscsi_name;
use iscsi::target::{ChapAccount, ChapConfig};

use super::secret;

/// The accounts of both protocols. While there is any, all initiators and hosts must authenticate.
#[derive(Clone, Debug, Default)]
pub struct Accounts {
    /// Those of iSCSI initiators.
    pub iscsi: ChapConfig,
    /// Those of NVMe hosts, each with another user.
    pub hosts: Vec<PoolAccount>,
}

/// Reads `path`. It must belong to root or to the user of the daemon and must not be open to others.
pub fn load(path: &Path) -> Result<Accounts, Failure> {
    let bytes = secret::read(path, "the CHAP file")?;
    parse(&bytes).map_err(|(line, why)| {
        Failure::usage(format!("{}, line {line}: {why}", path.display()))
            .advise("each line must be: user secret [mutual-user mutual-secret] [initiator=NAME]")
    })
}

/// Reads a file that holds one secret, under the same rules.
pub fn load_secret(path: &Path) -> Result<String, Failure> {
    // The file was text.
    Ok(String::from_utf8_lossy(&secret::load(path)?).into_owned())
}

/// The accounts of a CHAP file.
pub fn accounts(all: &Accounts) -> Vec<PoolAccount> {
    let file = &all.iscsi;
    // The file was text.
    let text = |secret: &Vec<u8>| String::from_utf8_lossy(secret).into_owned();
    let accounts = file.initiators.iter().map(|(user, account)| PoolAccount {
        user: user.clone(),
        secrets: account.secrets.iter().map(text).collect(),
        initiator: account.initiator_name.clone(),
        mutual: (file.target.as_ref()).map(|(user, secret)| (user.clone(), text(secret))),
        added: None,
    });
    let mut accounts: Vec<PoolAccount> = accounts.chain(all.hosts.clone()).collect();
    accounts.sort();
    accounts
}

/// Parses the content; an error comes with the number of its line.
fn parse(bytes: &[u8]) -> Result<Accounts, (usize, String)> {
    let lines = crate::saved_text::lines(bytes)?;
    let mut initiators: HashMap<String, ChapAccount> = HashMap::new();
    let mut literal = Vec::new();
    let mut hosts: Vec<PoolAccount> = Vec::new();
    let mut target: Option<(String, Vec<u8>)> = None;
    for (index, line) in lines.iter().enumerate() {
        let at = |why: &str| (index + 1, why.to_owned());
        if line.trim_start().starts_with('#') {
            continue;
        }
        let Some(fields) = line::parse(line).map_err(|why| at(&why))? else {
            continue;
        };
        if iscsi_name::is_nqn(&fields.user) {
            let account = PoolAccount {
                user: fields.user,
                secrets: vec![fields.secret],
                initiator: fields.initiator,
                mutual: fields.mutual,
                added: None,
            };
            account.check(&[]).map_err(|failure| at(&failure.message))?;
            if hosts.iter().any(|other| other.user == account.user) {
                return Err(at("the user is named twice"));
            }
            hosts.push(account);
            continue;
        }
        let initiator_name = fields.initiator.as_deref().map(iscsi_name).transpose();
        let initiator_name = initiator_name.map_err(|why| at(&why))?;
        let long_enough = |secret: &str| secret.len() >= SECRET_MIN_BYTES;
        let as_written = as_written(line).filter(|(_, secret)| long_enough(secret));
        let mutual = fields.mutual.as_ref();
        for (whose, secret) in [
            ("the secret", Some(&fields.secret)),
            ("the mutual secret", mutual.map(|(_, secret)| secret)),
        ] {
            if secret.is_some_and(|secret| !long_enough(secret)) {
                return Err(at(&format!(
                    "{whose} has fewer than {SECRET_MIN_BYTES} characters (RFC 7143 9.2.1)"
                )));
            }
        }
        if let Some((mutual_user, mutual_secret)) = mutual {
            if *mutual_secret == fields.secret {
                return Err(at(
                    "the two directions need different secrets (RFC 7143 9.2.1)",
                ));
            }
            let mutual = (mutual_user.clone(), mutual_secret.as_bytes().to_vec());
            if target.as_ref().is_some_and(|other| *other != mutual) {
                return Err(at(
                    "the target has only one name and secret: all lines must give the same mutual pair",
                ));
            }
            target = Some(mutual);
        }
        let mut account = ChapAccount {
            secrets: vec![fields.secret.into_bytes()],
            initiator_name,
        };
        // Quotes and names of fields once were part of the field: who has copied them to the initiator still gets in.
        match as_written {
            Some((user, secret)) if user == fields.user => {
                account.secrets.push(secret.as_bytes().to_vec());
                account.secrets.dedup();
            }
            Some((user, secret)) => literal.push((
                user.to_owned(),
                ChapAccount {
                    secrets: vec![secret.as_bytes().to_vec()],
                    ..account.clone()
                },
            )),
            None => {}
        }
        if initiators.insert(fields.user, account).is_some() {
            return Err(at("the user is named twice"));
        }
    }
    if initiators.is_empty() && hosts.is_empty() {
        let last = lines.len().saturating_sub(1).max(1);
        return Err((last, "no user is named, so nobody could log in".to_owned()));
    }
    for (user, account) in literal {
        initiators.entry(user).or_insert(account);
    }
    let iscsi = ChapConfig {
        initiators,
        target,
        discovery: true,
        tenants: Default::default(),
    };
    Ok(Accounts { iscsi, hosts })
}

/// User and secret of a line with every character that stands there.
fn as_written(line: &str) -> Option<(&str, &str)> {
    let mut fields = line
        .split_whitespace()
        .filter(|field| !field.starts_with("initiator="));
    let (user, secret) = (fields.next()?, fields.next()?);
    matches!(fields.count(), 0 | 2).then_some((user, secret))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use api::failure::FailureKind;

    use super::*;

    #[test]
    fn the_documented_format() {
        let config = parse(
            b"# comment\n\n\
             vm1 secret-of-vm1-0\n\
             vm2\tsecret-of-vm2-0  head secret-of-head initiator=iqn.2026-11.com.Example:vm2\n",
        )
        .unwrap();
        assert_eq!(config.iscsi.initiators.len(), 2);
        assert_eq!(config.iscsi.initiators["vm1"].secrets, [b"secret-of-vm1-0"]);
        assert_eq!(config.iscsi.initiators["vm1"].initiator_name, None);
        assert_eq!(
            config.iscsi.initiators["vm2"].initiator_name.as_deref(),
            Some("iqn.2026-11.com.example:vm2")
        );
        assert_eq!(
            config.iscsi.target,
            Some(("head".to_owned(), b"secret-of-head".to_vec()))
        );
    }

    #[test]
    fn quotes_and_names_of_fields_may_be_left_out_at_the_initiator() {
        let config =
            parse(b"\xef\xbb\xbfuser=vm1 \"secret-of-vm1-0\"\r\nvm2 'secret-of-vm2-0'\r\n");
        let config = config.unwrap();
        assert_eq!(config.iscsi.initiators["vm1"].secrets, [b"secret-of-vm1-0"]);
        // As it was read before.
        assert_eq!(
            config.iscsi.initiators["user=vm1"].secrets,
            [b"\"secret-of-vm1-0\""]
        );
        assert_eq!(
            config.iscsi.initiators["vm2"].secrets,
            [&b"secret-of-vm2-0"[..], b"'secret-of-vm2-0'"]
        );
        assert_eq!(config.iscsi.initiators.len(), 3);
    }

    #[test]
    fn mistakes_are_named_with_their_line() {
        let table = [
            ("", 1, "no user"),
            ("vm1", 1, "two or four"),
            ("vm1 secret-of-vm1-0 x", 1, "two or four"),
            ("initiator=iqn.x:a", 1, "two or four"),
            ("\nvm1 short", 2, "fewer than 12"),
            ("vm1 secret-of-vm1-0 head short", 1, "fewer than 12"),
            ("vm1 secret-of-vm1-0 head secret-of-vm1-0", 1, "different"),
            ("vm1 secret-of-vm1-0\nvm1 secret-of-vm1-1", 2, "twice"),
            ("vm1 secret-of-vm1-0 initiator=vm1", 1, "iSCSI name"),
            (
                "a secret-of-a-000 h1 secret-of-head1\nb secret-of-b-000 h2 secret-of-head2",
                2,
                "same mutual pair",
            ),
        ];
        for (text, line, why) in table {
            let (at, message) = parse(text.as_bytes()).unwrap_err();
            assert!(
                at == line && message.contains(why),
                "{text}: {at}: {message}"
            );
        }
    }

    #[test]
    fn a_file_open_to_others_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("chap");
        std::fs::write(&path, "vm1 secret-of-vm1-0\n").unwrap();
        for (mode, good) in [(0o600, true), (0o640, true), (0o644, false), (0o602, false)] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            match load(&path) {
                Ok(_) => assert!(good, "{mode:o}"),
                Err(failure) => assert!(!good && failure.kind == FailureKind::Refused, "{mode:o}"),
            }
        }
    }
}
