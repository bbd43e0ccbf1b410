//! Loads and stores the JSON files of the state directory.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use api::failure::Failure;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::worker;

/// A larger file is neither read nor written. Real files are far smaller.
const MAX_BYTES: u64 = 256 << 20;

/// A file of the state directory that holds a `T` as JSON. Each file is declared once, as a constant.
///
/// A missing file is `None`. The caller chooses what happens with a file that cannot be used: [`load`](Self::load) fails,
/// [`load_or_ignore`](Self::load_or_ignore) logs a warning, and [`read`](Self::read) returns the reason.
pub struct StateFile<T> {
    /// Its name in the state directory.
    pub name: &'static str,
    advice: Option<&'static str>,
    version: Option<u32>,
    layout: Layout,
    uses_reserve: bool,
    is_queued: bool,
    quotes_errors: bool,
    content: PhantomData<fn() -> T>,
}

/// How the JSON is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// Without white space.
    Compact,
    /// One value on each line.
    Indented,
    /// Indented, and with a newline at the end.
    Text,
}

/// Why a file cannot be used.
#[derive(Debug)]
pub enum Unusable {
    /// The file system has returned an error.
    Io(io::Error),
    /// The file is empty, too large or damaged, or it has another version.
    Content(String),
}

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => error.fmt(f),
            Self::Content(why) => f.write_str(why),
        }
    }
}

#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

impl<T: Serialize + DeserializeOwned> StateFile<T> {
    /// A file that is indented, has no version, and may contain secrets.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            advice: None,
            version: None,
            layout: Layout::Indented,
            uses_reserve: true,
            is_queued: false,
            quotes_errors: false,
            content: PhantomData,
        }
    }

    /// What the operator is told if the file cannot be used.
    pub const fn advice(mut self, advice: &'static str) -> Self {
        self.advice = Some(advice);
        self
    }

    /// `T` has a field `version`, and only this value is accepted.
    pub const fn version(mut self, version: u32) -> Self {
        self.version = Some(version);
        self
    }

    /// How the JSON is written.
    pub const fn layout(mut self, layout: Layout) -> Self {
        self.layout = layout;
        self
    }

    /// The daemon can do without the file, so writing it does not use the [reserve](super::room).
    pub const fn expendable(mut self) -> Self {
        self.uses_reserve = false;
        self
    }

    /// All its writes go through the [worker], in order. So [`write`](Self::write) waits for a limited time, and can be mixed
    /// with [`write_soon`](Self::write_soon). A write that has timed out is still made when the disk returns.
    pub const fn queued(mut self) -> Self {
        self.is_queued = true;
        self
    }

    /// The file has no secrets, so an error may quote from it. Otherwise an error names only the line.
    pub const fn without_secrets(mut self) -> Self {
        self.quotes_errors = true;
        self
    }

    /// Its path in the directory `state`.
    pub fn path(&self, state: &Path) -> PathBuf {
        state.join(self.name)
    }

    /// Reads the file.
    ///
    /// # Errors
    /// Why it cannot be used.
    pub fn read(&self, state: &Path) -> Result<Option<T>, Unusable> {
        let file = match File::open(self.path(state)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(Unusable::Io)?,
        };
        let mut bytes = Vec::new();
        check_size(file.metadata().map_err(Unusable::Io)?.len()).map_err(Unusable::Content)?;
        let read = file.take(MAX_BYTES).read_to_end(&mut bytes);
        read.map_err(Unusable::Io)?;
        self.decode(&bytes).map(Some).map_err(Unusable::Content)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, String> {
        if bytes.is_empty() {
            return Err("it is empty".to_owned());
        }
        let damaged = |error: serde_json::Error| match self.quotes_errors {
            true => error.to_string(),
            false => format!("it is damaged at line {}", error.line()),
        };
        // The version comes first, because a newer one may have other fields.
        if let Some(supported) = self.version {
            let Versioned { version } = serde_json::from_slice(bytes).map_err(damaged)?;
            if version != supported {
                return Err(format!(
                    "it has version {version}, but this program supports version {supported}"
                ));
            }
        }
        serde_json::from_slice(bytes).map_err(damaged)
    }

    /// Reads a file without which the daemon must not continue.
    ///
    /// # Errors
    /// It cannot be used. The failure has the file's advice.
    pub fn load(&self, state: &Path) -> Result<Option<T>, Failure> {
        self.read(state).map_err(|why| self.unusable(state, why))
    }

    /// Reads the file. One that cannot be used is logged with its advice, and counts as missing.
    pub fn load_or_ignore(&self, state: &Path) -> Option<T> {
        self.read(state).unwrap_or_else(|why| {
            let (path, advice) = (self.path(state), self.advice.unwrap_or("it is ignored"));
            tracing::warn!(path = %path.display(), %why, "the file cannot be used; {advice}");
            None
        })
    }

    /// The failure of [`load`](Self::load), for a caller that finds a fault in the content.
    pub fn unusable(&self, state: &Path, why: impl fmt::Display) -> Failure {
        let path = self.path(state);
        let failure = Failure::failed(format!("{} cannot be used: {why}", path.display()));
        match self.advice {
            Some(advice) => failure.advise(advice),
            None => failure,
        }
    }

    /// Replaces the file in one step, durably. Only its owner can read it.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn write(&self, state: &Path, content: &T) -> io::Result<()> {
        let write = self.writing(state, content)?;
        match self.is_queued {
            true => worker::run(&self.path(state), worker::HANG_LIMIT, write),
            false => write(),
        }
    }

    /// As [`write`](Self::write), but it waits only briefly. After that the file is written in the background.
    ///
    /// # Errors
    /// Those of the file system, if they come in time. Later ones are logged.
    pub fn write_soon(&self, state: &Path, content: &T) -> io::Result<()> {
        worker::run_soon(&self.path(state), self.writing(state, content)?)
    }

    fn writing(
        &self,
        state: &Path,
        content: &T,
    ) -> io::Result<Box<dyn FnOnce() -> io::Result<()> + Send>> {
        let mut bytes = match self.layout {
            Layout::Compact => serde_json::to_vec(content)?,
            Layout::Indented | Layout::Text => serde_json::to_vec_pretty(content)?,
        };
        if self.layout == Layout::Text {
            bytes.push(b'\n');
        }
        check_size(bytes.len() as u64).map_err(io::Error::other)?;
        let (path, uses_reserve) = (self.path(state), self.uses_reserve);
        Ok(Box::new(move || match uses_reserve {
            true => super::replace(&path, &bytes),
            false => super::replace_if_room(&path, &bytes),
        }))
    }

    /// As [`write`](Self::write).
    ///
    /// # Errors
    /// A failure that names the file.
    pub fn store(&self, state: &Path, content: &T) -> Result<(), Failure> {
        self.write(state, content).map_err(|error| {
            let path = self.path(state);
            Failure::failed(format!("{} cannot be written: {error}", path.display()))
        })
    }
}

fn check_size(bytes: u64) -> Result<(), String> {
    match bytes <= MAX_BYTES {
        true => Ok(()),
        false => Err(format!("it is larger than {} MiB", MAX_BYTES >> 20)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Content {
        version: u32,
    }

    const FILE: StateFile<Content> = StateFile::new("a.json").version(1).advice("remove it");

    #[test]
    fn each_layout_is_read_back() {
        let state = tempfile::tempdir().unwrap();
        let state = state.path();
        assert_eq!(FILE.load(state), Ok(None));
        for (layout, text) in [
            (Layout::Compact, "{\"version\":1}"),
            (Layout::Indented, "{\n  \"version\": 1\n}"),
            (Layout::Text, "{\n  \"version\": 1\n}\n"),
        ] {
            let content = Content { version: 1 };
            FILE.layout(layout).store(state, &content).unwrap();
            assert_eq!(std::fs::read_to_string(FILE.path(state)).unwrap(), text);
            assert_eq!(FILE.load(state), Ok(Some(content)));
        }
    }

    #[test]
    fn an_unusable_file_is_explained_without_its_secrets() {
        let state = tempfile::tempdir().unwrap();
        let (state, path) = (state.path(), FILE.path(state.path()));
        let refused = |why: &str| {
            let failure = FILE.load(state).unwrap_err();
            let expected = format!("{} cannot be used: {why}", path.display());
            assert_eq!(failure.message, expected);
            assert_eq!(failure.advice.as_deref(), Some("remove it"));
            assert_eq!(FILE.load_or_ignore(state), None);
        };
        for (text, why) in [
            ("", "it is empty"),
            (
                r#"{"version":2,"new":0}"#,
                "it has version 2, but this program supports version 1",
            ),
            ("{}", "it is damaged at line 1"),
            ("{\"version\":1,\n\"SECRET\":0}", "it is damaged at line 2"),
        ] {
            std::fs::write(&path, text).unwrap();
            refused(why);
        }
        let quoted = FILE.without_secrets().load(state).unwrap_err();
        assert!(quoted.message.contains("SECRET"), "{quoted}");

        File::create(&path).unwrap().set_len(MAX_BYTES + 1).unwrap();
        refused("it is larger than 256 MiB");

        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        assert!(matches!(FILE.read(state), Err(Unusable::Io(_))));
    }
}
