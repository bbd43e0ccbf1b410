//! Names and numbers that both ends of a connection must know.

/// The state directory when none is named.
pub const DEFAULT_STATE: &str = "/var/lib/ringfence";

/// The name of the socket in the state directory.
pub const SOCKET_NAME: &str = "control.sock";

/// The port of a portal that names none (RFC 7143, IANA).
pub const DEFAULT_PORT: u16 = 3260;

/// The port of an NVMe/TCP portal that names none. Discovery is there too.
pub const DEFAULT_NVME_PORT: u16 = 4420;

/// The most NVMe portals of one server. The pool's addresses can have as many more.
pub const NVME_PORTALS_MAX: u16 = 16;

/// The target ports of the first server are below this number, those of the second one below twice as much, and so on.
pub const TARGET_PORTS_PER_SERVER: u16 = 1000;

/// The port where none is named.
pub const DEFAULT_API_PORT: u16 = 3262;

/// The port where none is named.
pub const DEFAULT_HTTP_PORT: u16 = 3263;

/// The port of the links between servers, where none is named.
pub const DEFAULT_LINK_PORT: u16 = 3264;

/// The TCP port on which a pool receives replicas from other sites.
pub const DEFAULT_SITE_PORT: u16 = 3265;

/// The folder of the state directory with the event logs of tenants.
pub const TENANT_LOGS: &str = "tenants";

/// How long a client's certificate is valid, and a server's that `certificate issue` makes.
pub const DEFAULT_CERTIFICATE_DAYS: u32 = 825;
