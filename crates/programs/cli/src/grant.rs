//! `ringfence grant`, `ringfence grants` and `ringfence revoke`.

use api::names::owned_name;
use std::cmp::Reverse;

use api::commands;
use api::failure::Failure;
use api::model::{AccessRight, Grant, GrantInForce, Grants, Session};
use api::names::{Grantee, grantee, mistake};
use clap::Args;

use super::Context;
use super::output::{table, warn};

/// `grant`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence grant shared iqn.2026-11.com.example:vm1 rw
  ringfence grant shared '*' ro          initiators without another grant may read
  ringfence grant shared iqn.2026-11.com.example:vm1 none
  ringfence grant shared domain:web rw   all current and future members of fence domain web
  ringfence grant shared 'iqn.2026-11.com.example:vm*' rw         all names with this prefix
  ringfence grant shared 'iqn.2026-11.com.example:vm*' --remove

An initiator's access is decided by the first of these that matches: a fence, its name, its domain, its longest prefix, \
'*'.

When you take access away, the command returns only after the initiator's in-flight I/O has ended. After that, none of its \
writes reach the volume.

An initiator's name is in its /etc/iscsi/initiatorname.iscsi, and that of an NVMe host in its /etc/nvme/hostnqn.")]
pub struct GrantArgs {
    /// The volume's name
    #[arg(value_parser = owned_name)]
    pub volume: String,
    /// An iSCSI name or a host NQN, domain:NAME for the members of a fence domain, 'PREFIX*' for all names with that prefix, or
    /// '*' for all other initiators (by default, no initiator has access)
    #[arg(value_parser = grantee)]
    pub initiator: String,
    /// The access to grant: read and write, read only, or none
    #[arg(required_unless_present = "remove")]
    pub access: Option<AccessRight>,
    /// Remove the grant, so that the more general ones apply
    #[arg(long, conflicts_with = "access")]
    pub remove: bool,
    /// Refuse while any other initiator has access to the volume
    #[arg(long, conflicts_with = "remove")]
    pub only: bool,
}

/// `grants`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence grants           all volumes
  ringfence grants shared    the first line that matches an initiator applies
  ringfence grants --initiator iqn.2026-11.com.example:vm1    its volumes, and the grant for each")]
pub struct GrantsArgs {
    /// The volume's name [default: all volumes]
    #[arg(value_parser = owned_name, conflicts_with = "initiator")]
    pub volume: Option<String>,
    /// Show the volumes that this initiator may use. 'PREFIX*' shows all grants that apply to names with that prefix. domain:NAME
    /// or '*' shows what is granted to that domain or to '*'
    #[arg(long, value_name = "NAME", value_parser = grantee)]
    pub initiator: Option<String>,
}

/// `revoke`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ringfence revoke iqn.2026-11.com.example:vm1
  ringfence revoke iqn.2026-11.com.example:vm1 iqn.2026-11.com.example:vm2

This is the same as running 'ringfence grant VOLUME INITIATOR none' for each volume that 'ringfence grants --initiator' \
lists. The guarantee is the same: after the command returns, no write from the initiator reaches a volume.

The command warns if no grant or session has the name, because the name may be misspelled.")]
pub struct RevokeArgs {
    /// An iSCSI name or a host NQN, or 'PREFIX*' for all names with that prefix. domain:NAME or '*' revokes what is granted to
    /// that domain or to '*'. Separate several names with spaces or commas
    #[arg(value_name = "INITIATOR", required = true, value_parser = revoked)]
    pub initiators: Vec<String>,
}

/// A grantee, or a list of them, which may be longer than a name can be.
fn revoked(text: &str) -> Result<String, String> {
    let text = api::pasted::pasted_initiator(text);
    let joined = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match mistake(&joined).filter(|found| found.is_clear() && found.meant.len() > 1) {
        Some(found) => {
            found
                .meant
                .iter()
                .try_for_each(|name| grantee(name).map(drop))?;
            Ok(joined)
        }
        None => grantee(text),
    }
}

/// Carries `grant` out.
pub fn run(context: &Context, args: GrantArgs) -> Result<(), Failure> {
    let GrantArgs {
        volume,
        initiator,
        access,
        only,
        ..
    } = args;
    let Some(access) = access else {
        let request = commands::GrantRemove { volume, initiator };
        let grants = context.ask(request)?;
        return context.output.show(&grants, of_one);
    };
    let grant = set(context, volume, initiator, access, only)?;
    // It is usual to give access to a guest before its first login. A space in its name is not.
    if grant.unknown && (access == AccessRight::None || grant.initiator.contains(' ')) {
        warn(&format!(
            "{:?} had no grant or key on {}, and has no session; check the name with 'ringfence session list'",
            grant.initiator, grant.volume
        ));
    }
    grant.warnings.iter().for_each(|warning| warn(warning));
    context.output.show(&grant, granted)
}

fn set(
    context: &Context,
    volume: String,
    initiator: String,
    access: AccessRight,
    only: bool,
) -> Result<Grant, Failure> {
    let request = commands::Grant {
        volume,
        initiator,
        access,
        only,
    };
    context.ask(request)
}

fn granted(grant: &Grant) -> String {
    let who = match Grantee::parse(&grant.initiator) {
        Grantee::Domain(domain) => format!("the members of {domain}"),
        Grantee::Everyone => "everyone".to_owned(),
        _ => shown(grant),
    };
    let volume = &grant.volume;
    let mut lines = vec![format!("{who}: {} on {volume}", grant.access)];
    if !grant.exceptions.is_empty() {
        lines.push(format!(
            "other grants still give more access to {}; see: {}",
            grant.exceptions.join(", "),
            advice::command!("grants {}", volume)
        ));
    }
    lines.extend(grant.keys_left.iter().map(|left| {
        let reserved = if left.holder {
            " and holds the reservation"
        } else {
            ""
        };
        format!(
            "{} is still registered with key {}{reserved}; remove that with: {}",
            left.initiator,
            left.key,
            advice::command!("keys remove {} {}", volume, left.key)
        )
    }));
    // A guest has the same key on each of its paths.
    lines.dedup();
    lines.join("\n")
}

/// Carries `grants` out.
pub fn list(context: &Context, args: GrantsArgs) -> Result<(), Failure> {
    match args {
        GrantsArgs {
            initiator: Some(initiator),
            ..
        } => {
            let uses = uses(context, &initiator)?;
            context.output.show(&uses, |uses| used(&initiator, uses))
        }
        GrantsArgs {
            volume: Some(volume),
            ..
        } => {
            let grants = context.ask(commands::Grants { volume })?;
            context.output.show(&grants, of_one)
        }
        GrantsArgs { .. } => {
            let all = context.ask(commands::GrantsOfAll::default())?;
            context.output.show(&all, |all| of_all(all))
        }
    }
}

/// Carries `revoke` out: what each initiator may use by its name, its domain, a prefix or `*`.
pub fn revoke(context: &Context, args: RevokeArgs) -> Result<(), Failure> {
    let sessions = context.ask(commands::SessionList {})?;
    let mut names: Vec<String> = Vec::new();
    for text in args.initiators {
        let Some(found) = mistake(&text).filter(|found| found.is_clear()) else {
            names.push(text);
            continue;
        };
        names.extend(found.meant);
        // A guest can give itself a name that looks like a list.
        let whole = api::names::fold(&text);
        names.extend(
            sessions
                .iter()
                .any(|it| it.initiator == whole)
                .then_some(whole),
        );
    }
    let (mut grants, mut lines, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    // These lines come last, so that the output does not end like a success.
    let mut doubts = Vec::new();
    for name in &names {
        // A name that fails must not keep the other initiators on their volumes.
        match revoke_one(context, name, &sessions) {
            Ok((set, _)) if set.is_empty() && name == "*" => doubts.push(
                "nothing was revoked: no grant to * gives access, and all other grants stay"
                    .to_owned(),
            ),
            Ok((set, false)) if set.is_empty() => {
                doubts.push(format!("nothing was revoked: nobody has the name {name}"));
            }
            Ok((set, true)) if set.is_empty() => {
                lines.push(format!("{name} has no access to any volume"))
            }
            Ok((set, is_known)) => {
                lines.extend(set.iter().map(granted));
                grants.extend(set);
                if !is_known {
                    doubts.push(format!(
                        "no guest was stopped: nobody has the name {name} now"
                    ));
                }
            }
            Err(failure) => failures.push(failure),
        }
    }
    lines.extend(doubts);
    let merge = |mut first: Failure, next: Failure| {
        first.message = format!("{}; {}", first.message, next.message);
        first
    };
    match failures.into_iter().reduce(merge) {
        Some(failure) => Err(failure),
        None => context.output.show(&grants, |_| lines.join("\n")),
    }
}

/// Returns the grants that it has changed, and whether a grant, a key or a session had the name.
fn revoke_one(
    context: &Context,
    initiator: &str,
    sessions: &[Session],
) -> Result<(Vec<Grant>, bool), Failure> {
    let is_meant = |name: &str| match Grantee::parse(initiator) {
        Grantee::Everyone => true,
        Grantee::Prefix(prefix) => name.starts_with(prefix),
        _ => name == initiator,
    };
    let mut is_known = sessions.iter().any(|session| is_meant(&session.initiator));
    let mut grants = Vec::new();
    let mut failed: Vec<(String, Failure)> = Vec::new();
    for old in uses(context, initiator)? {
        is_known |= is_meant(&old.through) || Grantee::parse(&old.through).domain().is_some();
        // A grant of `none` to this name is set again: an earlier revoke may have failed before the I/O had ended.
        if old.access == AccessRight::None
            && (old.through != old.initiator || mistake(&old.initiator).is_some())
        {
            continue;
        }
        // One volume that cannot do it must not keep the initiator on the others.
        match set(
            context,
            old.volume.clone(),
            old.initiator,
            AccessRight::None,
            false,
        ) {
            Ok(grant) => {
                is_known |= grant.keys_left.iter().any(|key| is_meant(&key.initiator));
                grants.extend((old.access != AccessRight::None).then_some(grant));
            }
            Err(failure) => failed.push((old.volume, failure)),
        }
    }
    if let Some((_, first)) = failed.first() {
        let volumes: Vec<&str> = failed.iter().map(|(volume, _)| volume.as_str()).collect();
        let message = format!(
            "{initiator} may still use {}: {}",
            volumes.join(", "),
            first.message
        );
        let failure = Failure::new(first.kind, message);
        return Err(match &first.advice {
            Some(advice) => failure.advise(advice),
            None => failure,
        });
    }
    if !is_known {
        let squeezed = |name: &str| name.replace(' ', "").to_lowercase();
        let similar = sessions
            .iter()
            .find(|it| squeezed(&it.initiator) == squeezed(initiator));
        warn(&match similar {
            Some(it) => format!(
                "no grant or session has the name {initiator:?}, but {:?} is logged in and keeps its access",
                it.initiator
            ),
            None => format!(
                "no grant or session has the name {initiator:?}; check it with 'ringfence grants' and 'ringfence session list'"
            ),
        });
    }
    Ok((grants, is_known))
}

fn uses(context: &Context, initiator: &str) -> Result<Vec<GrantInForce>, Failure> {
    let request = commands::GrantsTo {
        initiator: initiator.to_owned(),
    };
    context.ask(request)
}

/// The first that fits counts: names, then domains, then prefixes with the longest first, then everyone.
fn in_order(grants: &Grants) -> impl Iterator<Item = &Grant> {
    let mut grants: Vec<&Grant> = grants.grants.iter().collect();
    grants.sort_by_key(|grant| match Grantee::parse(&grant.initiator) {
        Grantee::Domain(_) => (1, Reverse(0)),
        Grantee::Prefix(prefix) if !grant.literal => (2, Reverse(prefix.len())),
        Grantee::Everyone => (3, Reverse(0)),
        _ => (0, Reverse(0)),
    });
    grants.into_iter()
}

fn shown(grant: &Grant) -> String {
    let literal = if grant.literal { " (literal)" } else { "" };
    format!("{}{literal}", grant.initiator)
}

fn of_one(grants: &Grants) -> String {
    let rows = in_order(grants).map(|grant| vec![shown(grant), grant.access.to_string()]);
    table(&["INITIATOR", "ACCESS"], &[], rows)
}

fn of_all(all: &[Grants]) -> String {
    if all.is_empty() {
        return "no volumes; create one with: ringfence volume create NAME --size SIZE".to_owned();
    }
    let rows = all
        .iter()
        .flat_map(in_order)
        .map(|grant| vec![grant.volume.clone(), shown(grant), grant.access.to_string()]);
    table(&["VOLUME", "INITIATOR", "ACCESS"], &[], rows)
}

fn used(initiator: &str, uses: &[GrantInForce]) -> String {
    if uses.is_empty() {
        return format!("{initiator} has no access to any volume");
    }
    let rows = uses.iter().map(|grant| {
        let fenced = if grant.fenced { ", FENCED" } else { "" };
        vec![
            grant.volume.clone(),
            format!("{}{fenced}", grant.access),
            match grant.initiator == initiator || grant.initiator == grant.through {
                true => grant.through.clone(),
                false => format!("{} ({})", grant.through, grant.initiator),
            },
        ]
    });
    table(&["VOLUME", "ACCESS", "GRANTED TO"], &[], rows)
}

#[cfg(test)]
mod tests {
    use api::model::KeyLeft;

    use super::*;

    fn grant(initiator: &str, access: AccessRight) -> Grant {
        Grant {
            volume: "shared".to_owned(),
            initiator: initiator.to_owned(),
            access,
            literal: false,
            exceptions: Vec::new(),
            keys_left: Vec::new(),
            unknown: false,
            warnings: Vec::new(),
        }
    }

    #[test]
    fn the_first_line_that_fits_counts() {
        // As the daemon has them.
        let grants = Grants {
            volume: "shared".to_owned(),
            grants: vec![
                grant("*", AccessRight::None),
                grant("domain:web", AccessRight::ReadOnly),
                grant("iqn.x:*", AccessRight::ReadOnly),
                grant("iqn.x:a", AccessRight::ReadWrite),
                grant("iqn.x:a*", AccessRight::None),
                Grant {
                    literal: true,
                    ..grant("iqn.x:b*", AccessRight::None)
                },
            ],
        };
        insta::assert_snapshot!(of_all(&[grants]), @r"
        VOLUME  INITIATOR           ACCESS
        shared  iqn.x:a             rw
        shared  iqn.x:b* (literal)  none
        shared  domain:web          ro
        shared  iqn.x:a*            none
        shared  iqn.x:*             ro
        shared  *                   none
        ");
    }

    #[test]
    fn a_key_that_is_left_is_told() {
        let mut taken = grant("iqn.x:a", AccessRight::None);
        taken.keys_left.push(KeyLeft {
            key: "0x00000000000000a1".to_owned(),
            initiator: "iqn.x:a".to_owned(),
            holder: true,
        });
        taken.keys_left.extend_from_within(..);
        insta::assert_snapshot!(granted(&taken), @r"
        iqn.x:a: none on shared
        iqn.x:a is still registered with key 0x00000000000000a1 and holds the reservation; remove that with: ringfence keys remove shared 0x00000000000000a1
        ");
    }
}
