//! Where an image goes. A file gets its name only when it is complete and on the disk, and never replaces another.

use std::fs::File;
use std::io::{self, IsTerminal, Seek, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use api::failure::{Code, Failure};
use tempfile::NamedTempFile;

/// A file gets holes in place of so many zeroes.
pub(super) static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

pub(super) enum Target {
    /// Standard output, without the buffer that looks for lines.
    Stream(File),
    File {
        partial: NamedTempFile,
        path: PathBuf,
    },
}

pub(super) fn not_written(error: io::Error) -> Failure {
    Failure::failed(match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            format!("the image cannot be written, because its directory is full: {error}")
        }
        _ => format!("the image cannot be written: {error}"),
    })
}

pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

impl Target {
    /// `name` is that of the file if `given` is a directory. Only the user can read the file, because it has a guest's data.
    pub(super) fn open(given: &Path, name: &str) -> Result<Self, Failure> {
        if given == Path::new("-") {
            if io::stdout().is_terminal() {
                return Err(Failure::usage("an image is not written to a terminal")
                    .advise("name a file, or redirect the output"));
            }
            return Ok(Self::Stream(
                io::stdout()
                    .as_fd()
                    .try_clone_to_owned()
                    .map_err(not_written)?
                    .into(),
            ));
        }
        let is_directory = given.is_dir() || given.as_os_str().as_encoded_bytes().ends_with(b"/");
        let path = if is_directory {
            given.join(name)
        } else {
            given.to_owned()
        };
        if path.symlink_metadata().is_ok() {
            return Err(Failure::refused(format!("{} already exists", path.display()))
                .with_code(Code::Exists)
                .advise("it may be an earlier backup, so choose another name; to keep a chain together, create a directory with mkdir, and \
                    name that; for a device or a pipe, use '-' and redirect the output"));
        }
        let directory = directory_of(&path);
        let partial = tempfile::Builder::new()
            .prefix(&format!("{}.", crate::backup_file::file_name(name)))
            .suffix(".partial")
            .tempfile_in(directory);
        let partial = partial.map_err(|error| {
            let failure = Failure::failed(format!(
                "no file can be created in {}: {}",
                directory.display(),
                if error.kind() == io::ErrorKind::NotFound {
                    "there is no such directory".to_owned()
                } else {
                    error.kind().to_string()
                }
            ));
            match crate::place::split(given).0 {
                Some(_) => failure.advise("SERVER:/path is only for devices; to write the image on another computer, use '-' and a pipe to ssh"),
                None => failure,
            }
        })?;
        Ok(Self::File { partial, path })
    }

    /// `None` for standard output.
    pub(super) fn path(&self) -> Option<&Path> {
        match self {
            Self::Stream(_) => None,
            Self::File { path, .. } => Some(path),
        }
    }

    pub(super) fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = match self {
            Self::Stream(stream) => return stream.write_all(bytes),
            Self::File { partial, .. } => partial.as_file_mut(),
        };
        let are_zero = Vec::from_iter(bytes.chunks(ZEROES.len()).map(|part| *part == ZEROES));
        let mut rest = bytes;
        for run in are_zero.chunk_by(|one, next| one == next) {
            let part;
            (part, rest) = rest.split_at(rest.len().min(run.len() * ZEROES.len()));
            match run[0] {
                true => file.seek_relative(part.len() as i64)?,
                false => file.write_all(part)?,
            }
        }
        Ok(())
    }

    pub(super) fn put_zeroes(&mut self, length_bytes: u64) -> io::Result<()> {
        match self {
            Self::Stream(stream) => {
                let mut starts = (0..length_bytes).step_by(ZEROES.len());
                starts.try_for_each(|start| {
                    stream.write_all(
                        &ZEROES[..(length_bytes - start).min(ZEROES.len() as u64) as usize],
                    )
                })
            }
            Self::File { partial, .. } => partial.seek_relative(length_bytes.cast_signed()),
        }
    }

    /// Returns the path of the file. `check` reads it from the disk before it gets that name.
    pub(super) fn finish(
        self,
        check: impl FnOnce(&File) -> Result<(), Failure>,
    ) -> Result<Option<PathBuf>, Failure> {
        let Self::File { mut partial, path } = self else {
            return Ok(None);
        };
        let mut store = || -> io::Result<()> {
            let length = partial.stream_position()?;
            partial.as_file().set_len(length)?;
            partial.as_file().sync_all()?;
            // It is only advice. A file system that ignores it lets `check` read from the cache.
            let _ = rustix::fs::fadvise(partial.as_file(), 0, None, rustix::fs::Advice::DontNeed);
            partial.rewind()
        };
        store().map_err(not_written)?;
        check(partial.as_file())?;
        let name = || -> io::Result<()> {
            partial.persist_noclobber(&path)?;
            File::open(directory_of(&path))?.sync_all()
        };
        name().map_err(not_written)?;
        Ok(Some(path))
    }
}

impl Write for Target {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
