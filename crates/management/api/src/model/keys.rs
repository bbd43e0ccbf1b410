//! Keys: private regions and their replicas.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Quorum;
use super::words::words;

/// What ends the condition that reservation information was lost (SPC-4 5.13.5.3).
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum LostUntil {
    /// The loss is reported to each initiator until it registers again. It ends for all when no recovered registration is left
    #[default]
    Registered,
    /// The loss is reported until REPLACE LOST RESERVATION, as in SPC-4, or 'keys recover VOLUME --clear'
    Replaced,
}

/// A private region, as read back from the devices.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Keys {
    /// The volume.
    pub volume: String,
    /// Why the keys cannot be trusted, so that the volume is not served. Null if they can be trusted.
    pub reason: Option<String>,
    /// PRGENERATION. Null if it cannot be determined.
    pub generation: Option<u32>,
    /// If reservation information was lost and an operator recovered the keys from one copy: what ends that condition. Otherwise
    /// null.
    pub lost_until: Option<LostUntil>,
    /// The group reservation.
    pub reservation: Option<KeysReservation>,
    /// Registrants by initiator, ISID and target port.
    pub registrations: Vec<KeysRegistration>,
    /// The copies of the region.
    pub replicas: Vec<KeysReplica>,
    /// Whether enough of the copies are good.
    pub quorum: Quorum,
}

/// The group reservation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeysReservation {
    /// The type of the reservation.
    #[serde(rename = "type")]
    pub kind: ReservationType,
    /// The holder's key. Zero for the all-registrants types, as in READ RESERVATION.
    pub key: String,
    /// The holder's initiator name; null for the all-registrants types, which every registrant holds.
    pub holder: Option<String>,
}

/// One registrant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeysRegistration {
    /// The key, as `0x` and 16 hexadecimal digits.
    pub key: String,
    /// The iSCSI name of the initiator, or the NQN of the NVMe host.
    pub initiator: String,
    /// The ISID, as `0x` and 12 hexadecimal digits. Zero if the registration covers all sessions of the initiator.
    pub isid: String,
    /// The identifier of an NVMe host, in the form of a UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_id: Option<String>,
    /// The relative target port identifier. Zero if the registration covers all sessions of the initiator.
    pub target_port: u16,
    /// Whether it survives a power loss (one flag for the logical unit, SPC-4 5.12.5).
    pub aptpl: bool,
    /// Whether it holds the reservation.
    pub holder: bool,
    /// Whether this registration survived a loss of reservation information. The loss is reported to its initiator until it
    /// registers again, or, if `lost_until` is `replaced`, until all initiators do. False for later registrations, and if nothing
    /// was lost.
    pub recovered: bool,
}

/// One copy of a private region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeysReplica {
    /// The device.
    pub device: String,
    /// `current`, `missing` or `unused`; or `stale`, `damaged` or `unreadable`, followed by a colon and the reason.
    pub state: String,
    /// Sequence of its newest valid commit.
    pub sequence: Option<u64>,
}

/// A version of a private region, as `keys recover` finds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeysCopy {
    /// The devices that have it, by name.
    pub devices: Vec<String>,
    /// Sequence of its newest commit.
    pub sequence: u64,
    /// PRGENERATION.
    pub generation: u32,
    /// If reservation information had already been lost: what ends that condition. Otherwise null.
    pub lost_until: Option<LostUntil>,
    /// The group reservation.
    pub reservation: Option<KeysReservation>,
    /// Registrants by initiator, ISID and target port.
    pub registrations: Vec<KeysRegistration>,
}

/// What `keys recover` would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeysRecovery {
    /// The volume.
    pub volume: String,
    /// Why its keys cannot be used as they are.
    pub reason: String,
    /// The version that would be used.
    pub chosen: KeysCopy,
    /// The other versions, which would be lost.
    pub others: Vec<KeysCopy>,
    /// The copies that cannot be read, with device and reason. Their contents may be newer, and would be lost.
    pub unreadable: Vec<KeysReplica>,
    /// Identifies the state that was shown. `keys recover` does nothing if it finds a different state.
    pub proof: u64,
}

/// Reads the key of a registration: as [`KeysRegistration::key`] has it, `0x` and up to 16 digits, or all 16 digits alone.
pub fn registration_key(text: &str) -> Result<u64, String> {
    let prefixed = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
    let digits = prefixed.unwrap_or(if text.len() == 16 { text } else { "" });
    let valid = (1..=16).contains(&digits.len()) && digits.chars().all(|c| c.is_ascii_hexdigit());
    let key = u64::from_str_radix(digits, 16).ok().filter(|_| valid);
    key.ok_or_else(|| {
        format!(
            "'{text}' is not a key as 'ringfence keys' shows it, like 0x00000000000000a1 or 0xa1"
        )
    })
}

words! {
    /// The type of a persistent reservation.
    pub enum ReservationType {
        /// Only the holder may write.
        WriteExclusive => "write-exclusive",
        /// Only the holder may read and write.
        ExclusiveAccess => "exclusive-access",
        /// Only registrants may write. One of them holds the reservation.
        WriteExclusiveRegistrantsOnly => "write-exclusive-registrants-only",
        /// Only registrants may read and write. One of them holds the reservation.
        ExclusiveAccessRegistrantsOnly => "exclusive-access-registrants-only",
        /// Only registrants may write. All of them hold the reservation.
        WriteExclusiveAllRegistrants => "write-exclusive-all-registrants",
        /// Only registrants may read and write. All of them hold the reservation.
        ExclusiveAccessAllRegistrants => "exclusive-access-all-registrants",
    }
}

impl From<reservation::ReservationType> for ReservationType {
    fn from(source: reservation::ReservationType) -> Self {
        use reservation::ReservationType as Source;
        match source {
            Source::WriteExclusive => Self::WriteExclusive,
            Source::ExclusiveAccess => Self::ExclusiveAccess,
            Source::WriteExclusiveRegistrantsOnly => Self::WriteExclusiveRegistrantsOnly,
            Source::ExclusiveAccessRegistrantsOnly => Self::ExclusiveAccessRegistrantsOnly,
            Source::WriteExclusiveAllRegistrants => Self::WriteExclusiveAllRegistrants,
            Source::ExclusiveAccessAllRegistrants => Self::ExclusiveAccessAllRegistrants,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_taken_as_they_are_shown() {
        for good in ["0x00000000000000a1", "00000000000000a1", "0xA1", "0x0a1"] {
            assert_eq!(registration_key(good), Ok(0xa1), "{good}");
        }
        // Without 0x nobody knows whether it is hexadecimal.
        for bad in ["", "0x", "161", "a1", "0x+1", "0x00000000000000001", "vm1"] {
            assert!(registration_key(bad).is_err(), "{bad}");
        }
    }
}
