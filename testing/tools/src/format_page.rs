//! Compares the tables of `docs/on-disk-format.md` with the offsets in the code.

const DOC: &str = include_str!("../../../docs/on-disk-format.md");

/// The offsets of the table below `heading`, with the first words of each field.
fn table(heading: &str) -> Vec<(String, String)> {
    let Some(start) = DOC.find(&format!("\n{heading}\n")) else {
        panic!("the page has no heading {heading}")
    };
    let after = start + heading.len() + 2;
    let end = DOC[after..].find("\n#").map_or(DOC.len(), |at| after + at);
    DOC[after..end]
        .lines()
        .skip_while(|line| !line.starts_with("| offset"))
        .skip(2)
        .take_while(|line| line.starts_with('|'))
        .map(|line| {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            (cells[1].to_owned(), cells[3].to_owned())
        })
        .collect()
}

/// Checks that the table below `heading` has exactly these offsets. Each has the first words of its field.
///
/// # Panics
/// If the table differs.
pub fn assert_offsets(heading: &str, fields: &[(usize, &str)]) {
    let rows = table(heading);
    for (offset, field) in fields {
        assert!(
            rows.iter()
                .any(|(at, text)| *at == offset.to_string() && text.starts_with(field)),
            "{heading}: no row for {field} at {offset} in {rows:?}"
        );
    }
    let numbered = rows.iter().filter(|(at, _)| at.parse::<u64>().is_ok());
    assert_eq!(
        numbered.count(),
        fields.len(),
        "{heading}: every row is checked"
    );
}
