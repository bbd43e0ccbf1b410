//! Gives the dependencies the same features in the tests of every crate. It has no code.
//!
//! Cargo chooses features anew for each `cargo test -p CRATE`, and compiles everything again that gets other ones. This crate's
//! manifest names the features that `cargo test --workspace` chooses, and the other crates have it as a dev-dependency. A release
//! does not use it. `cargo xtask test --only features` says what is missing here.
