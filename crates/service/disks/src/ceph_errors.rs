//! Why an image of Ceph cannot be opened, and what to do about it.

use advice::shell_word;
use api::failure::Failure;
use rbd_disk::{Address, OpenError};

/// Turns the error from opening a Ceph image into a failure with advice for the operator.
pub(super) fn explain(address: &Address, error: &OpenError) -> Failure {
    let message = format!("the image {address} cannot be opened: {error}");
    let (user, pool, image) = (
        shell_word(&address.user),
        &address.pool,
        shell_word(&address.spec()),
    );
    let (place, scope) = match &address.namespace {
        Some(name) => (
            format!("{pool}/{name}"),
            format!("pool={pool} namespace={name}"),
        ),
        None => (pool.clone(), format!("pool={pool}")),
    };
    let (place, profile) = (
        shell_word(&place),
        shell_word(&format!("profile rbd {scope}")),
    );
    let caps = format!("mon 'profile rbd' osd {profile}");
    match error {
        OpenError::Libraries(_) => Failure::failed(message)
            .advise("install the libraries of Ceph 16 or later: 'apt install librbd1', 'dnf install librbd1'"),
        OpenError::Configuration(_) => Failure::not_found(message)
            .advise("copy /etc/ceph/ceph.conf from a Ceph node ('ceph config generate-minimal-conf')"),
        OpenError::Keyring { .. } => Failure::refused(message).advise(
            "a key that begins with 'Ag' has the type aes256k, which needs librbd 19.2.6, 20.2.4 or later: upgrade librbd1 on \
             this server, or use a key of the type aes. If all keys in the file begin with 'AQ', the file is damaged",
        ),
        OpenError::Refused { .. } => Failure::refused(message).advise(format!(
            "install its key on this server: ceph auth get-or-create client.{user} {caps} -o /etc/ceph/ceph.client.{user}.keyring"
        )),
        OpenError::Unreachable => Failure::not_found(message)
            .advise("'ceph status' on this server shows whether the cluster can be reached"),
        OpenError::NoPool(_) => {
            Failure::not_found(message).advise("'ceph osd pool ls' lists the pools")
        }
        OpenError::NoImage => Failure::not_found(message).advise(format!(
            "'rbd ls {place}' lists the images; 'rbd create {image} --size 100G' makes one"
        )),
        OpenError::NoAccess(_) => Failure::refused(message).advise(format!(
            "check the pool and the namespace, or give it access: ceph auth caps client.{user} {caps}"
        )),
        OpenError::NoLock => Failure::refused(message).advise(format!(
            "without that lock, several servers can write at once; enable it: 'rbd feature enable {image} exclusive-lock'"
        )),
        OpenError::Setting { name, safe, .. } => Failure::refused(message).advise(format!(
            "override it for this image: rbd config image set {image} {name} '{safe}'"
        )),
        OpenError::Unsupported => Failure::refused(message).advise(format!(
            "on a Ceph node, 'rbd info {image}' shows its features. If 'rbd config image list {image}' shows a value \
             for rbd_plugins, override it: rbd config image set {image} rbd_plugins ''"
        )),
        OpenError::DirtyCache => Failure::refused(message).advise(format!(
            "'rbd status {image}' names the computer with the cache: stop the client there, and run 'rbd persistent-cache flush {image}'"
        )),
        OpenError::MayNotFence(_) => Failure::refused(message).advise(format!(
            "a failed server cannot be fenced without that permission; grant it: ceph auth caps client.{user} {caps}"
        )),
        OpenError::MayNotList(_) => Failure::refused(message).advise(format!(
            "ceph auth caps client.{user} {caps}. If 'rbd info {image}' shows a data_pool, add the same profile for that pool"
        )),
        OpenError::Failed(_) => Failure::failed(message),
    }
}
