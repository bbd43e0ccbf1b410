//! Writes results into the marked blocks of `docs/benchmarks.md` and `README.md`. The text around the blocks is written by hand.
//! The page is the only store of results. The README's table is derived from it.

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
const HARDWARE: &str = "hardware";
const HEADLINE: &str = "headline";

const COLUMNS: [Column; 6] = [
    ("measure", LEFT),
    ("ringfence", RIGHT),
    ("compared with", LEFT),
    ("its result", RIGHT),
    ("ratio", RIGHT),
    ("spread", RIGHT),
];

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

/// Replaces the block of one part, and updates the README. The block names `hardware` unless the page does.
///
/// # Errors
/// When a file cannot be read or written, or lacks a block.
pub fn write(repository: &Path, hardware: &str, measured: &Measured) -> Result<()> {
    let (mut page, mut block) = (read(repository, PAGE)?, measured.block());
    if markdown::block(&page, HARDWARE).context(PAGE)?.trim() != hardware {
        block += &format!("{hardware}\n");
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
    for part in Part::all() {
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
    let hardware = markdown::block(page, HARDWARE).context(PAGE)?.trim();
    let (mut rows, mut others) = (Vec::new(), Vec::new());
    for headline in HEADLINES {
        let block = markdown::block(page, &headline.part.name()).context(PAGE)?;
        if let Some(mut cells) = markdown::rows::<6>(block).find(|cells| cells[0] == headline.row) {
            cells[0] = headline.name.to_owned();
            if let Some(own) = block
                .lines()
                .find(|it| it.starts_with("Measured on ") && *it != hardware)
            {
                let known = others.iter().position(|it| *it == own);
                cells[0] += &format!(" {}", "†".repeat(1 + known.unwrap_or(others.len())));
                others.extend(known.is_none().then_some(own));
            }
            rows.push(cells);
        }
    }
    let note: String = (1..)
        .zip(others)
        .map(|(count, own)| "†".repeat(count) + " " + own + "\n")
        .collect();
    let table = markdown::table(&COLUMNS, rows);
    let text = format!("{table}\nHigher is better.\n{hardware}\n{note}");
    markdown::replace(&mut readme, HEADLINE, &text).context(README)?;
    Ok(readme)
}

fn read(repository: &Path, name: &str) -> Result<String> {
    let path = repository.join(name);
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

/// The sentence that describes this computer, and the file system of `disk`.
///
/// # Errors
/// When the system does not report them.
pub fn hardware(disk: &Path) -> Result<String> {
    let processors = std::fs::read_to_string("/proc/cpuinfo")?;
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(format!(
        "Measured on a {} with {} processors ({}), Linux {} and {}.",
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

    const OTHER_HARDWARE: &str = "Measured on the computer of this test.";

    fn copy_of_the_files() -> tempfile::TempDir {
        let copy = tempfile::tempdir().unwrap();
        std::fs::create_dir(copy.path().join("docs")).unwrap();
        for name in [PAGE, README] {
            std::fs::copy(root().join(name), copy.path().join(name)).unwrap();
        }
        copy
    }

    fn write_part(repository: &Path, hardware: &str, part: Part) -> Result<()> {
        let rows = [
            Row::beside(
                HEADLINES[3].row,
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
        write(repository, hardware, &measured)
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
        let hardware = block(root(), PAGE, HARDWARE);
        check(copy.path()).unwrap();
        write_part(copy.path(), hardware.trim(), Part::Cached).unwrap();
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
                HEADLINES[3].row
            )
        );
        for name in Part::all()
            .filter(|part| *part != Part::Cached)
            .map(Part::name)
        {
            assert_eq!(block(copy.path(), PAGE, &name), block(root(), PAGE, &name));
        }
        let headlines = block(copy.path(), README, HEADLINE);
        assert!(headlines.contains(&format!("| {} {cells}", HEADLINES[3].name)));
    }

    #[test]
    fn a_part_from_another_computer_names_it() {
        let copy = copy_of_the_files();
        write_part(copy.path(), OTHER_HARDWARE, Part::Cached).unwrap();
        assert!(block(copy.path(), PAGE, "cached").contains(OTHER_HARDWARE));
        let headlines = block(copy.path(), README, HEADLINE);
        let mark = headlines
            .lines()
            .find_map(|it| it.strip_suffix(OTHER_HARDWARE))
            .unwrap();
        assert!(headlines.contains(&format!("| {} {mark}|", HEADLINES[3].name)));
        assert_eq!(headlines.matches(&format!(" {mark}|")).count(), 1);
    }

    #[test]
    fn nothing_is_written_if_the_readme_has_no_block() {
        let copy = copy_of_the_files();
        std::fs::write(copy.path().join(README), "no markers").unwrap();
        check(copy.path()).unwrap_err();
        write_part(copy.path(), OTHER_HARDWARE, Part::Many).unwrap_err();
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
