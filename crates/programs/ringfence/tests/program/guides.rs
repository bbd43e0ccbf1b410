//! The settings in the guides for Windows, ESXi, SBD and sanlock. None of these programs runs here. The tests compare their
//! timers with the pauses of a failover, and try the guides' commands for ringfence on a daemon.

use initiator::Chap;
use initiator::nvme_host::{Config, Host};
use nvme::Status;

use crate::common::{Daemon, text};
use crate::nvme_commands::{OPTIONS, VM1, status};
use crate::tenants::{VM, discover, run};

fn page(name: &str) -> String {
    let path = tools::checkout::root().join("docs/operators").join(name);
    std::fs::read_to_string(path).unwrap()
}

/// The rest of the first line that contains `start`, from there to the end of the line or of the code span.
fn quoted<'a>(page: &'a str, start: &str) -> &'a str {
    let at = page.find(start).unwrap_or_else(|| panic!("no '{start}'"));
    page[at..].split(['\n', '`']).next().unwrap()
}

/// The cells of the column whose heading contains `heading`, in all tables, each with the first cell of its row.
fn column<'a>(page: &'a str, heading: &str) -> Vec<(&'a str, &'a str)> {
    let mut found = Vec::new();
    for table in page.split("\n\n").filter(|it| it.starts_with('|')) {
        let cells = |row: &'a str| row.split('|').skip(1).map(str::trim).collect::<Vec<_>>();
        let rows: Vec<_> = table.lines().map(cells).collect();
        if let Some(at) = rows[0].iter().position(|it| it.contains(heading)) {
            found.extend(rows[2..].iter().map(|row| (row[0], row[at])));
        }
    }
    found
}

fn seconds(cell: &str) -> Option<f64> {
    cell.strip_suffix(" s")?.rsplit(' ').next()?.parse().ok()
}

/// The value of a timer that the page advises, or else its default.
fn timer(page: &str, name: &str) -> f64 {
    let value = |heading| {
        let cells = column(page, heading);
        seconds(cells.iter().find(|(row, _)| row.contains(name))?.1)
    };
    let value = value("use").or_else(|| value("default"));
    value.unwrap_or_else(|| panic!("no value for {name}"))
}

#[test]
fn the_advised_timers_outlast_the_longest_pause() {
    let [windows, esxi, sbd] = ["windows.md", "esxi.md", "sbd-sanlock.md"].map(page);
    let pauses = column(&sbd, "pause").into_iter();
    let pause = pauses.map(|(_, it)| seconds(it).unwrap());
    let pause = pause.fold(0.0, f64::max);
    // A standby waits this long before it takes over. If that grows, the pauses must be measured again.
    assert!(pause > 2.0 * volume_manager::standby::STILL.as_secs_f64());

    let reconnected = pause + timer(&windows, "DelayBetweenReconnect");
    for (page, name, least) in [
        (&windows, "PDORemovePeriod", reconnected),
        (&windows, "MaxRequestHoldTime", reconnected),
        (&windows, "TimeOutValue", reconnected),
        (&esxi, "LoginTimeout", pause),
        (&esxi, "APDTimeout", pause),
        (&esxi, "disk timeout", pause),
        (&sbd, "I/O timeout", pause),
        (&sbd, "watchdog timeout", timer(&sbd, "I/O timeout")),
        (&sbd, "msgwait", 2.0 * timer(&sbd, "watchdog timeout")),
        (&sbd, "stonith-timeout", 2.0 * timer(&sbd, "msgwait")),
        (&sbd, "`io_timeout`", pause),
    ] {
        assert!(timer(page, name) >= least, "{name} is below {least} s");
    }
    // The commands set the values of the tables.
    for (page, option, name) in [
        (&windows, "-NewPDORemovePeriod ", "PDORemovePeriod"),
        (&windows, "-NewDiskTimeout ", "TimeOutValue"),
        (&esxi, "--key=LoginTimeout --value=", "LoginTimeout"),
        (&sbd, " -1 ", "watchdog timeout"),
        (&sbd, " -4 ", "msgwait"),
    ] {
        let set = quoted(page, option)[option.len()..].split(' ').next();
        assert_eq!(set, Some(&*timer(page, name).to_string()), "{name}");
    }
}

#[test]
fn esxi_connects_over_nvme_with_the_option_of_its_guide_and_not_without() {
    let guide = page("esxi.md");
    let mut daemon = Daemon::start();
    daemon.add_device("d1", "64M");
    daemon.terminate();
    let mut connect = |options: &[&str]| {
        let mut serve = daemon.serve(&[&OPTIONS[..], options].concat());
        serve.env_remove("RINGFENCE_NVME_KEEP_ALIVE_MAX");
        daemon.start_with(serve);
        let esxi = Config {
            keep_alive_ms: 30_000,
            ..daemon.nvme_host(VM1)
        };
        let connected = status(Host::connect(&esxi));
        daemon.terminate();
        connected
    };
    assert_eq!(connect(&[]), Status::KEEP_ALIVE_INVALID);
    let option = quoted(&guide, "--nvme-keep-alive-max ").split(' ');
    assert_eq!(connect(&option.collect::<Vec<_>>()), Status::SUCCESS);
}

#[test]
fn the_volume_for_sbd_is_mirrored_and_has_no_write_cache() {
    let daemon = Daemon::start();
    daemon.add_device("d1", "128M");
    daemon.add_device("d2", "128M");
    let guide = page("sbd-sanlock.md");
    let volume = run(&daemon, quoted(&guide, "volume create sbd"));
    assert_eq!(volume["plexes"].as_array().unwrap().len(), 2, "{volume}");
    assert_eq!(volume["writes"], "durable");
}

#[test]
fn the_shortest_and_the_longest_chap_secret_of_windows_are_accepted() {
    let guide = page("windows.md");
    assert!(guide.contains("12 to 16 characters"));
    for secret in ["0123456789ab", "0123456789abcdef"] {
        let daemon = Daemon::start();
        daemon.add_device("d1", "128M");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, secret).unwrap();
        // The account is bound to the name with which `discover` logs in.
        let add = quoted(&guide, "chap add node1")
            .replace("node1.secret", text(file.path()))
            .replace("iqn.1991-05.com.microsoft:node1", VM);
        run(&daemon, &add);
        assert!(discover(&daemon, None).is_err(), "discovery needs CHAP too");
        discover(&daemon, Some(Chap::new("node1", secret.as_bytes()))).unwrap();
    }
}
