//! How a standby reaches the serving head: at its portals, or over the links of a pool that is made of local disks.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use api::failure::{Failure, FailureKind};
use api::head_line::{LINE_MAX_BYTES, OPENING};
use links::Links;

use crate::call::Call;
use crate::notice::Notice;

/// How long a portal may take to accept.
const CONNECT: Duration = Duration::from_secs(3);
const INVALID: &str = "the answer is not from a server of this pool";

/// The way to the serving head.
#[derive(Clone, Debug)]
pub enum Route {
    /// Its portals, in the order in which they are tried.
    Portals(Vec<SocketAddr>),
    /// The links to the machine with this name.
    Link(Arc<Links>, String),
}

impl Route {
    /// The way to the head that has written `notice`.
    pub fn to(notice: &Notice, links: &Arc<Links>) -> Self {
        match links.is_in_pool() {
            true => Route::Link(Arc::clone(links), notice.head.clone()),
            false => Route::Portals(notice.portals.clone()),
        }
    }

    /// Sends a line, and gives the first answer that `open` accepts.
    pub fn ask<T>(
        &self,
        line: &[u8],
        patience: Duration,
        open: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<T, Failure> {
        let portals = match self {
            Route::Portals(portals) => portals,
            Route::Link(links, head) => {
                let mut channel = links.call(&links.peer(head)?)?;
                channel
                    .set_patience(Some(patience))
                    .map_err(|error| Failure::failed(error.to_string()))?;
                let answer: String = channel.ask(
                    head,
                    &Call::HeadLine(String::from_utf8_lossy(line).into_owned()),
                )?;
                return open(answer.as_bytes()).ok_or_else(|| Failure::failed(INVALID));
            }
        };
        let mut failure = Failure::failed("the active server has not published its address");
        for portal in portals {
            let answer = ask_at(portal, line, patience);
            match answer.and_then(|answer| open(&answer).ok_or_else(|| io::Error::other(INVALID))) {
                Ok(answer) => return Ok(answer),
                Err(error) => {
                    let message = format!("the active server does not answer at {portal}: {error}");
                    failure = Failure::new(FailureKind::Unreachable, message).advise(
                        "servers reach each other at the addresses of 'serve --portal': check that no firewall blocks them",
                    );
                }
            }
        }
        Err(failure)
    }
}

fn ask_at(portal: &SocketAddr, line: &[u8], patience: Duration) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(portal, CONNECT)?;
    stream.set_read_timeout(Some(patience))?;
    stream.set_write_timeout(Some(CONNECT))?;
    stream.write_all(&[OPENING, line].concat())?;
    let mut answer = Vec::new();
    BufReader::new(stream.take(LINE_MAX_BYTES)).read_until(b'\n', &mut answer)?;
    Ok(answer)
}
