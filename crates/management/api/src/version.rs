//! The version of this program, and how it was built.

use std::sync::LazyLock;

/// The version number.
pub const NUMBER: &str = env!("CARGO_PKG_VERSION");

/// Whether this program was built without optimization, as by `cargo build` or `cargo demo`.
pub const IS_UNOPTIMIZED: bool = matches!(env!("RINGFENCE_OPT_LEVEL").as_bytes(), b"0");

/// What an unoptimized daemon says in its log.
pub const UNOPTIMIZED: &str = "this daemon was built without optimization, and is many times slower than a release. For real use, \
    install the package, or build it with 'cargo build --release'";

/// A version number for people. It says if the build is not optimized.
pub fn describe(number: &str, is_unoptimized: bool) -> String {
    match is_unoptimized {
        true => format!("{number} (unoptimized build)"),
        false => number.to_owned(),
    }
}

/// What `--version` prints after the program's name.
pub fn own() -> &'static str {
    static OWN: LazyLock<String> = LazyLock::new(|| describe(NUMBER, IS_UNOPTIMIZED));
    &OWN
}
