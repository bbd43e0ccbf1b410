//! How a server opens a connection to a portal of another server. The portal recognizes it without knowing the rest of the
//! protocol.

use std::time::Duration;

/// How a connection of another server begins. The TLS handshake follows. No iSCSI login has this first byte.
pub const TLS_OPENING: &[u8] = b"RINGFENCE-HEAD 2\n";

/// How a connection of another server begins in versions up to 00fb285. A signed or encrypted line follows.
pub const OPENING: &[u8] = b"RINGFENCE-HEAD 1\n";

/// The longest line in bytes.
pub const LINE_MAX_BYTES: u64 = 256 * 1024;

/// A proof counts for this long. A standby sends one every second.
pub const VALID: Duration = Duration::from_secs(5);

/// How a standby begins a connection that carries a guest's. It waits for [`TUNNEL_READY`], and then begins TLS.
pub const TUNNEL_OPENING: &[u8] = b"RINGFENCE-TUNNEL 1\n";

/// The active server's answer to [`TUNNEL_OPENING`].
pub const TUNNEL_READY: u8 = b'\n';
