//! How snapshots are named on the command line: `VOLUME@NAME`, `VOLUME,VOLUME@NAME` or `domain:DOMAIN@NAME`.

use std::fmt;

use api::names::{Grantee, object_name, owned_name};

/// The snapshots with one name, of one volume or several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The volumes, unless a domain is named.
    pub volumes: Vec<String>,
    /// The fence domain whose volumes are meant.
    pub domain: Option<String>,
    /// The name of the snapshots.
    pub name: String,
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.domain {
            Some(domain) => write!(f, "{}@{}", Grantee::Domain(domain), self.name),
            None => write!(f, "{}@{}", self.volumes.join(","), self.name),
        }
    }
}

/// Some volumes, or a fence domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    /// The volumes, unless a domain is named.
    pub volumes: Vec<String>,
    /// The fence domain whose volumes are meant.
    pub domain: Option<String>,
}

/// One snapshot of one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct One {
    /// The volume.
    pub volume: String,
    /// The snapshot.
    pub name: String,
}

fn part(what: &str, text: &str) -> Result<String, String> {
    (if what == "snapshot" {
        object_name
    } else {
        owned_name
    })(text.trim())
    .map_err(|error| format!("the {what} '{text}': {error}"))
}

pub(super) fn group(text: &str) -> Result<Group, String> {
    let (of, name) = text
        .split_once('@')
        .ok_or("write VOLUME@NAME, such as db@monday")?;
    let name = part("snapshot", name)?;
    let Subject { volumes, domain } = subject(of)?;
    Ok(Group {
        volumes,
        domain,
        name,
    })
}

pub(crate) fn subject(text: &str) -> Result<Subject, String> {
    Ok(match Grantee::parse(text.trim()).domain() {
        Some(domain) => Subject {
            volumes: Vec::new(),
            domain: Some(part("fence domain", domain)?),
        },
        None => Subject {
            volumes: text
                .split(',')
                .map(|volume| part("volume", volume))
                .collect::<Result<_, _>>()?,
            domain: None,
        },
    })
}

pub(crate) fn one(text: &str) -> Result<One, String> {
    let Group { volumes, name, .. } = group(text)?;
    let [volume] = volumes
        .try_into()
        .map_err(|_| "this command takes the snapshot of one volume, such as db@monday")?;
    Ok(One { volume, name })
}

impl One {
    /// The name of another snapshot of the same volume, which may be written as `NAME`, `@NAME` or `VOLUME@NAME`.
    pub(super) fn sibling(&self, text: &str) -> Result<String, String> {
        match text.split_once('@') {
            Some((volume, _)) if !["", &self.volume].contains(&volume) => Err(format!(
                "{text} is not a snapshot of volume {}",
                self.volume
            )),
            Some((_, name)) => part("snapshot", name),
            None => part("snapshot", text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_a_domain_and_mistakes() {
        let several = group("db, log@monday").unwrap();
        assert_eq!(
            (several.volumes.join("+"), several.domain, several.name),
            ("db+log".into(), None, "monday".into())
        );
        let domain = group("domain:web@monday").unwrap();
        assert_eq!(
            (domain.volumes.len(), domain.domain),
            (0, Some("web".into()))
        );
        for wrong in [
            "db",
            "db@",
            "@monday",
            "db@a@b",
            "db,@a",
            "domain:@a",
            "domain:a,b@c",
            "db@a b",
        ] {
            assert!(group(wrong).is_err(), "{wrong}");
        }
        assert!(one("db,log@monday").is_err() && one("domain:web@monday").is_err());
    }

    #[test]
    fn the_earlier_snapshot_may_repeat_its_volume() {
        let later = one("db@tuesday").unwrap();
        for text in ["monday", "@monday", "db@monday"] {
            assert_eq!(later.sibling(text).unwrap(), "monday");
        }
        assert!(later.sibling("log@monday").is_err());
    }
}
