//! Lists and describes the disks of any server of the pool, and creates and deletes device files there.

use std::path::Path;
use std::time::Duration;

use api::failure::Failure;
use api::model::AvailableDisk;
use disks::available;
use disks::disk::lent;
use disks::facts::{self, DiskFacts, Smart};
use disks::new_file::{self, Space};
use links::{Channel, Links, Peer, Version};
use serde::de::DeserializeOwned;

use crate::call::Call;

/// How long another computer may take. Allocating a large file is slow on some file systems.
const PATIENCE: Duration = Duration::from_secs(600);

/// How long another server may take to describe a disk, in addition to the time for smartctl.
const DESCRIBING: Duration = Duration::from_secs(5);

/// The server with this name.
pub fn server(links: &Links, name: &str) -> Result<Peer, Failure> {
    let peer = links.peer(name)?;
    match peer.is_witness {
        true => Err(Failure::refused(format!(
            "{name} is a witness, and holds no data"
        ))),
        false => Ok(peer),
    }
}

/// Sends `call` to the server `name`. Returns `None` without sending anything if that is this server.
fn ask<T: DeserializeOwned>(links: &Links, name: &str, call: &Call) -> Result<Option<T>, Failure> {
    let Some(mut channel) = connect(links, &server(links, name)?, PATIENCE)? else {
        return Ok(None);
    };
    channel
        .ask(name, call)
        .map(Some)
        .map_err(|failure| failure.about(name))
}

/// Connects to a server or the witness; `None` if that is this one.
fn connect(links: &Links, peer: &Peer, patience: Duration) -> Result<Option<Channel>, Failure> {
    if peer.fingerprint == links.fingerprint()? {
        return Ok(None);
    }
    let channel = links.call(peer)?;
    channel
        .set_patience(Some(patience))
        .map_err(|error| Failure::failed(error.to_string()))?;
    Ok(Some(channel))
}

/// The unused disks of the server `name`, or of this server if `name` is `None`.
pub fn available(links: &Links, name: Option<&str>) -> Result<Vec<AvailableDisk>, Failure> {
    if let Some(name) = name
        && let Some(disks) = ask(links, name, &Call::AvailableDisks)?
    {
        return Ok(disks);
    }
    let disks = available::Computer::default().available();
    disks.map_err(|error| {
        Failure::failed(format!(
            "the kernel's list of disks cannot be read: {error}"
        ))
    })
}

/// The facts about the physical disks that store `place`. They come from the server or witness that has that path. This call
/// blocks.
///
/// # Errors
/// That server does not answer, or runs a version without this request.
pub fn facts(links: &Links, place: &Path, smart: Smart) -> Result<DiskFacts, Failure> {
    let Some(address) = lent(place) else {
        return Ok(facts::here(links.state(), place, smart));
    };
    let patience = match smart {
        Smart::Skip => DESCRIBING,
        Smart::Read => DESCRIBING + disks::smartctl::PATIENCE,
    };
    let links::Address { computer, path } = address;
    let Some(mut channel) = connect(links, &links.peer(&computer)?, patience)? else {
        return Ok(facts::here(links.state(), &links.lent_path(path)?, smart));
    };
    // A daemon with version 1 of the link protocol does not know this request. It would close the connection, which looks like a
    // crash.
    if channel.version() == Version::One {
        let message =
            format!("{computer} runs an older version, which does not describe its disks");
        return Err(Failure::refused(message).advise(format!("upgrade {computer}")));
    }
    let answer = channel.ask(&computer, &Call::DescribeDisk { path, smart });
    answer.map_err(|failure| failure.about(&computer))
}

/// Creates the file of a new device. `place` is a local path, or the address of a file on any server.
pub fn create(links: &Links, place: &Path, size_bytes: u64, space: Space) -> Result<(), Failure> {
    let Some(address) = lent(place) else {
        return new_file::create(place, size_bytes, space);
    };
    let call = Call::CreateFile {
        path: address.path.clone(),
        size_bytes,
        preallocate: space == Space::Taken,
    };
    ask(links, &address.computer, &call)?
        .map_or_else(|| new_file::create(&address.path, size_bytes, space), Ok)
}

/// Deletes a file that [`create`] has just made.
pub fn delete(links: &Links, place: &Path) -> Result<(), Failure> {
    let remove = |path: &Path| {
        std::fs::remove_file(path).map_err(|error| Failure::failed(error.to_string()))
    };
    let Some(address) = lent(place) else {
        return remove(place);
    };
    ask(
        links,
        &address.computer,
        &Call::DeleteFile(address.path.clone()),
    )?
    .map_or_else(|| remove(&address.path), Ok)
}

/// Whether `place` is the address of a file in this computer that does not exist.
pub fn is_missing_here(links: &Links, place: &Path) -> Result<bool, Failure> {
    let Some(address) = lent(place) else {
        return Ok(false);
    };
    let is_here = links.peer(&address.computer)?.fingerprint == links.fingerprint()?;
    Ok(is_here && matches!(address.path.try_exists(), Ok(false)))
}
