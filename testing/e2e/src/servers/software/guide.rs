//! Runs the blocks of a page of the manual. A block is run if its first line names a computer: `# on guest1`.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::lab::Scene;

/// Under KVM.
const BLOCK_LIMIT: Duration = Duration::from_secs(200);

/// A page, with the lab's values in place of its examples.
#[derive(Clone)]
pub struct Guide(String);

/// Commands for one place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Block<'a> {
    place: &'a str,
    script: &'a str,
}

impl Guide {
    /// Reads a page of `docs/operators`.
    pub fn read(page: &str) -> Result<Self> {
        let path = tools::checkout::root().join("docs/operators").join(page);
        Ok(Self(std::fs::read_to_string(path)?))
    }

    /// Replaces examples, all of which the page must have.
    pub fn with(&self, values: &[(&str, &str)]) -> Result<Self> {
        values
            .iter()
            .try_fold(self.clone(), |page, (example, value)| {
                ensure!(page.0.contains(example), "the page lacks {example}");
                Ok(Self(page.0.replace(example, value)))
            })
    }

    /// The blocks between this heading and the next. There is at least one.
    pub fn blocks(&self, heading: &str) -> Result<Vec<Block<'_>>> {
        let found = self.0.split_once(&format!("## {heading}\n"));
        let (_, rest) = found.with_context(|| format!("the heading {heading}"))?;
        let section = rest.split_once("\n##").map_or(rest, |it| it.0);
        let blocks = Vec::from_iter(section.split("```").filter_map(|text| {
            let (place, script) = text.strip_prefix("sh\n# on ")?.split_once('\n')?;
            Some(Block { place, script })
        }));
        ensure!(!blocks.is_empty(), "{heading} has no commands");
        Ok(blocks)
    }

    /// Runs all blocks of a section.
    pub fn follow(&self, scene: &mut Scene, heading: &str) -> Result<()> {
        self.blocks(heading)?
            .iter()
            .try_for_each(|it| it.run(scene))?;
        scene.say(&format!("followed the section \"{heading}\""));
        Ok(())
    }
}

impl Block<'_> {
    /// Each command must succeed. The second site is the lab's spare computer.
    pub fn run(self, scene: &mut Scene) -> Result<()> {
        let server = match self.place {
            "guest1" | "one node" | "that guest" => return self.run_in_guests(scene, 1),
            "guest1 and guest2" | "every node" => {
                return self.run_in_guests(scene, scene.guests.len());
            }
            "a" | "a server" => scene.active()?,
            "remote" => &scene.pool.computers[scene.pool.spare()?],
            other => bail!("unknown computer {other}"),
        };
        for line in self.script.lines() {
            let arguments = line
                .strip_prefix("ringfence ")
                .with_context(|| line.to_owned())?;
            server.cli_ok(&Vec::from_iter(arguments.split(' ')))?;
        }
        Ok(())
    }

    fn run_in_guests(self, scene: &mut Scene, count: usize) -> Result<()> {
        for guest in &mut scene.guests[..count] {
            // The settings must survive a power cut that follows at once.
            let answer = guest.run_within(&format!("set -ex\n{}sync", self.script), BLOCK_LIMIT)?;
            ensure!(answer.code == 0, "on {}:\n{}", guest.name, answer.text);
        }
        Ok(())
    }
}

/// The indented block of a guide that begins with `start`.
pub fn block_of_guide(guide: &str, start: &str) -> Result<String> {
    let at = guide
        .find(&format!("    {start}"))
        .with_context(|| format!("{start} in the guide"))?;
    let lines = guide[at..]
        .lines()
        .map(str::trim)
        .take_while(|line| !line.is_empty());
    Ok(Vec::from_iter(lines).join("\n"))
}

/// The command in a guide's running text that begins with `start`.
pub fn command_of_guide<'a>(guide: &'a str, start: &str) -> Result<&'a str> {
    guide
        .split('`')
        .find(|it| it.starts_with(start))
        .with_context(|| format!("{start} in the guide"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_has_only_its_own_blocks() {
        let page =
            Guide("## A\n```sh\n# on a\nls X\n```\n### B\n```sh\n# on a\nid\n```\n## C\n".into());
        let page = page.with(&[("X", "/")]).unwrap();
        assert_eq!(
            page.blocks("A").unwrap(),
            [Block {
                place: "a",
                script: "ls /\n"
            }]
        );
        assert!(page.blocks("C").is_err() && page.with(&[("X", "/")]).is_err());
    }
}
