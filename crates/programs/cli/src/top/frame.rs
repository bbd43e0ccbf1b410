//! One picture of `ringfence top`, which fits into the terminal.

use api::model::{Load, Work};
use api::plain::plain;
use api::size::HumanSize;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::output::latency;
use crate::progress::rounded;

/// How wide names are at least, where they are as long, before a column goes.
const NAMES_LEAST: usize = 30;
/// The lines of a list that are no rows: an empty one and the header.
const LIST_LINES: usize = 2;
/// Room for lists, in lines, below which there are no devices.
const ROOM_FOR_DEVICES: usize = 12;

/// A column of figures.
struct Column {
    header: &'static str,
    width: usize,
    /// The higher, the sooner it goes where there is no room.
    dispensable: u8,
    text: fn(&Work) -> String,
}

const COLUMNS: [Column; 9] = [
    column("LOAD", 6, 0, |work| format!("{:.2}", work.load)),
    column("OPS/S", 7, 1, |work| number(work.all.per_second)),
    column("READ/S", 9, 3, |work| bytes(work.read.bytes_per_second)),
    column("WRITTEN/S", 9, 4, |work| bytes(work.write.bytes_per_second)),
    column("P50", 5, 8, |work| latency(work.all.p50_us)),
    column("P99", 5, 2, |work| latency(work.all.p99_us)),
    column("QUEUE", 5, 7, |work| work.in_flight.to_string()),
    column("CONFLICTS", 9, 6, |work| work.conflicts.to_string()),
    column("ERRORS", 6, 5, |work| work.errors.to_string()),
];

const fn column(
    header: &'static str,
    width: usize,
    dispensable: u8,
    text: fn(&Work) -> String,
) -> Column {
    Column {
        header,
        width,
        dispensable,
        text,
    }
}

/// The picture, at most `width` columns wide and less than `height` lines high.
pub fn frame(load: &Load, width: usize, height: usize) -> String {
    let initiators = load.initiators.iter().map(|row| {
        let names = [plain(&row.volume).into(), plain(&row.initiator).into()];
        (names, &row.work)
    });
    let initiators: Vec<([String; 2], &Work)> = initiators.collect();
    let devices = load.devices.iter();
    let devices: Vec<(String, &Work)> = devices
        .map(|row| (plain(&row.device).into(), &row.work))
        .collect();

    let longest = |names: &mut dyn Iterator<Item = &String>| names.map(|name| name.width()).max();
    let volume = longest(&mut initiators.iter().map(|(names, _)| &names[0])).unwrap_or(0);
    let volume = volume.max("VOLUME".len());
    let initiator = longest(&mut initiators.iter().map(|(names, _)| &names[1])).unwrap_or(0);
    let device = longest(&mut devices.iter().map(|(name, _)| name)).unwrap_or(0);
    let wanted = (volume + 2 + initiator.max("INITIATOR".len())).max(device);

    let columns = fitting(width, wanted.min(NAMES_LEAST).min(width / 2));
    let taken: usize = columns.iter().map(|column| column.width + 2).sum();
    let names = wanted.min(width.saturating_sub(taken));
    let volume = volume.min(names / 2);
    let both = |[first, second]: &[String; 2]| {
        let second = ending(second, names.saturating_sub(volume + 2));
        format!("{}  {second}", padded(&beginning(first, volume), volume))
    };
    let line = |name: &str, text: &dyn Fn(&Column) -> String| {
        let mut line = padded(&beginning(name, names), names);
        for column in &columns {
            line += &format!("  {:>1$}", text(column), column.width);
        }
        line.trim_end().to_owned()
    };
    let list = |header: String, rows: Vec<(String, &Work)>, room: usize| {
        let limit = room.saturating_sub(LIST_LINES);
        if rows.is_empty() || limit == 0 {
            return Vec::new();
        }
        let mut lines = vec![String::new(), line(&header, &|column| column.header.into())];
        let shown = match rows.len() <= limit {
            true => limit,
            false => limit - 1,
        };
        let texts = rows.iter().take(shown);
        lines.extend(texts.map(|(name, work)| line(name, &|column| (column.text)(work))));
        if rows.len() > shown {
            lines.push(format!("and {} more", rows.len() - shown));
        }
        lines
    };

    let head = [Some(sum(load)), limited(load)].into_iter().flatten();
    let head = Vec::from_iter(head.map(|line| beginning(&line, width)));
    // The cursor needs a line too.
    let room = height.saturating_sub(head.len() + 1);
    let for_devices = match room < ROOM_FOR_DEVICES {
        true => 0,
        false => (devices.len() + LIST_LINES).min(room / 3),
    };
    let header = both(&["VOLUME".into(), "INITIATOR".into()]);
    let rows = initiators.iter().map(|(names, work)| (both(names), *work));
    let initiators = list(header, rows.collect(), room - for_devices);
    let for_devices = match for_devices {
        0 => 0,
        _ => room - initiators.len(),
    };
    let devices = list("DEVICE".into(), devices, for_devices);
    [head, initiators, devices].concat().join("\n")
}

/// The columns that there is room for beside names of this width.
fn fitting(width: usize, names: usize) -> Vec<&'static Column> {
    let mut columns: Vec<&Column> = COLUMNS.iter().collect();
    let taken = |columns: &[&Column]| columns.iter().map(|column| column.width + 2).sum::<usize>();
    while names + taken(&columns) > width && columns.len() > 1 {
        let most = columns.iter().map(|column| column.dispensable).max();
        columns.retain(|column| Some(column.dispensable) != most);
    }
    columns
}

fn sum(load: &Load) -> String {
    let time = load.at.strftime("%H:%M:%S UTC");
    let volumes = || load.volumes.iter().map(|row| &row.work);
    if volumes().next().is_none() {
        return format!("{time}  no I/O on any volume");
    }
    format!(
        "{time}  {} operations/s, {}/s read, {}/s written",
        number(volumes().map(|work| work.all.per_second).sum()),
        bytes(volumes().map(|work| work.read.bytes_per_second).sum()),
        bytes(volumes().map(|work| work.write.bytes_per_second).sum()),
    )
}

fn limited(load: &Load) -> Option<String> {
    let limited = load.volumes.iter().filter(|row| row.rate_limited);
    let names = api::names::first_few(limited.map(|row| row.volume.as_str()));
    (!names.is_empty()).then(|| format!("slowed down by their rate limits: {}", plain(&names)))
}

fn number(number: f64) -> String {
    match number {
        0.0 => "0".into(),
        0.0..10.0 => format!("{number:.1}"),
        _ => format!("{number:.0}"),
    }
}

fn bytes(bytes: u64) -> String {
    HumanSize(rounded(bytes)).to_string()
}

/// As much of the beginning as fits.
fn beginning(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let mut left = width.saturating_sub(1);
    let fits = |c: &char| match left.checked_sub(c.width().unwrap_or(0)) {
        Some(rest) => {
            left = rest;
            true
        }
        None => false,
    };
    let mut shown: String = text.chars().take_while(fits).collect();
    shown.extend((width > 0).then_some('…'));
    shown
}

/// As much of the end as fits: there an initiator's name says whose it is.
fn ending(text: &str, width: usize) -> String {
    let reversed: String = text.chars().rev().collect();
    beginning(&reversed, width).chars().rev().collect()
}

fn padded(text: &str, width: usize) -> String {
    format!("{text}{}", " ".repeat(width.saturating_sub(text.width())))
}

/// What is drawn in the place of the picture before, below what else the terminal shows.
#[derive(Debug, Default)]
pub struct Screen {
    lines: usize,
}

impl Screen {
    /// The text that draws `frame`, without its last line end.
    pub fn draw(&mut self, frame: &str) -> String {
        let back = match self.lines {
            0 => String::new(),
            lines => format!("\x1b[{lines}F"),
        };
        self.lines = frame.lines().count();
        format!("{back}{}\x1b[J", frame.replace('\n', "\x1b[K\n") + "\x1b[K")
    }
}

#[cfg(test)]
mod tests {
    use api::model::{DeviceLoad, InitiatorLoad, Rate, VolumeLoad};
    use jiff::Timestamp;

    use super::*;

    fn work(load: f64) -> Work {
        let rate = |per_second: f64| Rate {
            per_second,
            bytes_per_second: per_second as u64 * 4096,
            p50_us: Some(load * 100.0),
            p99_us: Some(load * 1000.0),
        };
        Work {
            load,
            in_flight: 3,
            conflicts: 1,
            errors: 0,
            all: rate(load * 1500.0),
            read: rate(load * 1000.0),
            write: rate(load * 500.0),
            flush: Rate::default(),
        }
    }

    fn load() -> Load {
        let initiator = |volume: &str, initiator: &str, load| InitiatorLoad {
            volume: volume.into(),
            initiator: initiator.into(),
            work: work(load),
        };
        let device = |name: &str, load| DeviceLoad {
            device: name.into(),
            work: work(load),
        };
        Load {
            at: Timestamp::UNIX_EPOCH,
            seconds: 1.0,
            volumes: vec![VolumeLoad {
                volume: "shared".into(),
                rate_limited: false,
                work: work(13.0),
            }],
            initiators: vec![
                initiator("shared", "iqn.2026-11.com.example:vm1", 12.5),
                initiator("shared", "iqn.2026-11.com.example:vm2", 0.5),
                initiator("logs", "iqn.x:\u{1b}[2Jgone", 0.01),
            ],
            devices: vec![device("disk1", 3.0), device("disk2", 2.0)],
        }
    }

    #[test]
    fn what_there_is_no_room_for_goes_by_importance() {
        let sizes = [(usize::MAX, usize::MAX), (80, 24), (40, 14), (20, 6)];
        let pictures = sizes.map(|(width, height)| frame(&load(), width, height));
        insta::assert_snapshot!(pictures.join("\n======\n"));
        for width in 1..150 {
            for height in 1..20 {
                let picture = frame(&load(), width, height);
                assert!(picture.lines().count() < height.max(2), "{picture}");
                let widest = picture.lines().map(UnicodeWidthStr::width).max();
                assert!(widest.unwrap() <= width.max(11), "{width}:\n{picture}");
            }
        }
    }

    #[test]
    fn a_rate_limit_is_named_as_the_cause_of_a_wait() {
        let mut load = load();
        load.volumes[0].rate_limited = true;
        let picture = frame(&load, 80, 8);
        assert_eq!(
            picture.lines().nth(1),
            Some("slowed down by their rate limits: shared")
        );
        assert!(picture.lines().count() < 8, "{picture}");
    }

    #[test]
    fn nobody_is_told_of_where_there_is_nobody() {
        let idle = Load {
            volumes: vec![],
            initiators: vec![],
            devices: vec![],
            ..load()
        };
        let text = frame(&idle, 80, 24);
        assert_eq!(text, "00:00:00 UTC  no I/O on any volume");
    }

    #[test]
    fn a_picture_takes_the_place_of_the_one_before() {
        let mut screen = Screen::default();
        assert_eq!(screen.draw("a\nb"), "a\x1b[K\nb\x1b[K\x1b[J");
        assert_eq!(screen.draw("c"), "\x1b[2Fc\x1b[K\x1b[J");
        assert_eq!(screen.draw("d"), "\x1b[1Fd\x1b[K\x1b[J");
    }

    #[test]
    fn times_take_five_columns() {
        let told = [0.4, 999.0, 1234.0, 99_900.0, 2e6, 1e8].map(|us| latency(Some(us)));
        assert_eq!(told, ["0us", "999us", "1.2ms", "100ms", "2.0s", "100s"]);
        assert_eq!(latency(None), "-");
    }
}
