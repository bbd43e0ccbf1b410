//! Checks that `cargo test -p CRATE` and `cargo demo` use the libraries that `cargo test --workspace` has built.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use tools::checkout::{cargo, metadata};
use tools::process::run;

/// Each crate that cargo builds with these options, as `NAME VERSION: FEATURES`.
fn built(options: &[&str]) -> Result<BTreeSet<String>> {
    let mut tree = cargo(&["tree", "--locked", "--prefix=none", "--format={p}: {f}"]);
    // Without a target, the tree merges a crate of the macros with that of the programs, and hides the dependencies of one.
    let tree = run(tree.arg("--target=host-tuple").args(options))?;
    let lines = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    Ok(lines.map(str::to_owned).collect())
}

/// Compares the features of each command with those of the workspace. It compiles nothing.
///
/// # Errors
/// When a command would compile a dependency again. The message has the features that it needs.
pub fn check() -> Result<String> {
    let (workspace, metadata) = (built(&["--workspace"])?, metadata()?);
    let demo = ["--features=test-build", "--edges=no-dev"];
    let mut commands = vec![("ringfence", &demo[..])];
    for package in metadata["packages"].as_array().context("the crates")? {
        let targets = package["targets"].as_array().context("the targets")?;
        if targets.iter().any(|target| target["test"] == true) {
            commands.push((package["name"].as_str().context("a name")?, &[]));
        }
    }
    for (name, options) in &commands {
        let alone = built(&[&["--package", name], *options].concat())?;
        let needed = needed(name, &alone, &workspace);
        ensure!(
            needed.is_empty(),
            "{name} {} does not get the features that the workspace's tests have:\n{}\n\
             Give it the dev-dependency test_features, and name the features of other people's crates in \
             testing/test_features/Cargo.toml. Name the features of our crates in its own dev-dependencies.",
            options.join(" "),
            needed.join("\n")
        );
    }
    Ok(format!("{} commands", commands.len()))
}

/// The workspace's lines for the dependencies that have other features when the crate `name` is built alone.
fn needed<'a>(
    name: &str,
    alone: &BTreeSet<String>,
    workspace: &'a BTreeSet<String>,
) -> Vec<&'a str> {
    let others = alone
        .difference(workspace)
        .filter(|line| line.split(' ').next() != Some(name));
    let packages = BTreeSet::from_iter(others.map(|line| line.split(": ").next()));
    let lines = workspace.iter().map(String::as_str);
    lines
        .filter(|line| packages.contains(&line.split(": ").next()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dependencies_with_other_features_are_named() {
        let set = |lines: &[&str]| lines.iter().map(|&line| line.to_owned()).collect();
        let workspace = set(&[
            "own v1: simulation",
            "log v1: std",
            "syn v2: full",
            "syn v3: full",
        ]);
        let alone = set(&["own v1: ", "log v1: std", "syn v2: "]);
        assert_eq!(needed("own", &alone, &workspace), ["syn v2: full"]);
    }
}
