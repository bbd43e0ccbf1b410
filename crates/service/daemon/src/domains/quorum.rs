//! Requests to a domain's quorum device, which casts additional votes in a race. It records its votes in a *register*, which is
//! stored on a device of the pool or at another daemon.

use std::time::Duration;

use api::commands;
use api::protocol::{Answer, Request, unexpected};
use fencing::quorum::{QUORUM_LIMIT_MS, QuorumAnswer, QuorumAsk, QuorumRegister};
use fencing::{DecidedRace, QuorumPlace, QuorumReply, QuorumRequest};
use volume_manager::pool::quorum;

use super::Domains;
use super::methods::blocking;
use super::running::Running;

const LIMIT: Duration = Duration::from_millis(QUORUM_LIMIT_MS);

/// Asks the quorum device for its votes in an epoch. If the device gives its votes, it stores that durably before it answers.
pub(super) async fn ask(
    domains: &Domains,
    running: &Running,
    ask: &QuorumAsk,
) -> Result<QuorumAnswer, String> {
    match request(domains, running, QuorumRequest::Ask(ask.clone())).await? {
        QuorumReply::Answer(answer) => Ok(answer),
        QuorumReply::Register(_) => Err("its answer does not match the request".to_owned()),
    }
}

/// Reads the quorum device's register: the record of the votes that it has given.
pub(super) async fn probe(domains: &Domains, running: &Running) -> Result<QuorumRegister, String> {
    match request(domains, running, QuorumRequest::Read).await? {
        QuorumReply::Register(register) => Ok(register),
        QuorumReply::Answer(_) => Err("its answer does not match the request".to_owned()),
    }
}

/// Stores the result of a race on the quorum device. A failure is only logged.
pub(super) async fn tell(domains: &Domains, running: &Running, verdict: &DecidedRace) {
    try_to(domains, running, QuorumRequest::Tell(verdict.clone())).await;
}

/// Tells the quorum device that no member is still fenced because of votes that it granted up to `epoch`. A failure is only
/// logged.
pub(super) async fn close(domains: &Domains, running: &Running, epoch: u64) {
    let by = running.uuid;
    try_to(domains, running, QuorumRequest::Close { by, epoch }).await;
}

async fn try_to(domains: &Domains, running: &Running, wanted: QuorumRequest) {
    if let Err(reason) = request(domains, running, wanted).await {
        let domain = running.domain().name.clone();
        tracing::warn!(domain, reason, "the quorum device could not be updated");
    }
}

/// Sends a request to the domain's quorum device, which is on a device of the pool or at a quorum server.
async fn request(
    domains: &Domains,
    running: &Running,
    wanted: QuorumRequest,
) -> Result<QuorumReply, String> {
    let domain = running.domain();
    let asked = async {
        let _one = running.quorum.lock().await;
        match domain.quorum.as_ref().map(|quorum| &quorum.place) {
            Some(QuorumPlace::Device { .. }) => on_device(domains, running, &wanted).await,
            Some(QuorumPlace::Server { address, name }) => {
                let name = name.clone().unwrap_or_else(|| running.uuid.to_string());
                at_server(domains, address.clone(), name, wanted).await
            }
            None => Err("the domain has no quorum device".to_owned()),
        }
    };
    // Boxed, because the future that reads and writes a page store is large.
    match reactor::timeout(LIMIT, Box::pin(asked)).await {
        Ok(result) => result,
        Err(_) => Err(format!("no answer within {} s", LIMIT.as_secs())),
    }
}

/// Applies a request to the register on a device of the pool. Any change is durable before the reply is returned.
async fn on_device(
    domains: &Domains,
    running: &Running,
    wanted: &QuorumRequest,
) -> Result<QuorumReply, String> {
    let bytes = quorum::read(&domains.pool, running.uuid).await;
    let bytes = bytes.map_err(|error| error.to_string())?;
    let register = if bytes.is_empty() {
        QuorumRegister::default()
    } else {
        serde_json::from_slice(&bytes)
            .map_err(|error| format!("its register is not understood: {error}"))?
    };
    let (reply, next) = register.apply(wanted);
    if next != register && planted::keeps(planted::Rule::StoredQuorum) {
        let bytes = serde_json::to_vec(&next).map_err(|error| error.to_string())?;
        let written = quorum::write(&domains.pool, running.uuid, &bytes).await;
        written.map_err(|error| error.to_string())?;
    }
    Ok(reply)
}

async fn at_server(
    domains: &Domains,
    address: String,
    name: String,
    request: QuorumRequest,
) -> Result<QuorumReply, String> {
    let client = domains.remote.clone().ok_or(
        "this daemon has no certificate: start 'ringfence serve' with --tls-cert, --tls-key and --tls-ca",
    )?;
    blocking(move || {
        let wanted = Request::Quorum(commands::Quorum { name, request });
        match client.ask(&address, wanted, LIMIT) {
            Ok(Answer::Quorum(reply)) => Ok(reply),
            Ok(other) => Err(unexpected(&other).message),
            Err(failure) => Err(failure.message),
        }
    })
    .await
}
