//! The rows of commands. A test compares them with the commands' definitions.

/// What the pool owes the guests of `db` and `vm` if a fault meets the commands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Promise {
    /// They keep running, and the pool forecasts that throughout.
    Forecast,
    /// They keep running. Another volume has only one copy, so the pool forecasts a loss.
    Guests,
    /// The commands take a disk or a computer away. The guests keep running, unless one of these faults takes the last copy or
    /// the last voting server. Data and fences hold in any case.
    GuestsUnless(&'static [&'static str]),
}

pub struct Row {
    pub name: &'static str,
    pub promise: Promise,
    /// False for commands that only store a setting. They meet only the death of the active server.
    pub meets_faults: bool,
    pub has_second_site: bool,
    /// Command lines that prepare the [rack](super::rack::Rack::run).
    pub before: &'static [&'static [&'static str]],
    pub steps: &'static [Step],
    /// Command lines that undo the steps before the active server dies.
    pub afterwards: &'static [&'static str],
    /// The commands that the row sends.
    #[cfg_attr(not(test), expect(dead_code))]
    covers: &'static str,
}

/// A command line and its effect.
pub struct Step {
    pub line: &'static str,
    pub query: &'static str,
    /// The words that the JSON of `query` has afterwards, with ' for its quotes. It lacks those that begin with `!`.
    pub shows: &'static str,
}

const fn step(line: &'static str, query: &'static str, shows: &'static str) -> Step {
    Step { line, query, shows }
}

const ROW: Row = Row {
    name: "",
    promise: Promise::Forecast,
    meets_faults: true,
    has_second_site: false,
    before: &[],
    steps: &[],
    afterwards: &[],
    covers: "",
};

pub const DOMAIN: &[&str] = &[
    "volume create first --size 2M",
    "volume create second --size 2M",
    "domain create web --volumes first,second",
    "domain member add web n1 --initiator iqn.2026-11.com.example:n1",
    "domain member add web n2 --initiator iqn.2026-11.com.example:n2",
];
const PAIR: &[&str] = &[
    "x: site invite east --advertise 192.0.2.21:3265",
    "site add west --invitation INVITATION --advertise 192.0.2.11:3265,192.0.2.12:3265",
];
const RECEIVE: &[&str] = &[
    "x: volume create far --from-file /etc/image --format raw --size 2M",
    "x: replica create far --to east",
    "x: replica sync far",
];

#[rustfmt::skip]
pub const ROWS: &[Row] = &[
    Row {
        name: "settings",
        covers: "pool-set pool-repair-suspend job-limit-set alias-set volume-set volume-rename device-rename \
                 snapshot-rename snapshot-keep schedule-set tenant-create tenant-set token-add alert-add pool-address-add",
        meets_faults: false,
        before: &[&[
            "volume create idle --size 2M",
            "volume create old --size 2M",
            "snapshot create idle@first",
            "snapshot create idle@second",
            "tenant create acme --quota 1G",
        ]],
        steps: &[
            step("pool set --warn-at 73", "pool space", ":73"),
            step("pool repair suspend", "pool status", "'suspended_since':'"),
            step("job limit 7", "job limit", ":7"),
            step("alias iqn.2026-11.com.example:other friend", "alias", "friend"),
            step("volume set db --label team=sales", "volume show db", "sales"),
            step("volume rename old new", "volume list", "'new' !'old'"),
            step("device rename a3 small", "device list", "'small'"),
            step("snapshot rename idle@first renamed", "snapshot list", "renamed"),
            step("snapshot hold idle@second", "snapshot list", "'held':true"),
            step("snapshot schedule db --every 1h --keep 2 --name hourly", "snapshot schedule", "hourly"),
            step("tenant create zeta --quota 1G", "tenant list", "zeta"),
            step("tenant set acme --quota 3G", "tenant list", "3221225472"),
            step("token add robot --role read", "token list", "robot"),
            step("alert add pager --webhook http://192.0.2.200/", "alert list", "pager"),
            step("pool address add 192.0.2.10", "pool address list", "192.0.2.10"),
        ],
        ..ROW
    },
    Row {
        name: "removed-settings",
        covers: "pool-repair-resume schedule-remove tenant-delete token-remove alert-remove pool-address-remove",
        meets_faults: false,
        before: &[&[
            "pool repair suspend",
            "snapshot schedule db --every 1h --keep 2 --name hourly",
            "tenant create acme --quota 1G",
            "token add robot --role read",
            "alert add pager --webhook http://192.0.2.200/",
            "pool address add 192.0.2.10",
        ]],
        steps: &[
            step("pool repair resume", "pool status", "!'suspended_since':'"),
            step("snapshot unschedule hourly", "snapshot schedule", "!hourly"),
            step("tenant delete acme", "tenant list", "!acme"),
            step("token remove robot", "token list", "!robot"),
            step("alert remove pager", "alert list", "!pager"),
            step("pool address remove 192.0.2.10", "pool address list", "!192.0.2.10"),
        ],
        ..ROW
    },
    Row {
        name: "credentials",
        covers: "chap-add chap-remove certificate-change",
        meets_faults: false,
        before: &[&["tenant create acme --quota 1G", "chap add former --secret-file /etc/secret --tenant acme"]],
        steps: &[
            step("chap add later --secret-file /etc/secret --tenant acme", "chap list --tenant acme", "later"),
            step("chap remove former --tenant acme", "chap list --tenant acme", "!former"),
            step("certificate refuse stolen", "certificate list", "stolen"),
        ],
        ..ROW
    },
    Row {
        name: "chap-beside-guests",
        covers: "chap-add chap-remove",
        promise: Promise::Guests,
        meets_faults: false,
        steps: &[
            step("chap add other --secret-file /etc/secret", "status", "'guests-locked-out' 'risk_cause':'guests-locked-out'"),
        ],
        afterwards: &["chap remove other --force"],
        ..ROW
    },
    Row {
        name: "https",
        covers: "pool-https-on client-add",
        meets_faults: false,
        before: &[DOMAIN, &["pool address add 192.0.2.10"]],
        steps: &[
            step("pool https on", "pool https show", "'on':true"),
            step("client proxmox", "token list", "'volumes'"),
            step("client pacemaker n1 --domain web", "certificate list", "'n1'"),
            step("client pacemaker n2 --domain web", "certificate list", "'n2'"),
        ],
        ..ROW
    },
    Row {
        name: "revoke-certificate",
        covers: "certificate-revoke",
        meets_faults: false,
        before: &[DOMAIN, &["pool address add 192.0.2.10", "pool https on", "client pacemaker n2 --domain web"]],
        steps: &[step("certificate revoke web n2", "certificate list", "!'n2'")],
        ..ROW
    },
    Row {
        name: "https-off",
        covers: "pool-https-off",
        meets_faults: false,
        before: &[&["pool https on"]],
        steps: &[step("pool https off", "pool https show", "'on':false")],
        ..ROW
    },
    Row {
        name: "fence-on-preempt",
        covers: "domain-set",
        before: &[DOMAIN],
        steps: &[step("domain set web --fence-on-preempt on", "domain show web", "'fence_on_preempt':true")],
        ..ROW
    },
    Row {
        name: "grants",
        covers: "grant grant-remove",
        before: &[&["grant db iqn.2026-11.com.example:former rw"]],
        steps: &[
            step("grant db iqn.2026-11.com.example:later rw", "grants db", "later"),
            step("grant db iqn.2026-11.com.example:former --remove", "grants db", "!former"),
        ],
        ..ROW
    },
    Row {
        name: "volumes",
        covers: "volume-create volume-delete volume-grow tenant-assign",
        before: &[&["volume create old --size 2M", "volume create given --size 2M", "tenant create acme --quota 1G"]],
        steps: &[
            step("volume create new --size 2M", "volume list", "'new'"),
            step("volume delete old --yes", "volume list", "!'old'"),
            step("volume grow db 6M", "volume show db", "'size_bytes':6291456"),
            step("volume grow vm 20M", "volume show vm", "'size_bytes':20971520"),
            step("tenant assign acme given", "volume list", "acme/given"),
        ],
        ..ROW
    },
    Row {
        name: "migrate",
        covers: "volume-migrate",
        steps: &[step("volume migrate db --to a1,b1", "volume show db", "!['a2'] !['b2']")],
        ..ROW
    },
    Row {
        name: "migrate-thin",
        covers: "volume-migrate",
        steps: &[step("volume migrate vm --to a2,b2", "volume show vm", "!['a1'] !['b1']")],
        ..ROW
    },
    Row {
        name: "convert",
        covers: "volume-migrate",
        steps: &[
            step("volume migrate db --thin", "volume show db", "'thin':true"),
            step("volume migrate vm --thick", "volume show vm", "!'thin':true"),
        ],
        ..ROW
    },
    Row {
        name: "checksums",
        covers: "volume-set",
        before: &[&["volume set db --checksums off"]],
        steps: &[step("volume set db --checksums on", "volume map db", "'checksums':true")],
        ..ROW
    },
    Row {
        name: "cancel",
        covers: "job-control",
        before: &[&["volume migrate db --to a1,b1 --rate 64K --detach", "job pause db"]],
        steps: &[step("job cancel db", "volume show db", "!['a1'] !['b1']")],
        ..ROW
    },
    Row {
        name: "copies",
        covers: "volume-add-mirror volume-remove-mirror",
        promise: Promise::Guests,
        before: &[&["volume create one --size 2M --copies 1", "volume create two --size 2M"]],
        steps: &[
            step("volume add-copy one", "volume show one", "'mirrors':2"),
            step("volume remove-copy two", "volume show two", "'mirrors':1"),
        ],
        ..ROW
    },
    Row {
        name: "protect",
        covers: "pool-protect",
        promise: Promise::Guests,
        before: &[&["volume create one --size 2M --copies 1"]],
        steps: &[step("pool protect", "volume show one", "'mirrors':2")],
        ..ROW
    },
    Row {
        name: "verify",
        covers: "volume-verify volume-verify-start volume-verify-all pool-verify-start",
        steps: &[
            step("volume verify db", "volume show db", "verified"),
            step("pool verify", "volume show filler", "verified"),
        ],
        ..ROW
    },
    Row {
        name: "add-disk",
        covers: "device-add",
        steps: &[
            step("device add a4 a:/d4/disk", "device list", "'a4'"),
            step("device add b4 b:/d4/disk", "device list", "'b4'"),
        ],
        ..ROW
    },
    Row {
        name: "evacuate",
        covers: "device-evacuate device-remove",
        steps: &[
            step("device evacuate a2", "volume map db", "!'a2'"),
            step("device remove a2", "device list", "!'a2'"),
        ],
        ..ROW
    },
    Row {
        name: "replace",
        covers: "device-replace",
        steps: &[step("device replace b2 b4 --path b:/d4/disk", "device list", "'b4' !'b2'")],
        ..ROW
    },
    Row {
        name: "replace-voter",
        covers: "device-replace",
        steps: &[step("device replace a1 a4 --path a:/d4/disk", "device list", "'a4' !'a1'")],
        ..ROW
    },
    Row {
        name: "fail-disk",
        covers: "device-fail device-online device-clear-errors",
        promise: Promise::GuestsUnless(&["active", "active-cable", "disk-a2"]),
        steps: &[step("device fail b2", "device show b2", "'failed'")],
        afterwards: &["device online b2", "device clear-errors b2"],
        ..ROW
    },
    Row {
        name: "snapshots",
        covers: "snapshot-create snapshot-delete",
        before: &[&["snapshot create db,vm@old"]],
        steps: &[
            step("snapshot create db,vm@new", "snapshot list", "'new'"),
            step("snapshot delete db@old", "snapshot list db", "!'old'"),
            step("snapshot delete vm@old", "snapshot list vm", "!'old'"),
        ],
        ..ROW
    },
    Row {
        name: "clones",
        covers: "snapshot-clone",
        before: &[&["snapshot create db,vm@base"]],
        steps: &[
            step("volume create db2 --from db@base", "volume list", "'db2'"),
            step("volume create vm2 --from vm@base", "volume list", "'vm2'"),
        ],
        ..ROW
    },
    Row {
        name: "rollback",
        covers: "snapshot-rollback",
        before: &[&["volume create idle --from-file /etc/image --format raw --size 2M", "snapshot create idle@old"]],
        steps: &[step("snapshot rollback idle@old", "events --kind job-done", "rollback")],
        afterwards: &["snapshot delete idle@old"],
        ..ROW
    },
    Row {
        name: "import",
        covers: "transfer-create transfer-write transfer-finish",
        steps: &[step("volume create new --from-file /etc/image --format raw --size 2M", "volume list", "'new' !'receiving'")],
        ..ROW
    },
    Row {
        name: "domains",
        covers: "domain-create domain-delete domain-volume-add domain-volume-remove member-add member-remove",
        before: &[DOMAIN, &[
            "volume create third --size 2M",
            "volume create fourth --size 2M",
            "domain create old --volumes fourth",
        ]],
        steps: &[
            step("domain create new --volumes third", "domain list", "'new'"),
            step("domain delete old", "domain list", "!'old'"),
            step("domain volume add web fourth", "domain show web", "fourth"),
            step("domain volume remove web second", "domain show web", "!'second'"),
            step("domain member add web n3 --initiator iqn.2026-11.com.example:n3", "domain show web", "'n3'"),
            step("domain member remove web n2", "domain show web", "!'n2'"),
        ],
        ..ROW
    },
    Row {
        name: "fence",
        covers: "fence",
        before: &[DOMAIN],
        steps: &[step("fence web n1", "domain show web", "'state':'fenced'")],
        ..ROW
    },
    Row {
        name: "unfence",
        covers: "unfence",
        before: &[DOMAIN, &["fence web n1"]],
        steps: &[step("unfence web n1", "domain show web", "!'state':'fenced'")],
        ..ROW
    },
    Row {
        name: "switch",
        covers: "head-switch",
        promise: Promise::GuestsUnless(&[]),
        steps: &[step("server switch b", "b: events --kind head-serves", "'head':'b'")],
        afterwards: &["server list"],
        ..ROW
    },
    Row {
        name: "maintenance",
        covers: "maintenance-begin maintenance-cancel",
        promise: Promise::GuestsUnless(&[]),
        steps: &[step("server maintenance a", "server list", "'maintenance':'ready'")],
        afterwards: &["server maintenance a --cancel"],
        ..ROW
    },
    Row {
        name: "witness",
        covers: "head-remove pool-leave head-invite pool-accept",
        promise: Promise::GuestsUnless(&["active", "active-cable", "active-lossy"]),
        steps: &[step("server remove c", "server list", "!'c'")],
        afterwards: &["c: server leave", "server invite --witness", "c: server join --invitation INVITATION"],
        ..ROW
    },
    Row {
        name: "pair",
        covers: "site-invite site-add site-set site-listen",
        meets_faults: false,
        has_second_site: true,
        before: &[&["x: site invite east --advertise 192.0.2.21:3265"]],
        steps: &[
            step("site add west --invitation INVITATION --advertise 192.0.2.11:3265,192.0.2.12:3265", "site list", "west"),
            step("site set west --quota 3G", "site list", "3221225472"),
            step("site listen 0.0.0.0:3277", "site list", "3277"),
        ],
        ..ROW
    },
    Row {
        name: "unpair",
        covers: "site-remove",
        meets_faults: false,
        has_second_site: true,
        before: &[PAIR],
        steps: &[step("site remove west", "site list", "!west")],
        ..ROW
    },
    Row {
        name: "replicate",
        covers: "replica-create replica-sync replica-set replica-remove",
        has_second_site: true,
        before: &[PAIR, &["replica create db --to west", "replica sync db"]],
        steps: &[
            step("replica create vm --to west", "replica list", "'vm'"),
            step("replica sync vm", "x: snapshot list vm", "replica-"),
            step("replica set vm --rate 3M", "replica list", "3145728"),
            step("replica remove db", "replica list", "!'db'"),
        ],
        ..ROW
    },
    Row {
        name: "drill",
        covers: "replica-test replica-test-end",
        promise: Promise::Guests,
        has_second_site: true,
        before: &[PAIR, RECEIVE],
        steps: &[step("replica test far", "volume list", "test")],
        afterwards: &["replica test far --end"],
        ..ROW
    },
    Row {
        name: "site-switch",
        covers: "replica-switch",
        has_second_site: true,
        before: &[PAIR, RECEIVE],
        steps: &[step("x: replica switch far", "replica list", "'role':'primary'")],
        ..ROW
    },
    Row {
        name: "promote",
        covers: "replica-promote replica-rejoin",
        has_second_site: true,
        before: &[PAIR, RECEIVE],
        steps: &[
            step("replica promote far --force", "replica list", "'role':'primary'"),
            step("x: replica rejoin far", "x: replica list", "'role':'replica'"),
        ],
        ..ROW
    },
    Row {
        name: "receive",
        covers: "transfer-increment",
        before: &[&[
            "snapshot create db@one",
            "snapshot create db@two",
            "snapshot send db@one /etc/one",
            "snapshot send db@two /etc/two --since one",
            "snapshot receive copy /etc/one",
        ]],
        steps: &[step("a: snapshot receive copy /etc/two", "snapshot list copy", "'two'")],
        ..ROW
    },
    Row {
        name: "quorum-device",
        covers: "domain-quorum",
        before: &[DOMAIN],
        // A device of the slow standby is rightly refused, because it could not vote within a race's 3 s.
        steps: &[step("domain quorum web --device witness", "domain show web", "'witness'")],
        ..ROW
    },
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use api::protocol::command::AccessRole;

    /// The commands without a row, and the reasons.
    #[rustfmt::skip]
    const WITHOUT_ROW: &[(&str, &str)] = &[
        ("token-list chap-list support alert-test snapshot-read session-drop warnings",
         "They store nothing."),
        ("cluster-add",
         "It only sends commands that have rows."),
        ("backup-note backup-forget",
         "They store one document, as `alias-set` does. The test of a month of backups has failovers."),
        ("keyed",
         "It only wraps another command."),
        ("keys-recover keys-clear-lost server-recover volume-accept-rollback pool-discard-record pool-reclaim machine-address",
         "They follow a loss after which the pool promises nothing."),
        ("pool-import pool-export pool-restore",
         "No guest is served meanwhile."),
        ("pool-join head-fence-by head-take-over",
         "They are for shared disks, and the last two for fence agents, which are not simulated."),
        ("quorum",
         "A quorum server needs the agent port, which the simulated servers do not open."),
        ("keys-remove volume-cancel-sanitize",
         "They need a guest that has died, or has sent SANITIZE. The simulated guests do neither."),
        ("transfer-resume transfer-flush transfer-abort",
         "They continue or end an interrupted transfer, whose volume no guest can use."),
        ("replica-adopt replica-release",
         "They set or clear one mark on a volume that no guest uses."),
        ("domain-race",
         "The simulation of fence domains crashes a race at each step, and the row `fence` has the same commits."),
    ];

    #[test]
    fn each_command_has_a_row_or_a_reason_for_none() {
        let changing = api::protocol::commands::ALL
            .iter()
            .filter(|it| it.role != AccessRole::Read);
        let defined = BTreeSet::from_iter(changing.map(|it| it.op()));
        let lists = super::ROWS
            .iter()
            .map(|it| it.covers)
            .chain(WITHOUT_ROW.iter().map(|it| it.0));
        let listed = BTreeSet::from_iter(lists.flat_map(str::split_whitespace).map(str::to_owned));
        let odd = Vec::from_iter(defined.symmetric_difference(&listed));
        assert!(
            odd.is_empty(),
            "these have no row, or no definition: {odd:?}"
        );
    }
}
