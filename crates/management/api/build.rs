//! Tells the crate how far the compiler optimizes, which only a build script can see.

fn main() {
    let level = std::env::var("OPT_LEVEL").unwrap_or_default();
    println!("cargo::rustc-env=RINGFENCE_OPT_LEVEL={level}");
    println!("cargo::rerun-if-changed=build.rs");
}
