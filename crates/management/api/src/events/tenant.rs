//! Which events a tenant sees, and how. A kind that is not listed here is for the provider alone.

use serde_json::{Value, json};

use super::Event;
use crate::names::{Grantee, tenant};

/// What a tenant is told instead of a reason that may name devices or servers.
pub const WITHHELD: &str = "the storage has a problem; ask your provider";

const KINDS: &str = "boot-unknown chap-added chap-removed cleared domain-created domain-deleted domain-volume-added \
    domain-volume-removed fence-attempt fence-attempt-failed fence-not-proven fence-proven fenced grant-changed grant-removed \
    image-received import-undone login-refused lost-reservation-confirmed lost-reservation-replaced member-added member-back \
    member-fenced member-io-ended member-io-hangs member-removed member-revoked member-suspect member-unfenced not-granted \
    persist-through-power-loss preempted quorum-device-back quorum-device-lost race-claimed race-decided registered released \
    reservation-information-lost reservation-moved reserved reset revoke-failed rollback-ended rollback-started \
    sanitize-cancelled sanitize-ended \
    sanitize-started schedule-missed schedule-removed schedule-set scsi2-released scsi2-reserved session-dropped session-ended \
    session-started snapshot-created snapshot-deleted snapshot-held snapshot-lost snapshot-released snapshot-renamed \
    tenant-changed tenant-created token-added token-removed \
    unregistered volume-checksums-set volume-created \
    volume-deleted volume-grown volume-labels-changed volume-limits-changed volume-not-served \
    volume-persist-set volume-protection-set volume-registrants-changed volume-renamed volume-served volume-writes-changed";

/// The kinds whose reason concerns only the tenant.
const OWN_REASONS: [&str; 3] = ["login-refused", "session-ended", "snapshot-lost"];

/// The fields that may name the owner.
const OWNED: [&str; 4] = ["volume", "domain", "schedule", "token"];

/// The other fields with names of the tenant.
const NAMES: [&str; 4] = ["volumes", "not_served", "name", "from"];

/// The tenant that an event concerns, and the event as that tenant sees it.
pub fn seen_by_tenant(event: &Event) -> Option<(String, Event)> {
    let Ok(Value::Object(mut fields)) = serde_json::to_value(event) else {
        return None;
    };
    let text = |name: &str| fields.get(name).and_then(Value::as_str);
    let kind = KINDS.split(' ').find(|kind| Some(*kind) == text("event"))?;
    let owner = text("tenant")
        .or_else(|| OWNED.into_iter().find_map(|name| tenant::of(text(name)?)))?
        .to_owned();
    if text("volume")
        .and_then(pool_model::StoreKind::in_name)
        .is_some()
    {
        return None;
    }
    let is_agent = text("method").is_some_and(|method| method.starts_with("stonith"));
    let prefix = format!("{owner}/");
    if !kind.starts_with("tenant-") {
        fields.remove("tenant");
    }
    for (name, value) in &mut fields {
        match (name.as_str(), value) {
            ("reason", Value::String(reason)) if OWN_REASONS.contains(&kind) => {
                *reason = reason.replace(&prefix, "")
            }
            ("reason", value) => *value = WITHHELD.into(),
            ("proof", value) if is_agent => *value = "the provider's agent has confirmed it".into(),
            ("initiator", Value::String(grantee)) => {
                if let Grantee::Domain(domain) = Grantee::parse(grantee) {
                    *grantee = Grantee::Domain(tenant::split(domain).1).to_string();
                }
            }
            ("by", by) if by.is_object() && by.get("initiator").is_none() => {
                let own = OWNED
                    .into_iter()
                    .find(|name| by[*name].as_str().is_some_and(|it| it.starts_with(&prefix)));
                match own {
                    Some(name) => shorten(&mut by[name], &prefix),
                    None => *by = json!({ "token": "provider", "peer": "" }),
                }
            }
            (name, value) if OWNED.contains(&name) || NAMES.contains(&name) => {
                shorten(value, &prefix)
            }
            _ => {}
        }
    }
    Some((owner, serde_json::from_value(fields.into()).ok()?))
}

fn shorten(value: &mut Value, prefix: &str) {
    match value {
        Value::Array(list) => list.iter_mut().for_each(|name| shorten(name, prefix)),
        Value::String(name) if name.starts_with(prefix) => drop(name.drain(..prefix.len())),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::{EXAMPLES, LogEntry, filter::known_kinds};

    #[test]
    fn a_tenant_sees_the_listed_kinds_without_its_prefix_and_without_the_provider() {
        let mut seen = std::collections::BTreeSet::new();
        for line in EXAMPLES.lines() {
            let mut fields: Value = serde_json::from_str(line).expect("it is JSON");
            let view = |fields: &Value| {
                seen_by_tenant(
                    &serde_json::from_value::<LogEntry>(fields.clone())
                        .expect("it is an event")
                        .event,
                )
            };
            assert_eq!(
                view(&fields).is_some(),
                fields["tenant"].is_string() && fields["event"] != "tenant-deleted",
                "{line}"
            );
            for name in OWNED {
                if let Some(short) = fields[name].as_str().map(str::to_owned) {
                    fields[name] = format!("acme/{short}").into();
                }
            }
            let Some((owner, event)) = view(&fields) else {
                continue;
            };
            let text = serde_json::to_string(&event).expect("it is JSON");
            assert!(
                owner == "acme"
                    && ["acme/", "\"uid\"", "\"device", "certificate"]
                        .iter()
                        .all(|word| !text.contains(word)),
                "{text}"
            );
            seen.insert(fields["event"].as_str().expect("it has a kind").to_owned());
        }
        assert!(
            seen.iter().map(String::as_str).eq(KINDS.split(' ')),
            "{seen:?}"
        );
        assert!(seen.is_subset(&known_kinds()));
    }
}
