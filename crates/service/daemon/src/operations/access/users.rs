//! Finds out who uses a volume, so that it is not deleted by mistake.

use std::collections::BTreeSet;

use api::failure::{Code, Failure};
use disks::disk::Disk;
use volume_manager::Volume as PoolVolume;

use super::AccessOps;

/// Who uses a volume.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::operations) struct Users {
    /// The initiators that have sent commands to the volume since they logged in.
    pub(in crate::operations) disks: BTreeSet<String>,
    /// How many registrations there are; `None` when they cannot be read.
    registrations: Option<usize>,
}

impl AccessOps {
    pub(in crate::operations) fn who_uses(&self, volume: &PoolVolume<Disk>) -> Users {
        let unit = self.target.logical_unit(volume.lun());
        let reservations = unit.as_ref().and_then(|unit| unit.reservations());
        Users {
            disks: unit.map(|unit| unit.users()).unwrap_or_default(),
            registrations: reservations.map(|r| r.persistent.registrants.len()),
        }
    }
}

impl Users {
    /// Returns the error that refuses to delete the volume `name`, with advice. Returns `None` if nobody uses the volume.
    pub(in crate::operations) fn refusal(&self, name: &str) -> Option<Failure> {
        let (mut uses, mut advice) = (Vec::new(), Vec::new());
        if let Some(first) = self.disks.first() {
            let disks: Vec<&str> = self.disks.iter().map(String::as_str).collect();
            let have = if disks.len() == 1 { "has" } else { "have" };
            uses.push(format!("{} {have} it as a disk", disks.join(", ")));
            advice.push(format!(
                "unmount it there and revoke the access: {}",
                advice::command!("grant {} {} none", name, first)
            ));
        }
        match self.registrations {
            Some(0) => {}
            Some(count) => {
                let s = if count == 1 { "" } else { "s" };
                uses.push(format!("{count} registration{s}"));
                advice.push(format!(
                    "remove keys that are no longer needed: {}",
                    advice::command!("keys clear {}", name)
                ));
            }
            None => uses.push("its registrations cannot be read".to_owned()),
        }
        if uses.is_empty() {
            return None;
        }
        advice.push("or delete it anyway with --force".to_owned());
        let message = format!("volume {name} is in use: {}", uses.join("; "));
        Some(
            Failure::refused(message)
                .with_code(Code::InUse)
                .advise(advice.join("; ")),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_use_is_said_when_it_is_with_what_to_do() {
        let refusal = |disks: &[&str], registrations| {
            let users = Users {
                disks: disks.iter().map(|name| (*name).to_owned()).collect(),
                registrations,
            };
            users
                .refusal("v")
                .map(|failure| (failure.message, failure.advice.unwrap()))
        };
        assert_eq!(refusal(&[], Some(0)), None);
        let (message, advice) = refusal(&["iqn.x:a", "iqn.x:b"], Some(2)).unwrap();
        assert_eq!(
            message,
            "volume v is in use: iqn.x:a, iqn.x:b have it as a disk; 2 registrations"
        );
        assert!(
            advice.contains("ringfence grant v iqn.x:a none"),
            "{advice}"
        );
        assert!(advice.contains("ringfence keys clear v"), "{advice}");
        let (_, advice) = refusal(&["iqn.x:a;reboot"], Some(0)).unwrap();
        assert!(advice.contains("grant v 'iqn.x:a;reboot' none"), "{advice}");
        let (message, advice) = refusal(&[], None).unwrap();
        assert!(message.ends_with("cannot be read") && advice.contains("--force"));
    }
}
