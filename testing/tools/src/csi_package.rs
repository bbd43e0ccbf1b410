//! The image and the manifests of `ringfence-csi`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::checkout::{build_programs, root, static_triple};
use crate::container_image;

/// Builds the driver with a profile of cargo. Returns the image archive and the manifests, which are written to `out`.
///
/// # Errors
/// The driver does not build, or a file cannot be written.
pub fn make(profile: &str, version: &str, out: &Path) -> Result<[PathBuf; 2]> {
    let programs = build_programs(
        profile,
        Some(&static_triple()?),
        &["csi"],
        &["ringfence-csi"],
    )?;
    // A tag has no `~` and no `+`.
    let tag = version.replace(['~', '+'], "-");
    let image = out.join(format!(
        "ringfence-csi_{tag}_{}.tar",
        std::env::consts::ARCH
    ));
    container_image::write(
        &image,
        &format!("localhost/ringfence-csi:{tag}"),
        &programs.join("ringfence-csi"),
    )?;
    let manifests = out.join("ringfence-csi.yaml");
    let text = fs::read_to_string(root().join("packaging/kubernetes/ringfence-csi.yaml"))?;
    fs::write(&manifests, text.replace("@VERSION@", &tag))?;
    Ok([image, manifests])
}
