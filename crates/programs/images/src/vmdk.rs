//! A flat VMDK image: a descriptor that names the files with its data. The crate `imago` reads it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use imago::vmdk::Vmdk;
use imago::{FormatAccess, FormatDriverBuilder, PermissiveImplicitOpenGate};

use crate::mapped::Mapped;
use crate::{Source, in_linked_file, invalid, kind, raw, unsupported};

/// Opens the image whose descriptor is `file`, at `path`. The files that it names are opened only if `may_open_linked`.
///
/// # Errors
/// It is no flat VMDK image, is damaged, or a file with its data cannot be used.
pub fn open(file: File, path: &Path, may_open_linked: bool) -> io::Result<Box<dyn Source>> {
    match kind::of(&file)? {
        Some(kind::VMDK_DESCRIPTOR) => {}
        Some(other) if other.way == kind::Way::Convert("vmdk") => {
            return Err(unsupported(format!("it is {}", other.name)));
        }
        _ => return Err(invalid("it is not a VMDK image")),
    }
    let mut text = Vec::new();
    file.take(kind::DESCRIPTOR_LIMIT_BYTES)
        .read_to_end(&mut text)?;
    let text = String::from_utf8_lossy(&text);
    for (name, _) in kind::extents(&text) {
        if !may_open_linked {
            return Err(unsupported(format!(
                "its data is in the file {name:?}, which is opened only with --linked-files"
            )));
        }
        // This refuses a pipe, and the disk of a running guest.
        let linked = path.parent().unwrap_or(path).join(name.trim());
        raw::open(&linked).map_err(|error| in_linked_file(&linked, error))?;
    }
    if !may_open_linked {
        return Err(unsupported("a VMDK image is read only with --linked-files"));
    }
    let image = Vmdk::<imago::file::File>::builder_path(path)
        .open(PermissiveImplicitOpenGate::default())
        .map_err(|error| unsupported(error.to_string()))?;
    Ok(Box::new(Mapped::new(FormatAccess::new(image))?))
}
