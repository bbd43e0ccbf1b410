//! Files of the documentation that tests generate from the code, in whole or in part.

use crate::checkout::root;

/// Checks that the file `name` of the checkout is what `generate` makes of its present text. With `UPDATE_DOCS=1` it rewrites the
/// file instead.
///
/// # Panics
/// When the file is out of date, or cannot be written.
#[track_caller]
pub fn assert_current(name: &str, generate: impl FnOnce(&str) -> String) {
    let path = root().join(name);
    // A missing file is out of date too.
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    let current = generate(&committed);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        let written = std::fs::write(&path, current);
        assert!(written.is_ok(), "{name} cannot be written: {written:?}");
    } else {
        assert!(
            committed == current,
            "{name} is out of date: run 'cargo xtask generate'"
        );
    }
}
