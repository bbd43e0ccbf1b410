//! What a command is, and the macros that define all of them.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use schemars::{Schema, SchemaGenerator};

use super::{Answer, Reply, Request};
use crate::failure::Failure;

/// A request with its arguments. `commands!` implements this from a definition like:
///
/// ```text
/// /// Renames a volume.
/// VolumeRename { name: String, new_name: String } -> model::Volume,
/// route: POST "/volumes/{name}/rename", role: Operate, runs_on: Serving;
/// ```
///
/// The definition gives the struct, its variant of [`Request`], its HTTP route and its entry in the OpenAPI document. A command
/// without `route` has no address of its own. An optional `rules: { ... }` overrides the methods below. The daemon does not
/// compile until it [handles](super::Handle) the command.
pub trait Command: Into<Request> {
    /// What the daemon answers.
    type Reply: Reply;
    /// [`Serving`], [`AnyServer`] or [`ThisServer`].
    type RunsOn: RunsOn;
    /// The part of the definition that does not depend on arguments.
    const DEFINITION: Definition;

    /// What these arguments ask for that no token may, as in "files can be created". A token must not amount to a root shell.
    fn only_local(&self) -> Option<&'static str> {
        None
    }

    /// The certificate role that may send this, and the domain that it concerns. `None`: the agent port refuses it.
    fn for_certificates(&self) -> Option<(CertificateRole, Option<&str>)> {
        None
    }

    /// The oldest version of the link between servers over which a standby passes this on. It refuses the command if the active
    /// server has an older one.
    fn link_version(&self) -> u8 {
        1
    }

    /// Whether it can cut off guests that it does not name, or keep them from fencing. Clients then ask for its
    /// [`Warnings`](super::commands::Warnings) first.
    fn has_warnings(&self) -> bool {
        false
    }

    /// The paths in the arguments. With a token, each must be an unused disk of the server.
    fn disks(&self) -> &[PathBuf] {
        &[]
    }
}

/// What is the same for every use of a command.
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// The name of its struct.
    pub name: &'static str,
    /// Who may send it.
    pub role: AccessRole,
    /// Its address in the HTTP API.
    pub route: Option<Route>,
}

impl Definition {
    /// Whether it can have an idempotency key. Keys are stored in the pool, and are not for requests that carry data.
    pub fn takes_key(&self) -> bool {
        let excluded = [
            "Keyed",
            "Warnings",
            "PoolImport",
            "PoolExport",
            "SnapshotRead",
            "TransferWrite",
            // A stored answer would say nothing about the writes since.
            "TransferFlush",
            "TransferResume",
        ];
        // The other commands of an admin carry secrets, or must work without a pool.
        let is_of_tenants = self.role == AccessRole::Admin && self.name.starts_with("Tenant");
        (is_of_tenants || matches!(self.role, AccessRole::Volumes | AccessRole::Operate))
            && !excluded.contains(&self.name)
    }

    /// Its name in JSON: `volume-rename` for `VolumeRename`.
    pub fn op(&self) -> String {
        let mut op = String::new();
        for letter in self.name.chars() {
            if letter.is_ascii_uppercase() && !op.is_empty() {
                op.push('-');
            }
            op.push(letter.to_ascii_lowercase());
        }
        op
    }
}

/// A command's address in the HTTP API.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The HTTP method.
    pub method: HttpMethod,
    /// The path below `/api/v1`. Names in braces are fields of the command.
    pub path: &'static str,
    /// Makes the schema of the command's fields.
    pub request_schema: fn(&mut SchemaGenerator) -> Schema,
    /// Makes the schema of the reply.
    pub reply_schema: fn(&mut SchemaGenerator) -> Schema,
    /// Turns the answer into the body of the response: what `--json` prints, or null.
    pub body: fn(Answer) -> Result<serde_json::Value, Failure>,
}

/// The HTTP methods of the API. `GET` changes nothing.
#[allow(missing_docs, clippy::upper_case_acronyms)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpMethod {
    GET,
    POST,
    PUT,
    DELETE,
}

/// Who may send a command over HTTP. A user of the control socket may send every command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRole {
    /// Any token, or a local program without one.
    Read,
    /// A token with the role `volumes`, or a higher one.
    Volumes,
    /// A token with the role `operate` or `admin`.
    Operate,
    /// A token with the role `admin`.
    Admin,
    /// Nobody. The text says what is possible only on the server.
    Local(&'static str),
    /// Nobody. The command is for other daemons, at the agent port.
    Certificate,
}

/// What a client certificate is good for, at the agent port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateRole {
    /// To look at domains, and to fence and unfence their members: a fence agent.
    Fence,
    /// To ask for the votes of this daemon as a quorum device: the server of another pool.
    Quorum,
}

impl fmt::Display for CertificateRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CertificateRole::Fence => "fence",
            CertificateRole::Quorum => "quorum",
        })
    }
}

impl FromStr for CertificateRole {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "fence" => Ok(CertificateRole::Fence),
            "quorum" => Ok(CertificateRole::Quorum),
            _ => Err(format!(
                "{text:?} is not a certificate role: the roles are fence and quorum"
            )),
        }
    }
}

/// Which servers carry a command out.
pub trait RunsOn {
    /// Whether an active server withholds the answer once it may have lost the pool.
    const NEEDS_LEASE: bool = true;
}

/// Only the server that serves the pool. A standby refuses the command.
#[derive(Debug)]
pub enum Serving {}

/// The active server and the standbys.
#[derive(Debug)]
pub enum AnyServer {}

/// Any server, about itself. The answer is true even if the server has lost the pool.
#[derive(Debug)]
pub enum ThisServer {}

impl RunsOn for Serving {}

impl RunsOn for AnyServer {}

impl RunsOn for ThisServer {
    const NEEDS_LEASE: bool = false;
}

/// [`Route::body`] for a reply of type `R`.
pub(super) fn body<R: Reply>(answer: Answer) -> Result<serde_json::Value, Failure> {
    serde_json::to_value(R::from_answer(answer)?)
        .map_err(|error| Failure::failed(format!("the answer cannot be written as JSON: {error}")))
}

/// Defines the commands of one file; see [`Command`]. The first token is `$`, which the inner macro needs.
macro_rules! commands {
    // A command without arguments has always ignored unknown fields.
    (@struct $(#[$about:meta])* $name:ident {}) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        pub struct $name {}
    };
    (@struct $(#[$about:meta])* $name:ident { $($(#[$field_about:meta])* $field:ident: $kind:ty,)+ }) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        #[serde(deny_unknown_fields)]
        pub struct $name { $($(#[$field_about])* pub $field: $kind,)+ }
    };
    (@route $name:ident $reply:ty) => { None };
    (@route $name:ident $reply:ty, $method:ident $path:literal) => {
        Some($crate::protocol::command::Route {
            method: $crate::protocol::command::HttpMethod::$method,
            path: $path,
            request_schema: <$name as schemars::JsonSchema>::json_schema,
            reply_schema: schemars::SchemaGenerator::subschema_for::<$reply>,
            body: $crate::protocol::command::body::<$reply>,
        })
    };
    ($dollar:tt $(
        $(#[$about:meta])*
        $name:ident { $($(#[$field_about:meta])* $field:ident: $kind:ty,)* } -> $reply:ty,
        $(route: $method:ident $path:literal,)?
        role: $role:ident $(($what:literal))?, runs_on: $runs_on:ident
        $(, rules: { $($rules:tt)* })?;
    )*) => {
        $(
            $crate::protocol::command::commands! { @struct $(#[$about])* $name { $($(#[$field_about])* $field: $kind,)* } }

            impl $crate::protocol::Command for $name {
                type Reply = $reply;
                type RunsOn = $crate::protocol::command::$runs_on;
                const DEFINITION: $crate::protocol::command::Definition = $crate::protocol::command::Definition {
                    name: stringify!($name),
                    role: $crate::protocol::command::AccessRole::$role $(($what))?,
                    route: $crate::protocol::command::commands!(@route $name $reply $(, $method $path)?),
                };
                $($($rules)*)?
            }
        )*

        /// Adds this file's commands to the list that `requests!` collects.
        macro_rules! names {
            ($dollar files:tt $dollar($dollar known:ident)*) => {
                $crate::protocol::command::requests! { $dollar files $dollar($dollar known)* $($name)* }
            };
        }
        pub(super) use names;
    };
}
pub(super) use commands;

/// Collects the commands of the files in brackets, then defines [`Request`] and what follows from it.
macro_rules! requests {
    ([$file:ident $($files:ident)*] $($name:ident)*) => {
        $file::names! { [$($files)*] $($name)* }
    };
    ([] $($name:ident)*) => {
        use $crate::failure::Failure;
        use $crate::protocol::command::{CertificateRole, Command, Definition, RunsOn};
        use $crate::protocol::dispatch::{Call, Handle, OnStandby};
        use $crate::protocol::{Answer, Reply};

        /// Any command, as it is sent.
        #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(remote = "Self", tag = "op", rename_all = "kebab-case")]
        pub enum Request {
            $(#[doc = concat!("[`", stringify!($name), "`].")] $name($name),)*
        }

        $crate::compiled_once::compiled_once!(Request);

        $(impl From<$name> for Request {
            fn from(command: $name) -> Self {
                Self::$name(command)
            }
        })*

        /// The definitions of all commands.
        pub const ALL: &[Definition] = &[$($name::DEFINITION),*];

        impl Request {
            /// The definition of its command.
            pub fn definition(&self) -> Definition {
                match self { $(Self::$name(_) => $name::DEFINITION,)* }
            }

            /// See [`RunsOn::NEEDS_LEASE`].
            pub fn needs_lease(&self) -> bool {
                match self { $(Self::$name(_) => <$name as Command>::RunsOn::NEEDS_LEASE,)* }
            }

            /// See [`Command::only_local`].
            pub fn only_local(&self) -> Option<&'static str> {
                match self { $(Self::$name(command) => command.only_local(),)* }
            }

            /// See [`Command::for_certificates`].
            pub fn for_certificates(&self) -> Option<(CertificateRole, Option<&str>)> {
                match self { $(Self::$name(command) => command.for_certificates(),)* }
            }

            /// See [`Command::link_version`].
            pub fn link_version(&self) -> u8 {
                match self { $(Self::$name(command) => command.link_version(),)* }
            }

            /// See [`Command::has_warnings`].
            pub fn has_warnings(&self) -> bool {
                match self { $(Self::$name(command) => command.has_warnings(),)* }
            }

            /// See [`Command::disks`].
            pub fn disks(&self) -> &[std::path::PathBuf] {
                match self { $(Self::$name(command) => command.disks(),)* }
            }

            /// Has the active server carry it out. That server must handle every command.
            pub fn dispatch<H: $(Handle<$name> +)* Sized>(self, server: &H, call: Call<'_>) -> Result<Answer, Failure> {
                match self { $(Self::$name(command) => server.carry_out(command, call).map(Reply::into_answer),)* }
            }

            /// Has a standby carry it out; `None` if the command runs only on the active server. The standby must handle all
            /// others.
            pub fn dispatch_on_standby<H>(self, server: &H, call: Call<'_>) -> Option<Result<Answer, Failure>>
            where
                $(<$name as Command>::RunsOn: OnStandby<H, $name>,)*
            {
                match self { $(Self::$name(command) => <$name as Command>::RunsOn::on_standby(server, command, call),)* }
            }
        }
    };
}
pub(super) use requests;
