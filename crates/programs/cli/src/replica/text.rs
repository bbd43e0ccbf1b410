//! Replica groups, for people.

use api::model::{PromotedSite, Promotion, Rejoined, ReplicaGroup, ReplicaRole};
use api::names::first_few;
use api::plain::plain_lines;
use api::time::{rough_seconds_text, seconds_text};
use pool_model::HumanSize;

use crate::output::{fields, names, table};
use crate::snapshot::text::time;

pub(crate) fn state(group: &ReplicaGroup) -> &'static str {
    match (group.conflict, group.role) {
        (Some(_), _) => "CONFLICT",
        _ if group.source_went_back => "CONFLICT",
        _ if group.both_are_replicas => "NOT SERVED",
        (_, ReplicaRole::Leaving | ReplicaRole::HandingOver | ReplicaRole::Superseded) => {
            "NOT SERVED"
        }
        _ if group.paused => "paused",
        _ if group.failure.is_some() => "failing",
        _ if group.is_late() => "late",
        _ if group.last_point.is_none() => "first copy",
        _ if !group.left_out.is_empty() => "incomplete",
        _ if group
            .lacks
            .iter()
            .any(|it| it.level == api::model::LackLevel::Blocking) =>
        {
            "not ready"
        }
        _ if group.left_bytes.is_some() => "sending",
        _ => "good",
    }
}

pub(crate) fn age(group: &ReplicaGroup) -> String {
    match group.dated_in_future {
        true => "in the future".to_owned(),
        false => format!("{} ago", rough_seconds_text(group.age_s)),
    }
}

/// What needs attention, one line each.
fn remarks(group: &ReplicaGroup) -> Vec<(&'static str, String)> {
    let (name, site) = (&group.name, &group.site);
    let conflict = group.conflict.map(|promoted| match promoted {
        PromotedSite::This => format!(
            "site {site} still has its own data; run '{}' there",
            advice::command!("replica rejoin {}", name)
        ),
        PromotedSite::Other => format!(
            "site {site} was promoted; stop the guests here, and run '{}'",
            advice::command!("replica rejoin {}", name)
        ),
    });
    let receiver = if group.role == ReplicaRole::Replica {
        "this site".to_owned()
    } else {
        format!("site {site}")
    };
    let first = conflict
        .or(group
            .open_choice()
            .map(|(what, advice)| format!("{what}; {advice}")))
        .map(|it| ("conflict", it))
        .or(group.failure.clone().map(|it| ("failure", it)));
    let left_out = group.left_out.iter().map(|volume| {
        (
            "left out",
            format!(
                "volume {volume} is not replicated; run '{}'",
                advice::command!("replica set {} --add {}", name, volume)
            ),
        )
    });
    first
        .into_iter()
        .chain(group.clock_difference().map(|it| ("note", it)))
        .chain(left_out)
        .chain(
            group
                .lacks
                .iter()
                .map(|it| (it.level.as_str(), format!("at {receiver}: {}", it.what))),
        )
        .collect()
}

pub(super) fn list(groups: &[ReplicaGroup]) -> String {
    if groups.is_empty() {
        return "no replica groups; create one with: ringfence replica create VOLUME --to SITE"
            .to_owned();
    }
    let rows = groups.iter().map(|it| {
        vec![
            it.name.clone(),
            it.role.to_string(),
            it.site.clone(),
            state(it).to_owned(),
            it.volumes.len().to_string(),
            seconds_text(it.every_s),
            it.last_point.map_or_else(|| "-".to_owned(), |_| age(it)),
            it.left_bytes
                .map_or_else(|| "-".to_owned(), |bytes| HumanSize(bytes).to_string()),
        ]
    });
    let mut lines = vec![table(
        &[
            "GROUP",
            "ROLE",
            "OTHER SITE",
            "STATE",
            "VOLUMES",
            "EVERY",
            "LAST POINT",
            "TO SEND",
        ],
        &[4, 7],
        rows,
    )];
    lines.extend(groups.iter().flat_map(|it| {
        remarks(it)
            .into_iter()
            .map(|(kind, text)| fields(&[("", format!("{}: {kind}: {text}", it.name))]))
    }));
    lines.join("\n")
}

pub(super) fn describe(group: &ReplicaGroup) -> String {
    let rate = group.rate_bytes_per_second.map_or_else(
        || "no rate limit".to_owned(),
        |it| format!("at most {}/s", HumanSize(it)),
    );
    let last = group.last_point.map_or_else(
        || "none yet".to_owned(),
        |it| format!("{}, {}", time(it), age(group)),
    );
    let mut rows = vec![
        ("group", group.name.clone()),
        ("role", format!("{}, epoch {}", group.role, group.epoch)),
        ("other site", group.site.clone()),
        ("state", state(group).to_owned()),
        (
            "volumes",
            first_few(group.volumes.iter().map(String::as_str)),
        ),
    ];
    rows.extend(group.domain.as_ref().map(|it| {
        (
            "domain",
            format!("{it}, with members {}", names(&group.members)),
        )
    }));
    rows.extend([
        (
            "sends",
            format!(
                "every {}, {rate}, {}",
                seconds_text(group.every_s),
                if group.compress {
                    "compressed"
                } else {
                    "not compressed"
                }
            ),
        ),
        (
            "keeps",
            if group.keep_s == 0 {
                "only the last point".to_owned()
            } else {
                format!("received points for {}", seconds_text(group.keep_s))
            },
        ),
        ("last point", last),
    ]);
    rows.extend(
        group
            .left_bytes
            .map(|bytes| ("to send", HumanSize(bytes).to_string())),
    );
    rows.extend((!group.test_volumes.is_empty()).then(|| {
        (
            "drill",
            first_few(group.test_volumes.iter().map(String::as_str)),
        )
    }));
    rows.extend(group.thin.then(|| ("new replicas", "thin".to_owned())));
    rows.extend(group.corrected_bytes.map(|bytes| match bytes {
        0 => ("compared", "the replicas had no wrong data".to_owned()),
        _ => (
            "compared",
            format!(
                "{} differed between the sites, and were sent again",
                HumanSize(bytes)
            ),
        ),
    }));
    if !group.disputed.is_empty() {
        let (ranges, site) = (pool_model::DamagedRange::list(&group.disputed), &group.site);
        rows.push(("warning", format!("without checksums, this site may be the damaged one in {ranges}; check that data in the guests. The \
                 previous point at site {site} has the other version, and 'ringfence snapshot list' there shows whether it is held")));
    }
    rows.extend(remarks(group));
    rows.extend(group.warnings.iter().map(|it| ("warning", it.clone())));
    fields(&rows)
}

pub(super) fn before_switch(group: &ReplicaGroup) -> String {
    let mut lines = vec![format!(
        "site {} can take group {} over; this site still serves it",
        group.site, group.name
    )];
    lines.extend(group.warnings.iter().map(|it| format!("warning: {it}")));
    plain_lines(&lines.join("\n")).to_string()
}

pub(super) fn drill_ended(before: &ReplicaGroup, after: &ReplicaGroup) -> String {
    let mut deleted = before.test_volumes.clone();
    deleted.retain(|it| !after.test_volumes.contains(it));
    match deleted.is_empty() {
        true => format!("group {} has no clones of a drill", after.name),
        false => fields(&[("deleted", deleted.join(", "))]),
    }
}

pub(super) fn with_points(group: &ReplicaGroup) -> String {
    let rows = group.points.iter().map(|it| {
        vec![
            it.name.clone(),
            time(it.time),
            String::from(match (it.usable, it.damaged) {
                (false, _) => "LOST",
                (true, true) => "DAMAGED",
                (true, false) => "good",
            }),
        ]
    });
    match group.points.is_empty() {
        true => describe(group),
        false => format!(
            "{}\n\n{}",
            describe(group),
            table(&["POINT", "TAKEN", "STATE"], &[], rows)
        ),
    }
}

pub(super) fn before_promotion(group: &ReplicaGroup, at: Option<&str>) -> String {
    let point = group
        .points
        .iter()
        .rfind(|it| at.is_none_or(|at| it.name == at));
    let data = match point
        .filter(|_| matches!(group.role, ReplicaRole::Replica | ReplicaRole::HandingOver))
    {
        Some(point) => format!("the data of {}", time(point.time)),
        None => "its own data".to_owned(),
    };
    format!(
        "This site will serve group {} with {data}.\nIf guests still run at site {}, there will be two clusters.",
        group.name, group.site
    )
}

pub(super) fn promoted(promotion: &Promotion, is_dry_run: bool) -> String {
    let group = &promotion.group;
    let data = promotion.point.as_ref().map_or_else(
        || "its own data".to_owned(),
        |it| format!("the data of {}", time(it.time)),
    );
    let mut lines = vec![format!(
        "this site serves group {}, with {data}",
        group.name
    )];
    if is_dry_run {
        lines.insert(0, "nothing was changed; the result would be:".to_owned());
    }
    lines.extend(group.warnings.iter().map(|it| format!("warning: {it}")));
    lines.extend(promotion.lost.iter().map(|it| format!("left out: {it}")));
    if let Some(domain) = group
        .domain
        .as_ref()
        .filter(|_| !promotion.fenced.is_empty())
    {
        lines.push(format!(
            "fenced: {}; let one in with: {}",
            promotion.fenced.join(", "),
            advice::command!("unfence {} MEMBER", domain)
        ));
    }
    if !promotion.recovered.is_empty() {
        let volumes = first_few(promotion.recovered.iter().map(String::as_str));
        lines.push(format!(
            "guests have access to {volumes} only after they have registered again"
        ));
        lines.push(match is_dry_run {
            true => "fence_scsi cannot do that; if the cluster uses it, add --clear-keys".to_owned(),
            false => "fence_scsi cannot do that, and needs --clear-keys; if the cluster uses it, now run: ringfence keys recover VOLUME --clear".to_owned(),
        });
    }
    if !promotion.suspended.is_empty() {
        lines.push("grants were set to none; give one back with:".to_owned());
        lines.extend(promotion.suspended.iter().map(|it| {
            format!(
                "  {}",
                advice::command!("grant {} {} {}", it.volume, it.initiator, it.access)
            )
        }));
    }
    plain_lines(&lines.join("\n")).to_string()
}

pub(super) fn rejoined(
    Rejoined {
        group,
        snapshot,
        diverged_bytes,
    }: &Rejoined,
) -> String {
    let amount = diverged_bytes.map_or_else(
        || "an unknown amount".to_owned(),
        |bytes| HumanSize(bytes).to_string(),
    );
    format!(
        "this site is now the replica of group {name}\n\
         site {site} sends the differences while it serves the group; 'ringfence replica list' there shows whether it does\n\
         written here since the last common point: {amount}\n\
         each volume keeps that data in the held snapshot {snapshot}",
        name = group.name,
        site = group.site
    )
}
