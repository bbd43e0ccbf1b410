//! How a tunnel begins. The standby sends one line, and the active server answers whether it accepts the guest's connection.

use std::io;

use api::failure::Failure;
use serde::Serialize;

use crate::channel::{Channel, unreachable};
use crate::origin::Opening;
use crate::stream::Handshaken;

/// Accepts the guest connections that standbys forward.
pub trait Entrance: Send + Sync + 'static {
    /// Answers a standby's request for a tunnel, with [`Opened::accept`] or with a failure. It may block.
    fn enter(&self, channel: Channel, opening: Opening) -> io::Result<()>;
}

/// A tunnel that both servers have agreed on, and that is not registered with a reactor yet.
pub struct Opened(pub(super) Handshaken);

impl Opened {
    /// Opens a tunnel from the standby's side: sends `opening` to `server`, and waits for the answer.
    pub fn ask(
        mut channel: Channel,
        server: &str,
        opening: &impl Serialize,
    ) -> Result<Self, Failure> {
        channel.ask::<()>(server, opening)?;
        Handshaken::new(channel, true)
            .map(Self)
            .map_err(|error| unreachable(server, &error))
    }

    /// Accepts a tunnel on the active server. The active server sends no frame before the standby has sent one. So the standby
    /// never reads a frame together with this answer, which would lose the frame in the line buffer.
    pub fn accept(mut channel: Channel) -> io::Result<Self> {
        channel.send(&Ok::<(), Failure>(()))?;
        Handshaken::new(channel, true).map(Self)
    }
}
