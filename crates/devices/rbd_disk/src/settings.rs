//! The settings of Ceph's libraries that the guarantees of this crate depend on.
//!
//! Settings come from four places. From the weakest to the strongest: `ceph.conf` and the monitors, this program, the pool, and
//! the image. librbd chooses its caches and plugins when it opens an image, so a later change only matters for the next open.

use crate::library::{Setting, Source};

/// A setting that a pool or an image can override.
#[derive(Debug)]
pub(crate) struct Required {
    pub(crate) name: &'static str,
    /// The value that this program sets.
    pub(crate) value: &'static str,
    /// What another value can cause.
    pub(crate) risk: &'static str,
    is_safe: fn(&str) -> bool,
}

/// Plugins: `pwl_cache` is the persistent write-back cache. Its mode is read later, when the lock is acquired, so the plugin is
/// unsafe in every mode. `parent_cache` only holds snapshots, which never change.
pub(crate) const PLUGINS: Required = Required {
    name: "rbd_plugins",
    value: "",
    risk: "a plugin can keep acknowledged writes on this server",
    is_safe: |value| {
        let mut plugins = value.split([',', ' ']);
        plugins.all(|plugin| matches!(plugin, "" | "parent_cache"))
    },
};

static REQUIRED: [Required; 4] = [
    Required {
        name: "rbd_cache",
        value: "false",
        risk: "a crash can lose acknowledged writes, and a standby can read old data",
        is_safe: |value| boolean(value) == Some(false),
    },
    PLUGINS,
    Required {
        name: "rbd_blocklist_on_break_lock",
        value: "true",
        risk: "a client that lost the image's lock can still write",
        is_safe: |value| boolean(value) == Some(true),
    },
    Required {
        name: "rbd_non_blocking_aio",
        value: "true",
        risk: "a slow cluster can block I/O to all other devices",
        is_safe: |value| boolean(value) == Some(true),
    },
];

/// Settings of the whole client. Times are in seconds.
const CLIENT: [(&str, &str); 3] = [
    // No limit: librados cannot recall a write that it gives up, so the write would land after its error.
    ("rados_osd_op_timeout", "0"),
    // These limit only the login and requests to monitors. Neither carries data, and both can be repeated.
    ("client_mount_timeout", "5"),
    ("rados_mon_op_timeout", "10"),
];

/// All that this program sets for its client.
pub(crate) fn of_client() -> Vec<(&'static str, &'static str)> {
    let required = REQUIRED.iter().map(|setting| (setting.name, setting.value));
    required.chain(CLIENT).collect()
}

/// The settings of an image that have an unsafe value.
pub(crate) fn conflicts(settings: Vec<Setting>) -> Vec<(&'static Required, Setting)> {
    let conflicts = settings.into_iter().filter_map(|setting| {
        let required = REQUIRED.iter().find(|known| known.name == setting.name)?;
        (!(required.is_safe)(&setting.value)).then_some((required, setting))
    });
    conflicts.collect()
}

/// Who has set a value, for messages.
pub(crate) fn origin(source: Source) -> &'static str {
    match source {
        Source::Client => "Ceph's configuration",
        Source::Pool => "its pool",
        Source::Image => "the image",
    }
}

/// Overrides are listed as they were typed. Ceph accepts `true`, `false` and numbers.
fn boolean(value: &str) -> Option<bool> {
    let number = || value.parse::<i32>().ok().map(|number| number != 0);
    value.to_ascii_lowercase().parse().ok().or_else(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_conflict(name: &str, value: &str) -> bool {
        let setting = Setting {
            name: name.to_owned(),
            value: value.to_owned(),
            source: Source::Pool,
        };
        !conflicts(vec![setting]).is_empty()
    }

    #[test]
    fn only_values_known_to_be_safe_pass() {
        for (name, value, conflict) in [
            ("rbd_cache", "False", false),
            ("rbd_cache", "0", false),
            ("rbd_cache", "TRUE", true),
            ("rbd_cache", "2", true),
            ("rbd_cache", "perhaps", true),
            ("rbd_plugins", "parent_cache", false),
            ("rbd_plugins", "parent_cache, pwl_cache", true),
            ("rbd_plugins", "future_cache", true),
            ("rbd_blocklist_on_break_lock", "0", true),
            ("rbd_non_blocking_aio", "false", true),
            ("rbd_qos_iops_limit", "100", false),
        ] {
            assert_eq!(is_conflict(name, value), conflict, "{name} = {value}");
        }
    }

    #[test]
    fn our_own_values_are_safe() {
        for (name, value) in of_client() {
            assert!(!is_conflict(name, value), "{name}");
        }
    }
}
