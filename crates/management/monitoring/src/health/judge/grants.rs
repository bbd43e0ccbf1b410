//! Grants that do not do what they seem to.

use api::health::Level;
use api::names::{Grantee, first_few};
use volume_manager::pool::keeper::LiteralGrant;

use super::Finding;

/// One finding for all of them, with the commands for the first.
pub(super) fn literal(grants: &[LiteralGrant]) -> Option<Finding> {
    let LiteralGrant {
        volume,
        initiator,
        access,
    } = grants.first()?;
    let mut what = format!(
        "the grant of {access} to {initiator} on volume {volume} matches only that exact name, as in the older version that stored it"
    );
    if grants.len() > 1 {
        let others = first_few(grants[1..].iter().map(|grant| grant.volume.as_str()));
        what = format!("{what}; there are more such grants on {others}");
    }
    let remove = advice::command!("grant {} {} --remove", volume, initiator);
    let advice = match Grantee::parse(initiator).prefix() {
        Some(_) => format!(
            "make it a prefix with \"{}\", or remove it with \"{remove}\"",
            advice::command!("grant {} {} {}", volume, initiator, access)
        ),
        None => format!(
            "a prefix has its only '*' at the end; grant one, then remove this with \"{remove}\""
        ),
    };
    Some(Finding::new("grant-literal", "", Level::Warning, what).advise(advice))
}
