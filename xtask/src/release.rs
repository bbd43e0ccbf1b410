//! `cargo xtask release`: the steps of `.github/workflows/release.yml`, which publishes a tag.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use tools::checkout::{root, target_folder};
use tools::process::{command, run, run_shown};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CHECKSUMS: &str = "SHA256SUMS";

/// Installs the packages in the current folder, and runs their programs. The demo fences a guest, and kills the daemon.
const TRIAL: &str = r#"
if command -v apt-get; then
    apt-get update
    DEBIAN_FRONTEND=noninteractive apt-get install -y ./ringfence_*.deb ./ringfence-node_*.deb
else
    dnf install -y ./ringfence-*.rpm
fi
test "$(ringfence --version)" = "ringfence $1"
ringfence demo
ringfence-node --version
fence_ringfence --action metadata
"#;

/// The steps, in their order. `cargo xtask package` runs after the first.
#[derive(clap::Subcommand)]
pub enum Step {
    /// Check that a tag names this version, and that the changelog is complete
    Check {
        /// Such as v0.4.0
        tag: String,
    },
    /// Install the packages of `target/packages` in a new container, and run them. It needs Docker
    Try {
        /// The image of Debian or of a relative of RHEL, such as debian:13
        image: String,
    },
    /// Attach `target/packages` to a new release on GitHub, with checksums and the changelog. It needs gh, and the variables of
    /// GitHub Actions
    Publish {
        /// Such as v0.4.0
        tag: String,
    },
}

/// Runs one step.
///
/// # Errors
/// When the checkout is no release, or a program fails.
pub fn run_step(step: &Step) -> Result<()> {
    let packages = target_folder()?.join("packages");
    let changes = |tag| {
        let changelog = fs::read_to_string(root().join("CHANGELOG.md"))?;
        changes_of(tag, VERSION, &changelog)
    };
    match step {
        Step::Check { tag } => changes(tag).map(drop),
        Step::Try { image } => {
            let mount = format!("--volume={}:/packages:ro", packages.display());
            let mut docker = command("docker", ["run", "--rm", &mount, "--workdir=/packages"]);
            run_shown(docker.args([image, "sh", "-exc", TRIAL, "sh", VERSION]))
        }
        Step::Publish { tag } => publish(tag, &changes(tag)?, &packages),
    }
}

/// The section of the changelog that a tag publishes.
fn changes_of(tag: &str, version: &str, changelog: &str) -> Result<String> {
    ensure!(
        !version.contains('-'),
        "the version in Cargo.toml is {version}, which is no release; see docs/releasing.md"
    );
    ensure!(
        tag.strip_prefix('v') == Some(version),
        "the tag is {tag}, but Cargo.toml has the version {version}, which needs the tag v{version}"
    );
    for section in changelog.split("\n## ").skip(1) {
        let (heading, text) = section.split_once('\n').unwrap_or((section, ""));
        if heading.split([',', ' ']).next() == Some(version) {
            ensure!(
                !heading.contains("not released"),
                "CHANGELOG.md has the heading \"{heading}\"; give it the date of the release"
            );
            return Ok(text.trim().to_owned());
        }
    }
    bail!("CHANGELOG.md has no section for {version}")
}

/// The page of a release is not in the tree, so its links need the tree's address.
fn with_absolute_links(text: &str, tree_url: &str) -> String {
    let mut parts = text.split("](");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |done, rest| {
        let target = rest.split(')').next().unwrap_or(rest);
        match target.contains("://") {
            true => format!("{done}]({rest}"),
            false => format!("{done}]({tree_url}/{rest}"),
        }
    })
}

/// Writes the checksums of the files in `folder`. Returns the names of all its files.
fn write_checksums(folder: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for file in fs::read_dir(folder).with_context(|| format!("reading {}", folder.display()))? {
        names.push(file?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| name != CHECKSUMS);
    names.sort();
    ensure!(!names.is_empty(), "{} is empty", folder.display());
    let sums = run(command("sha256sum", &names).current_dir(folder))?;
    fs::write(folder.join(CHECKSUMS), sums)?;
    names.push(CHECKSUMS.to_owned());
    Ok(names)
}

fn publish(tag: &str, changes: &str, packages: &Path) -> Result<()> {
    let variable =
        |name| std::env::var(name).with_context(|| format!("{name} is set by GitHub Actions"));
    let repository = format!(
        "{}/{}",
        variable("GITHUB_SERVER_URL")?,
        variable("GITHUB_REPOSITORY")?
    );
    let notes = with_absolute_links(changes, &format!("{repository}/blob/{tag}"));
    let mut gh = command("gh", ["release", "create", tag, "--verify-tag"]);
    gh.arg(format!("--repo={repository}"))
        .arg(format!("--title=ringfence {VERSION}"))
        .arg(format!("--notes={notes}"));
    run_shown(gh.args(write_checksums(packages)?).current_dir(packages))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_version_is_published_under_its_own_tag() {
        let changelog = "# Changelog\n\n## 0.5.0, not released yet\n\n## 0.4.10, 2027-02-01\n\nTen\n\n\
                         ## 0.4.1, 2027-01-01\n\n### Safer\n\nOne\n\n## 0.4.0\n\nZero\n";
        assert_eq!(
            changes_of("v0.4.1", "0.4.1", changelog).unwrap(),
            "### Safer\n\nOne"
        );
        for (tag, version, reason) in [
            ("v0.5.0-dev", "0.5.0-dev", "no release"),
            ("v0.4.0", "0.4.1", "needs the tag v0.4.1"),
            ("v0.5.0", "0.5.0", "the date"),
            ("v0.6.0", "0.6.0", "no section"),
        ] {
            let error = changes_of(tag, version, changelog).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn relative_links_lead_into_the_tree_of_the_tag() {
        assert_eq!(
            with_absolute_links("[a](docs/a.md#x), [b](https://b.example/)", "T"),
            "[a](T/docs/a.md#x), [b](https://b.example/)"
        );
    }

    #[test]
    fn the_checksums_pass_their_check_also_when_they_are_written_again() {
        let folder = tempfile::tempdir().unwrap();
        assert!(write_checksums(folder.path()).is_err());
        for content in ["old", "new"] {
            fs::write(folder.path().join("a+1.deb"), content).unwrap();
            assert_eq!(
                write_checksums(folder.path()).unwrap(),
                ["a+1.deb", CHECKSUMS]
            );
            run(command("sha256sum", ["--check", CHECKSUMS]).current_dir(&folder)).unwrap();
        }
    }
}
