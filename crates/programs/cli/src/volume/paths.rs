//! How a volume is reached, and the commands with which a Linux guest connects to all of its paths.

use api::model::{Connection, Reach, ServerPath, is_loopback_portal};

use super::super::output::fields;

/// The text of `volume connection`.
pub(super) fn connection(connection: &Connection) -> String {
    let (iscsi, reach) = (&connection.iscsi, connection.iscsi_reach());
    let authentication = if connection.authentication {
        "required"
    } else {
        "none"
    };
    let mut rows = vec![
        ("Authentication", authentication.to_owned()),
        ("iSCSI target", iscsi.target.clone()),
        ("iSCSI portals", portals(&reach)),
    ];
    rows.extend(note(&reach));
    rows.extend([
        ("LUN", iscsi.lun.to_string()),
        ("SCSI device", iscsi.device.clone()),
    ]);
    let maps = iscsi
        .multipath_devices
        .iter()
        .zip(["", " (with the udev rules of sg3_utils)"]);
    rows.extend(maps.map(|(name, when)| ("Multipath device", format!("{name}{when}"))));
    if let Some((nvme, reach)) = connection.nvme.as_ref().zip(connection.nvme_reach()) {
        rows.extend([
            ("NVMe subsystem", nvme.nqn.clone()),
            ("NVMe portals", portals(&reach)),
        ]);
        rows.extend(note(&reach));
        rows.extend([
            ("Namespace", nvme.namespace.to_string()),
            ("NVMe device", nvme.device.clone()),
        ]);
    }
    if connection.paths.is_empty() {
        return fields(&rows);
    }
    rows.extend(connection.paths.iter().map(|it| ("Path", describe(it))));
    format!("{}\n\n{}", fields(&rows), commands(connection))
}

fn portals(reach: &Reach) -> String {
    let [one, all] = [&reach.one_path, &reach.multipath].map(|it| it.portals.join(", "));
    match one == all {
        true => one,
        false => format!("{one} without multipath; {all} with it"),
    }
}

fn note(reach: &Reach) -> Option<(&'static str, String)> {
    let text = match reach.one_path.portals.iter().all(|it| is_loopback_portal(it)) {
        true => "other computers cannot connect; add a pool address, or set a portal in /etc/ringfence/ringfence.env".to_owned(),
        false if reach.multipath.warning.is_none() => format!("without multipath, {}", reach.one_path.warning.as_ref()?),
        false => reach.one_path.warning.clone()?,
    };
    Some(("Note", text))
}

fn describe(path: &ServerPath) -> String {
    let kind = if path.direct { "direct" } else { "forwarded" };
    let portals = [("iSCSI", &path.iscsi), ("NVMe", &path.nvme)]
        .into_iter()
        .filter(|(_, portals)| !portals.is_empty());
    let portals = Vec::from_iter(
        portals.map(|(protocol, portals)| format!("{protocol} {}", portals.join(", "))),
    );
    format!("{} ({kind}): {}", path.server, portals.join("; "))
}

fn commands(connection: &Connection) -> String {
    let mut lines = vec![
        "In a Linux guest with multipath-tools (docs/operators/multipath.md has its settings):"
            .to_owned(),
    ];
    for portal in connection.iscsi_reach().multipath.portals {
        let node = format!(
            "  iscsiadm -m node -T {} -p '{portal}'",
            advice::shell_word(&connection.iscsi.target)
        );
        lines.push(format!("{node} -o new"));
        lines.extend(connection.authentication.then(|| {
            format!("{node} -o update -n node.session.auth.authmethod -v CHAP -n node.session.auth.username -v USER -n node.session.auth.password -v SECRET")
        }));
        lines.extend([
            format!("{node} -o update -n node.startup -v automatic"),
            format!("{node} --login"),
        ]);
    }
    if let Some((nvme, reach)) = connection.nvme.as_ref().zip(connection.nvme_reach()) {
        lines.push("Or over NVMe/TCP:".to_owned());
        let secret = if connection.authentication {
            " --dhchap-secret KEY"
        } else {
            ""
        };
        for (host, port) in reach
            .multipath
            .portals
            .iter()
            .filter_map(|it| it.rsplit_once(':'))
        {
            let host = host.trim_matches(['[', ']']);
            lines.push(format!("  nvme connect -t tcp -a {host} -s {port} -n {} --reconnect-delay 1 --ctrl-loss-tmo -1{secret}", advice::shell_word(&nvme.nqn)));
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_portals_say_which_guests_they_are_for() {
        let servers = ["a", "b"].map(|it| vec![it.to_owned()]);
        let reach = Reach::choose(&servers[0], false, &servers, true);
        assert_eq!(portals(&reach), "a without multipath; a, b with it");
        assert!(note(&reach).unwrap().1.starts_with("without multipath"));
        assert_eq!(portals(&Reach::choose(&servers[0], false, &[], false)), "a");
    }
}
