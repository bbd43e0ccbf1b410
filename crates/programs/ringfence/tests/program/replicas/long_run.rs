//! Memory and the work of a cycle stay level over many snapshots, clones, logins and recovery points.

use super::*;

/// What a heap may grow without a leak: the history of the web UI, the newest events, and what the allocator keeps.
const SLACK_KIB: u64 = 8 << 10;

fn heap_kib(daemon: &Daemon) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).unwrap();
    let mut words = status.split_whitespace().skip_while(|it| *it != "RssAnon:");
    words.nth(1).unwrap().parse().unwrap()
}

/// The bytes that a daemon has read from its devices and written to them.
fn device_bytes(daemon: &Daemon) -> u64 {
    let answer = ureq::get(format!("http://{}/metrics", daemon.http)).call();
    let text = answer.unwrap().body_mut().read_to_string().unwrap();
    let lines = text
        .lines()
        .filter(|it| it.starts_with("ringfence_device_bytes_total{"));
    lines
        .map(|it| it.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64)
        .sum()
}

/// An even cycle clones a thick volume and deletes the clone. An odd one clones a thin volume and deletes the parent.
fn cycle(a: &Daemon, number: u64) {
    let is_thin = number % 2 == 1;
    let (source, clone) = match is_thin {
        true => (format!("t{}", number / 2), format!("t{}", number / 2 + 1)),
        false => ("log".to_owned(), "clone".to_owned()),
    };
    run(a, &format!("snapshot create {source}@s"));
    let created = run(a, &format!("volume create {clone} --from {source}@s"));
    run(a, &format!("grant {clone} * rw"));
    let mut guest = connect(a, "vm1");
    for unit in [0, created["lun"].as_u64().unwrap() as u16].map(lun) {
        guest.clear_unit_attentions(unit).unwrap();
        let data = vec![number as u8; 512];
        guest
            .write(unit, number % 16 * 128, data.into(), 512, false)
            .unwrap();
    }
    guest.logout().unwrap();
    if is_thin {
        run(a, &format!("volume delete {source} --force"));
    } else {
        run(a, "volume delete clone --force");
        run(a, "snapshot delete log@s");
    }
    run(a, "replica sync db");
}

#[test]
#[ignore = "a long run"]
fn memory_and_work_stay_level() {
    let quarter = if random::is_long() { 5000 } else { 40 };
    let (mut a, mut b) = (daemon("2G", "1M"), empty_site("2G"));
    for site in [&mut a, &mut b] {
        site.terminate();
        site.restart(&[&PORTAL[..], &["--http", "127.0.0.1:0"]].concat());
    }
    pair(&a, &b);
    run(&a, "volume set log --checksums on");
    run(&a, "volume create t0 --size 1M --thin");
    run(&a, "replica create db --to b --every 1d");
    await_first_point(&a, "db");
    run(&b, "replica set db --keep none");
    let quarters = [0, 1, 2, 3].map(|part| {
        (part * quarter..(part + 1) * quarter).for_each(|number| cycle(&a, number));
        [&a, &b].map(|site| (heap_kib(site), device_bytes(site)))
    });
    for site in [0, 1] {
        let (heap, bytes) = (quarters.map(|it| it[site].0), quarters.map(|it| it[site].1));
        println!("site {site} after each quarter: heap {heap:?} KiB, I/O {bytes:?} bytes");
        assert!(heap[3] <= heap[0] + SLACK_KIB, "the heap grows");
        assert!(
            bytes[3] - bytes[2] < (bytes[1] - bytes[0]) * 3 / 2,
            "the work grows"
        );
    }
}
