//! Settings of a volume that change online.

use super::words::words;

words! {
    /// When a write is acknowledged.
    #[derive(Default, clap::ValueEnum)]
    pub enum Writes {
        /// When it is on the disk. A power cut loses no acknowledged write, but each write waits for the disk
        #[default]
        Durable => "durable",
        /// When this server has received it. This is fast, but a power cut loses writes that the guest has not flushed
        Cached => "cached",
    }
}

impl Writes {
    /// A description of the mode and its trade-off.
    pub fn in_words(self) -> &'static str {
        match self {
            Self::Durable => {
                "durable (a power cut loses no acknowledged write; each write waits for the disk)"
            }
            Self::Cached => {
                "cached (fast; a power cut of this server loses writes that guests have not flushed)"
            }
        }
    }
}

impl From<pool_model::Writes> for Writes {
    fn from(writes: pool_model::Writes) -> Self {
        match writes {
            pool_model::Writes::Durable => Self::Durable,
            pool_model::Writes::Cached => Self::Cached,
        }
    }
}

impl From<Writes> for pool_model::Writes {
    fn from(writes: Writes) -> Self {
        match writes {
            Writes::Durable => Self::Durable,
            Writes::Cached => Self::Cached,
        }
    }
}
