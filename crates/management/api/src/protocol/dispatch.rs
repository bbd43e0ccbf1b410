//! The interface between the listeners that receive requests and the daemon that carries them out.

use std::io;

use super::command::{AnyServer, Serving, ThisServer};
use super::{Answer, Command, Frame, Reply, Request, WantedPool};
use crate::events::Operator;
use crate::failure::Failure;

/// Where frames of a request go.
pub trait Sink {
    /// Sends a frame that is not the last one. An error means that the client has gone and the work may stop.
    fn send(&mut self, frame: &Frame) -> io::Result<()>;

    /// Whether the client has hung up, so that a quiet stream can end.
    fn is_gone(&self) -> bool;
}

/// Who carries requests out. Called on the thread of the connection, which may block.
pub trait Handler: Send + Sync + 'static {
    /// Carries `request` out for `operator`.
    fn handle(
        &self,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure>;

    /// The same, if the daemon has the pool `wanted`. A handler whose pool can be exported must keep it until the answer.
    fn handle_in(
        &self,
        wanted: WantedPool,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        let show = Request::from(super::commands::PoolShow {}).as_tenant(request.tenant());
        let pool = crate::model::Pool::from_answer(self.handle(show, operator, &mut NoFrames)?)?;
        wanted.check(pool.uuid.as_deref())?;
        self.handle(request, operator, sink)
    }
}

/// Who has sent a command, and where its progress goes.
pub struct Call<'a> {
    /// The sender, for the event log.
    pub operator: &'a Operator,
    /// Takes progress and events.
    pub sink: &'a mut dyn Sink,
}

/// Carries out one command. [`handles!`](crate::handles) implements it.
pub trait Handle<C: Command> {
    /// Carries `command` out.
    fn carry_out(&self, command: C, call: Call<'_>) -> Result<C::Reply, Failure>;
}

/// What a standby `H` does with a command `C`. It follows from [`Command::RunsOn`].
pub trait OnStandby<H, C> {
    /// `None` if the command is not for a standby.
    fn on_standby(server: &H, command: C, call: Call<'_>) -> Option<Result<Answer, Failure>>;
}

impl<H, C> OnStandby<H, C> for Serving {
    fn on_standby(_: &H, _: C, _: Call<'_>) -> Option<Result<Answer, Failure>> {
        None
    }
}

impl<H: Handle<C>, C: Command> OnStandby<H, C> for AnyServer {
    fn on_standby(server: &H, command: C, call: Call<'_>) -> Option<Result<Answer, Failure>> {
        Some(server.carry_out(command, call).map(Reply::into_answer))
    }
}

impl<H: Handle<C>, C: Command> OnStandby<H, C> for ThisServer {
    fn on_standby(server: &H, command: C, call: Call<'_>) -> Option<Result<Answer, Failure>> {
        AnyServer::on_standby(server, command, call)
    }
}

/// Implements [`Handle`] for some commands, written like the arms of a `match`:
///
/// ```text
/// handles! { Operations (self, operator, sink):
///     VolumeRename { name, new_name } => self.volume_rename(&name, &new_name, operator),
///     VolumeCreate(wanted) => self.volume_create(wanted, operator),
/// }
/// ```
#[macro_export]
macro_rules! handles {
    (@pattern $name:ident ($whole:pat)) => { $whole };
    (@pattern $name:ident { $($fields:tt)* }) => { $crate::commands::$name { $($fields)* } };
    ($server:ident$(<$life:lifetime>)? ($this:ident, $operator:ident, $sink:ident): $($arms:tt)*) => {
        $crate::handles! { @arms ($server$(<$life>)?) ($this, $operator, $sink) $($arms)* }
    };
    (@arms ($server:ty) ($this:ident, $operator:ident, $sink:ident) $($name:ident $fields:tt => $work:expr,)*) => {$(
        impl $crate::protocol::Handle<$crate::commands::$name> for $server {
            fn carry_out(
                &$this,
                $crate::handles!(@pattern $name $fields): $crate::commands::$name,
                #[allow(unused_variables)] $crate::protocol::Call { operator: $operator, sink: $sink }: $crate::protocol::Call<'_>,
            ) -> Result<<$crate::commands::$name as $crate::protocol::Command>::Reply, $crate::failure::Failure> {
                $work
            }
        }
    )*};
}

/// For requests that send nothing before their answer.
pub struct NoFrames;

impl Sink for NoFrames {
    fn send(&mut self, _: &Frame) -> std::io::Result<()> {
        Ok(())
    }

    fn is_gone(&self) -> bool {
        false
    }
}
