//! Stores the target's name in the pool. Guests know their disks by that name, so a start without `--target-name` must not change
//! it.

use api::events::{Event, ServiceEvent};
use api::failure::Failure;
use disks::disk::Disk;
use event_log::writer::EventLog;
use volume_manager::Pool;
use volume_manager::pool::{devices, documents};

/// The name is stored in the same kind of document as the target ports. Versions that do not know the document ignore it.
const KIND: &str = cluster::target_ports::KIND.kind;
const NAME: &str = "name";

/// Checks the `given` target name for a trailing comment, such as `iqn.x:a # lab`. systemd leaves such a comment in the value
/// when it reads `RINGFENCE_TARGET_NAME` from an environment file.
///
/// A name with a comment is refused, unless guests may already know the target by that name. A server of a shared pool may be
/// taking over and must not fail here. It gets `None` if the pool has a stored name, so that the stored name is used.
pub async fn without_comment(
    pool: &Pool<Disk>,
    given: Option<String>,
    is_shared: bool,
) -> Result<Option<String>, Failure> {
    let Some(comment) = given
        .as_deref()
        .and_then(api::names::comment_in)
        .map(str::to_owned)
    else {
        return Ok(given);
    };
    let kept = remembered(pool).await;
    let what = format!("the target's name ends with the comment {comment:?}");
    // Keep the name if the pool has stored it. Also keep it if the pool has volumes but no stored name: the first release did not
    // store the name, so guests may already use this one.
    if kept == given || (kept.is_none() && !pool.volumes().is_empty()) {
        tracing::warn!("{what}; it is kept, because guests may know the target by it");
        return Ok(given);
    }
    if is_shared && kept.is_some() {
        tracing::warn!("{what}; the pool's name is used instead");
        return Ok(None);
    }
    Err(Failure::usage(what).advise(
        "systemd takes the whole line of RINGFENCE_TARGET_NAME as the value: move the comment to a line of its own",
    ))
}

/// Chooses the target's name and stores it: `given`, or else the pool's stored name, or else a name made from the host name.
/// Records a warning if the result differs from the stored name.
pub async fn choose(pool: &Pool<Disk>, given: Option<String>, log: &EventLog) -> String {
    let kept = remembered(pool).await;
    let name = given
        .or_else(|| kept.clone())
        .unwrap_or_else(default_target_name);
    if let Some(from) = kept.filter(|kept| *kept != name) {
        let renamed = ServiceEvent::TargetRenamed {
            from,
            to: name.clone(),
        };
        tracing::warn!("{renamed}");
        log.record(Event::Service(renamed));
    }
    if let Err(error) = remember(pool, &name).await {
        // The daemon's periodic tasks try again.
        tracing::warn!(error, "the pool cannot store the target's name yet");
    }
    name
}

/// `iqn.2026-11.dev.ringfence:HOSTNAME`, with the host's name as the rules for iSCSI names allow it.
fn default_target_name() -> String {
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .to_lowercase();
    let host: String = host
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.'))
        .collect();
    let host = if host.is_empty() { "localhost" } else { &host };
    format!("iqn.2026-11.dev.ringfence:{host}")
}

/// The target name under which the pool was last served. `None` if the pool has no valid stored name.
pub async fn remembered(pool: &Pool<Disk>) -> Option<String> {
    let document = documents::get(pool, KIND, NAME).await?;
    let name = String::from_utf8(document.body).ok()?;
    iscsi_name::normal(&name).ok()
}

/// Stores `name` in the pool. Does nothing while there is no pool.
///
/// # Errors
/// A message, if the name cannot be stored. The previous name then stays.
pub async fn remember(pool: &Pool<Disk>, name: &str) -> Result<(), String> {
    if devices::states(pool).await.is_empty() {
        return Ok(());
    }
    documents::keep(pool, KIND, NAME, name.as_bytes().to_vec())
        .await
        .map_err(|error| error.to_string())
}
