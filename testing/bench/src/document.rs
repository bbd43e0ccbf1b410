//! Writes results into the marked blocks of `docs/benchmarks.md` and `README.md`. The text around the blocks is written by hand.
//! The page is the only store of results. The README's table is derived from it. All results on the page are from one
//! version and one computer, which it names once.

mod markdown;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tools::process::{command, run};

use crate::parts::{HEADLINES, Part};
use crate::table::{DETAIL, Row};
use markdown::{Column, LEFT, RIGHT};

/// The files, from the root of the checkout.
pub const PAGE: &str = "docs/benchmarks.md";
pub const README: &str = "README.md";

/// The keys of the blocks that belong to no part.
const ORIGIN: &str = "origin";
const HEADLINE: &str = "headline";

const COLUMNS: [Column; 6] = [
    ("measure", LEFT),
    ("ringfence", RIGHT),
    ("compared with", LEFT),
    ("its result", RIGHT),
    ("ratio", RIGHT),
    ("spread", RIGHT),
];

/// The block of a part that has not run with the page's version and computer.
const NOT_MEASURED: &str = "Not measured yet.\n";

/// The heading of the ratios in a table of times.
const TIMES_AS_LONG: &str = "times as long";

/// The results of one part.
#[derive(Debug)]
pub struct Measured<'a> {
    pub part: Part,
    pub rows: &'a [Row],
    /// The options of the command besides `--part`, each with a space before it.
    pub options: &'a str,
    /// Name and version of the other programs. The page names those that a row compares with.
    pub versions: &'a [(&'a str, String)],
}

/// Replaces the block of one part, and updates the README. If the page has another `origin`, its other results are deleted.
///
/// # Errors
/// When a file cannot be read or written, or lacks a block.
pub fn write(repository: &Path, origin: &str, measured: &Measured) -> Result<()> {
    let (mut page, block) = (read(repository, PAGE)?, measured.block());
    if markdown::block(&page, ORIGIN).context(PAGE)?.trim() != origin {
        markdown::replace(&mut page, ORIGIN, &format!("{origin}\n")).context(PAGE)?;
        for part in Part::published() {
            markdown::replace(&mut page, &part.name(), NOT_MEASURED).context(PAGE)?;
        }
    }
    markdown::replace(&mut page, &measured.part.name(), &block).context(PAGE)?;
    let readme = with_headlines(read(repository, README)?, &page)?;
    for (name, text) in [(PAGE, page), (README, readme)] {
        let path = repository.join(name);
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Checks the blocks, so that a run fails before it measures.
///
/// # Errors
/// When a file cannot be read, or lacks a block.
pub fn check(repository: &Path) -> Result<()> {
    let page = read(repository, PAGE)?;
    for part in Part::published() {
        markdown::block(&page, &part.name()).context(PAGE)?;
    }
    with_headlines(read(repository, README)?, &page)?;
    Ok(())
}

impl Measured<'_> {
    /// A table of compared rates, one of compared times, one of the other figures, and the command.
    fn block(&self) -> String {
        let rows: Vec<_> = self
            .rows
            .iter()
            .filter(|row| !row.measure.starts_with(DETAIL))
            .collect();
        let mut text = String::new();
        let mut of_times = COLUMNS;
        of_times[4].0 = TIMES_AS_LONG;
        for (is_time, columns) in [
            (Some(false), &COLUMNS[..]),
            (Some(true), &of_times[..]),
            (None, &COLUMNS[..2]),
        ] {
            let chosen = rows
                .iter()
                .filter(|row| row.comparison().map(|_| row.is_time()) == is_time);
            let cells: Vec<_> = chosen.map(|row| row.cells()).collect();
            if !cells.is_empty() {
                text += &(markdown::table(columns, cells) + "\n");
            }
        }
        text += &format!(
            "`cargo xtask bench --part {}{}`",
            self.part.name(),
            self.options
        );
        let rounds = rows
            .iter()
            .map(|row| row.ours.len())
            .filter(|rounds| *rounds > 1);
        match rounds.clone().min().zip(rounds.max()) {
            Some((least, most)) if least == most => text += &format!(", {most} rounds"),
            Some((least, most)) => text += &format!(", {least} to {most} rounds"),
            None => {}
        }
        for (name, version) in self.versions {
            if rows.iter().any(|row| row.peer.starts_with(name)) {
                text += &format!(", {name} {version}");
            }
        }
        text + ".\n"
    }
}

/// A headline without a row is left out, because the parts are written one after the other.
fn with_headlines(mut readme: String, page: &str) -> Result<String> {
    let origin = markdown::block(page, ORIGIN).context(PAGE)?.trim();
    let mut rows = Vec::new();
    for headline in HEADLINES {
        let block = markdown::block(page, &headline.part.name()).context(PAGE)?;
        if let Some(mut cells) = markdown::rows::<6>(block).find(|cells| cells[0] == headline.row) {
            cells[0] = headline.name.to_owned();
            rows.push(cells);
        }
    }
    let text = format!("{}\n{origin}\n", markdown::table(&COLUMNS, rows));
    markdown::replace(&mut readme, HEADLINE, &text).context(README)?;
    Ok(readme)
}

fn read(repository: &Path, name: &str) -> Result<String> {
    let path = repository.join(name);
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

/// The sentence that names the `program` with its version, this computer, and the file system of `disk`.
///
/// # Errors
/// When the system does not report them.
pub fn origin(program: &str, disk: &Path) -> Result<String> {
    let processors = std::fs::read_to_string("/proc/cpuinfo")?;
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(format!(
        "Measured with {program} on a {} with {} processors ({}), Linux {} and {}.",
        if field(&processors, "flags").contains(" hypervisor") {
            "virtual computer"
        } else {
            "computer"
        },
        std::thread::available_parallelism()?,
        field(&processors, "model name"),
        // What distributions add says nothing to others.
        kernel.trim().split('-').next().unwrap_or_default(),
        file_system(disk)?,
    ))
}

/// The type of the file system that `folder` is on.
///
/// # Errors
/// When `df` does not say.
pub fn file_system(folder: &Path) -> Result<String> {
    let printed = run(command("df", ["--output=fstype"]).arg(folder))?;
    let name = printed.lines().last().unwrap_or_default().trim();
    ensure!(!name.is_empty(), "df names no file system");
    Ok(name.to_owned())
}

/// The first value of this name in `/proc/cpuinfo`; other architectures have other names.
fn field<'a>(processors: &'a str, name: &str) -> &'a str {
    let values = processors.lines().filter_map(|line| line.split_once(':'));
    let mut named = values.filter(|(key, _)| key.trim() == name);
    named.next().map_or("", |(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use tools::checkout::root;

    use super::*;

    const OTHER_ORIGIN: &str = "Measured with another version.";

    fn copy_of_the_files() -> tempfile::TempDir {
        let copy = tempfile::tempdir().unwrap();
        std::fs::create_dir(copy.path().join("docs")).unwrap();
        for name in [PAGE, README] {
            std::fs::copy(root().join(name), copy.path().join(name)).unwrap();
        }
        copy
    }

    fn write_part(repository: &Path, origin: &str, part: Part) -> Result<()> {
        let rows = [
            Row::beside(
                HEADLINES[4].row,
                &[20.0, 30.0, 50.0],
                "SPDK (aio)",
                &[10.0; 3],
            ),
            Row::beside("… only printed", &[1.0], "tgt", &[1.0]),
            Row::alone("start, s", &[2.0]),
            Row::beside("fence, ms", &[4.0], "idle", &[2.0]),
        ];
        let versions = [("SPDK", "1.2".to_owned()), ("tgt", "3.4".to_owned())];
        let measured = Measured {
            part,
            rows: &rows,
            options: " --seconds 2",
            versions: &versions,
        };
        write(repository, origin, &measured)
    }

    fn block(repository: &Path, file: &str, key: &str) -> String {
        markdown::block(&read(repository, file).unwrap(), key)
            .unwrap()
            .to_owned()
    }

    #[test]
    fn the_readme_agrees_with_the_page() {
        let readme = read(root(), README).unwrap();
        let expected = with_headlines(readme.clone(), &read(root(), PAGE).unwrap()).unwrap();
        assert_eq!(
            markdown::block(&readme, HEADLINE).unwrap(),
            markdown::block(&expected, HEADLINE).unwrap()
        );
    }

    #[test]
    fn the_readme_has_all_headlines() {
        let headlines = block(root(), README, HEADLINE);
        assert_eq!(
            markdown::rows::<1>(&headlines).count(),
            HEADLINES.len(),
            "{headlines}"
        );
    }

    #[test]
    fn every_published_ratio_is_the_quotient_of_its_values_and_within_its_spread() {
        let number = |text: &str| text.replace(',', "").parse::<f64>().unwrap();
        let page = read(root(), PAGE).unwrap();
        let mut is_of_times = false;
        for [measure, ours, _, theirs, ratio, spread] in markdown::rows::<6>(&page) {
            if measure == COLUMNS[0].0 {
                is_of_times = ratio == TIMES_AS_LONG;
            }
            if !ratio.ends_with('x') {
                continue;
            }
            let ratio = ratio.trim_end_matches('x');
            let decimals = ratio.split_once('.').unwrap().1.len();
            let quotient = number(&ours) / number(&theirs);
            assert_eq!(ratio, format!("{quotient:.decimals$}"), "{measure}");
            if let Some((low, high)) = spread.split_once(" to ") {
                assert!(
                    (number(low)..=number(high)).contains(&number(ratio)),
                    "{measure}"
                );
            }
            let unit = measure.rsplit(", ").next().unwrap();
            let is_rate = ["IOPS", "MiB/s", "Mbit/s"].contains(&unit) || unit.contains("per ");
            match is_of_times {
                true => assert_eq!(unit, "ms", "lower must be better: {measure}"),
                false => assert!(is_rate, "higher must be better: {measure}"),
            }
        }
    }

    #[test]
    fn a_part_replaces_its_own_block_and_its_rows_of_the_readme() {
        let copy = copy_of_the_files();
        let origin = block(root(), PAGE, ORIGIN);
        check(copy.path()).unwrap();
        write_part(copy.path(), origin.trim(), Part::Cached).unwrap();
        let cells = "| 30.0 | SPDK (aio) | 10.0 | 3.00x | 2.00 to 5.00 |\n";
        assert_eq!(
            block(copy.path(), PAGE, "cached"),
            format!(
                "\n| measure | ringfence | compared with | its result | ratio | spread |\n\
                 | --- | ---: | --- | ---: | ---: | ---: |\n| {} {cells}\n\
                 | measure | ringfence | compared with | its result | times as long | spread |\n\
                 | --- | ---: | --- | ---: | ---: | ---: |\n| fence, ms | 4.0 | idle | 2.0 | 2.00x | one round |\n\n\
                 | measure | ringfence |\n| --- | ---: |\n| start, s | 2.0 |\n\n\
                 `cargo xtask bench --part cached --seconds 2`, 3 rounds, SPDK 1.2.\n\n",
                HEADLINES[4].row
            )
        );
        for name in Part::published()
            .filter(|part| *part != Part::Cached)
            .map(Part::name)
        {
            assert_eq!(block(copy.path(), PAGE, &name), block(root(), PAGE, &name));
        }
        let headlines = block(copy.path(), README, HEADLINE);
        assert!(headlines.contains(&format!("| {} {cells}", HEADLINES[4].name)));
    }

    #[test]
    fn a_part_of_another_version_or_computer_deletes_all_other_results() {
        let copy = copy_of_the_files();
        write_part(copy.path(), OTHER_ORIGIN, Part::Cached).unwrap();
        assert_eq!(block(copy.path(), PAGE, ORIGIN).trim(), OTHER_ORIGIN);
        for part in Part::published() {
            let is_deleted = block(copy.path(), PAGE, &part.name()).contains(NOT_MEASURED);
            assert_eq!(is_deleted, part != Part::Cached, "{part:?}");
        }
        let headlines = block(copy.path(), README, HEADLINE);
        assert_eq!(markdown::rows::<1>(&headlines).count(), 1, "{headlines}");
        assert!(headlines.contains(OTHER_ORIGIN));
    }

    #[test]
    fn the_page_has_all_parts_and_no_table_that_the_bench_did_not_write() {
        let mut page = read(root(), PAGE).unwrap();
        assert!(!page.contains(NOT_MEASURED));
        for part in Part::published() {
            markdown::replace(&mut page, &part.name(), "").unwrap();
        }
        assert!(!page.contains(RIGHT), "a column of figures:\n{page}");
    }

    #[test]
    fn nothing_is_written_if_the_readme_has_no_block() {
        let copy = copy_of_the_files();
        std::fs::write(copy.path().join(README), "no markers").unwrap();
        check(copy.path()).unwrap_err();
        write_part(copy.path(), OTHER_ORIGIN, Part::Many).unwrap_err();
        assert_eq!(
            read(copy.path(), PAGE).unwrap(),
            read(root(), PAGE).unwrap()
        );
    }

    #[test]
    fn the_first_processor_speaks_for_all() {
        let processors =
            "processor\t: 0\nmodel name\t: One: fast\n\nprocessor\t: 1\nmodel name\t: Two\n";
        assert_eq!(field(processors, "model name"), "One: fast");
        assert_eq!(field(processors, "flags"), "");
    }
}
