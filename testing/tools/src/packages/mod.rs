//! The Debian packages that tests and tasks use: checked, and installed when run as root.

mod apt;
pub mod conda;
mod unpack;

use std::collections::BTreeMap;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::process::{UNPACKED, command, run};

/// Packages that must be there, all with the same version when there are several.
type Group<'a> = Vec<&'a str>;

/// Makes sure that every package of `list` is there: as root by installing what is missing. Returns what it did, in words.
///
/// A line of the list is a package, or several that must have the same version; `#` begins a comment.
///
/// On a terminal it asks first. It downgrades and removes no package, and starts and enables no service. Several packages that
/// cannot be installed with one version under these rules are unpacked into the checkout, where [`command`] finds their programs.
///
/// # Errors
/// Not root and something is missing (the message says what), the user declines, or apt finds no way to install it.
pub fn ensure_installed(list: &str) -> Result<String> {
    let wanted = groups(list);
    let missing = unsatisfied(&wanted)?;
    if missing.is_empty() {
        return Ok("all there".into());
    }
    let names = missing.concat().join(" ");
    ensure!(
        rustix::process::geteuid().is_root(),
        "Debian packages are missing or do not fit each other. Install them as root, and run this command again:\n\n    apt install {names}"
    );
    ensure!(
        !io::stdin().is_terminal() || agrees(&names, io::stdin().lock(), io::stderr())?,
        "nothing was installed; these Debian packages are still missing: {names}"
    );
    let update = apt::update()?;
    let done = provide(&missing)
        .with_context(|| format!("cannot install {names} (apt-get update exited with {update})"))?;
    let left = unsatisfied(&wanted)?;
    ensure!(left.is_empty(), "still missing after installing: {left:?}");
    Ok(done)
}

fn agrees(names: &str, mut input: impl BufRead, mut output: impl Write) -> Result<bool> {
    writeln!(output, "These Debian packages are missing: {names}")?;
    write!(
        output,
        "Install or upgrade them and what they depend on? No service is started. [y/N] "
    )?;
    let mut answer = String::new();
    input.read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Installs or unpacks each group, and says which.
fn provide(missing: &[Group<'_>]) -> Result<String> {
    let (mut installable, mut done) = (Vec::new(), Vec::new());
    for group in missing {
        if group.len() == 1 || apt::can_install_with_one_version(group)? {
            installable.extend_from_slice(group);
        } else {
            unpack::unpack(group, Path::new(UNPACKED))?;
            done.push(format!("unpacked {} into .cache/packages", group.join(" ")));
        }
    }
    if !installable.is_empty() {
        apt::change("install", &installable)?;
        done.push(format!("installed {}", installable.join(" ")));
    }
    Ok(done.join("; "))
}

fn groups(list: &str) -> Vec<Group<'_>> {
    list.lines()
        .filter(|line| !line.starts_with('#') && !line.trim().is_empty())
        .map(|line| line.split_whitespace().collect())
        .collect()
}

fn unsatisfied<'a>(groups: &[Group<'a>]) -> Result<Vec<Group<'a>>> {
    let format = "${db:Status-Status}|${Package}|${Version}|${Provides}\n";
    let listing = run(&mut command("dpkg-query", ["-W", "-f", format])).context(
        "this command needs Debian's packages; `cargo test --workspace` runs on any Linux",
    )?;
    let installed = parse_installed(&listing);
    let mut missing = groups.to_vec();
    missing.retain(|group| {
        !satisfied(group, &installed) && !unpack::is_unpacked(group, Path::new(UNPACKED))
    });
    Ok(missing)
}

/// The version of each installed package. It also counts for the names that it provides, as NodeSource's nodejs provides npm.
fn parse_installed(listing: &str) -> BTreeMap<&str, &str> {
    let mut installed = BTreeMap::new();
    for line in listing.lines() {
        let fields: Vec<&str> = line.split('|').collect();
        if let ["installed", name, version, provides] = fields[..] {
            installed.insert(name, version);
            for (name, _) in apt::relations(provides) {
                installed.entry(name).or_insert(version);
            }
        }
    }
    installed
}

fn satisfied(group: &[&str], installed: &BTreeMap<&str, &str>) -> bool {
    let versions: Option<Vec<&&str>> = group.iter().map(|name| installed.get(name)).collect();
    versions.is_some_and(|versions| versions.windows(2).all(|pair| pair[0] == pair[1]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_needs_one_version() {
        let installed = parse_installed(
            "installed|a|1|\ninstalled|b|1|\ninstalled|c|2|a, p (= 3)\nconfig-files|d|1|\n",
        );
        assert!(satisfied(&["a", "b"], &installed));
        assert!(satisfied(&["p"], &installed), "another package provides it");
        assert!(!satisfied(&["a", "c"], &installed), "versions differ");
        assert!(
            !satisfied(&["d"], &installed),
            "removed, configuration left"
        );
        assert!(!satisfied(&["e"], &installed), "never there");
    }

    #[test]
    fn only_yes_is_consent() {
        let answers = ["y\n", "Yes\n", "\n", "n\n", ""];
        let agreed = answers.map(|answer| agrees("a", answer.as_bytes(), io::sink()).unwrap());
        assert_eq!(agreed, [true, true, false, false, false]);
    }

    #[test]
    fn a_line_is_a_group() {
        assert_eq!(groups("# why\na\n\nb c\n"), [vec!["a"], vec!["b", "c"]]);
    }
}
