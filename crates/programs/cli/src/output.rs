//! Tables and lists of fields, for people.

use std::time::Duration;

use api::plain::plain;
use api::server_path::for_people;
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

/// Safe for a terminal, and with the paths of other servers as people write them.
fn shown(text: &str) -> String {
    plain(&for_people(text)).into_owned()
}

/// Tells the operator something that does not make the command fail. It goes to stderr, so that it is seen with `--json` too.
pub fn warn(text: &str) {
    eprintln!("warning: {}", shown(text));
}

/// A table with `header`; the columns named in `right` are numbers.
pub fn table(
    header: &[&str],
    right: &[usize],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    let mut table = Table::new();
    table
        .load_preset(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header.iter().copied());
    for row in rows {
        table.add_row(row.iter().map(|cell| shown(cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    for index in right {
        if let Some(column) = table.column_mut(*index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    trimmed(&table)
}

/// Names and values below each other.
pub fn fields(rows: &[(&str, String)]) -> String {
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let lines = rows
        .iter()
        .map(|(name, value)| format!("{name:<width$}  {}", shown(value)));
    let lines = lines.map(|line| line.trim_end().to_owned());
    lines.collect::<Vec<_>>().join("\n")
}

/// Several lines of [`fields`] with one name.
pub fn under(name: &'static str, lines: Vec<String>) -> Vec<(&'static str, String)> {
    let names = [name].into_iter().chain(std::iter::repeat(""));
    names.zip(lines).collect()
}

/// A list of names, or a dash.
pub fn names(names: &[String]) -> String {
    if names.is_empty() {
        "-".to_owned()
    } else {
        names.join(",")
    }
}

/// A number with its noun, like `1 copy` or `2 copies`.
pub fn counted(count: usize, one: &str, several: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { several })
}

/// A latency, such as `870us`, `1.2ms`, `35ms`, `2.0s`.
pub fn latency(microseconds: Option<f64>) -> String {
    let Some(microseconds) = microseconds else {
        return "-".into();
    };
    let time = Duration::from_secs_f64(microseconds / 1e6);
    match time.as_micros() {
        0..1000 => format!("{microseconds:.0}us"),
        1000..10_000 => format!("{:.1}ms", microseconds / 1e3),
        10_000..1_000_000 => format!("{:.0}ms", microseconds / 1e3),
        1_000_000..10_000_000 => format!("{:.1}s", microseconds / 1e6),
        _ => format!("{:.0}s", microseconds / 1e6),
    }
}

fn trimmed(table: &Table) -> String {
    let text = table.to_string();
    text.lines()
        .map(str::trim_end)
        .collect::<Vec<_>>()
        .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_line_up_and_have_no_trailing_blanks() {
        let rows = [("a", "1"), ("long-name", "12345")];
        let text = table(
            &["NAME", "SIZE", "STATE"],
            &[1],
            rows.map(|(name, size)| vec![name.to_owned(), size.to_owned(), "online".to_owned()]),
        );
        insta::assert_snapshot!(text, @r"
        NAME        SIZE  STATE
        a              1  online
        long-name  12345  online
        ");
        let forged = "iqn.x:a\niqn.x:b  rw\u{1b}[2J".to_owned();
        let text = table(
            &["INITIATOR", "ACCESS"],
            &[],
            [vec![forged.clone(), "ro".to_owned()]],
        );
        insta::assert_snapshot!(text, @r"
        INITIATOR                      ACCESS
        iqn.x:a\niqn.x:b  rw\u{1b}[2J  ro
        ");
        assert_eq!(fields(&[("Name", forged)]).lines().count(), 1);
        insta::assert_snapshot!(fields(&[("Name", "x".into()), ("Devices", names(&[]))]), @r"
        Name     x
        Devices  -
        ");
    }
}
