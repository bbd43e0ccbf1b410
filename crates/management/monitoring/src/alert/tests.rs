use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::sync::mpsc;

use api::alert::{Destination, schedule};
use api::health::{Level, Problem};
use jiff::SignedDuration;
use serde_json::Value;

use super::*;

fn problem(id: &str, level: Level) -> Problem {
    Problem {
        id: id.into(),
        level,
        what: format!("{id} \"is\" wrong"),
        advice: None,
        since: Timestamp::UNIX_EPOCH,
    }
}

fn health(problems: &[(&str, Level)]) -> Health {
    Health::new(
        problems
            .iter()
            .map(|(id, level)| problem(id, *level))
            .collect(),
        "",
    )
}

fn start(state: &Path) -> Arc<Alerts> {
    Alerts::start(state, Alerts::read(state).unwrap().unwrap_or_default()).unwrap()
}

/// A short text for each message that an alert has queued.
fn queued(alert: &Alert) -> Vec<String> {
    let short = |message: &Message| match message {
        Message::Begun { problem, .. } => format!("+{} {}", problem.id, problem.level),
        Message::Over { problem, .. } => format!("-{}", problem.id),
        other => other.state().to_owned(),
    };
    alert.queue.iter().map(short).collect()
}

#[test]
fn once_when_it_begins_and_once_when_it_is_over() {
    use Level::{Critical, Warning};
    let to = Destination::Webhook("http://127.0.0.1:1".into());
    let mut all = Alert::new("a".into(), to.clone(), Warning, None);
    let mut bad = Alert::new("b".into(), to, Critical, None);
    for problems in [
        &[("x", Warning)][..],
        &[("x", Warning), ("y", Critical)],
        &[("x", Critical), ("y", Critical)],
        &[("x", Warning)],
        &[],
        &[],
    ] {
        let health = health(problems);
        all.follow(&health.problems, Timestamp::now());
        bad.follow(&health.problems, Timestamp::now());
    }
    assert_eq!(
        queued(&all),
        ["+x WARNING", "+y CRITICAL", "+x CRITICAL", "-y", "-x"]
    );
    // For the alert that reports only critical problems, x is over when it drops to a warning.
    assert_eq!(queued(&bad), ["+y CRITICAL", "+x CRITICAL", "-x", "-y"]);
}

/// Starts a webhook receiver that refuses the first `refuses` connections. Returns its URL, and a channel of the accepted bodies.
fn receiver(refuses: usize) -> (String, mpsc::Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hook/secret", listener.local_addr().unwrap());
    let (say, hear) = mpsc::channel();
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let mut reader = BufReader::new(stream.unwrap());
            // Skip a connection without data. It comes from the check that the webhook's port accepts connections.
            if reader.fill_buf().unwrap().is_empty() {
                continue;
            }
            let mut length = 0;
            loop {
                let mut line = String::new();
                reader.read_line(&mut line).unwrap();
                if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                    length = value.trim().parse().unwrap();
                }
                if line.trim().is_empty() {
                    break;
                }
            }
            let mut body = vec![0; length];
            reader.read_exact(&mut body).unwrap();
            let status = if number < refuses { "503 no" } else { "200 ok" };
            write!(
                reader.get_mut(),
                "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
            )
            .unwrap();
            if number >= refuses {
                let _ = say.send(serde_json::from_slice(&body).unwrap());
            }
        }
    });
    (url, hear)
}

const LONG: Duration = Duration::from_secs(60);

#[test]
fn what_cannot_be_delivered_is_kept_and_tried_again() {
    let dir = tempfile::tempdir().unwrap();
    let (url, hear) = receiver(1);
    let alerts = start(dir.path());
    let alert = Alert::new(
        "hook".into(),
        Destination::Webhook(url),
        Level::Warning,
        None,
    );
    assert!(!alert.to.to_string().contains("secret"));
    alerts.follow(&health(&[("device-failed:d1", Level::Critical)]));
    alerts.set(vec![alert]).unwrap();
    let told = hear.recv_timeout(LONG).unwrap();
    assert_eq!(told["status"], "firing");
    assert_eq!(
        told["alerts"][0]["labels"]["alertname"],
        "ringfence-device-failed"
    );
    assert_eq!(told["alerts"][0]["labels"]["object"], "d1");
    assert!(
        told["text"].as_str().unwrap().starts_with("CRITICAL on "),
        "{told}"
    );
    // No problem is reported twice, not even after a restart of the daemon.
    alerts.follow(&health(&[("device-failed:d1", Level::Critical)]));
    while !alerts.list()[0].queue.is_empty() {
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(alerts);
    let alerts = start(dir.path());
    alerts.follow(&health(&[("device-failed:d1", Level::Critical)]));
    alerts.follow(&health(&[]));
    assert_eq!(hear.recv_timeout(LONG).unwrap()["status"], "resolved");
    alerts.test("hook").unwrap();
    assert!(
        hear.recv_timeout(LONG).unwrap()["text"]
            .as_str()
            .unwrap()
            .starts_with("TEST")
    );
    alerts.set(Vec::new()).unwrap();
    assert!(alerts.test("hook").is_err());
    let mode = std::fs::metadata(dir.path().join(FILE))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn a_message_that_is_refused_for_ever_holds_up_no_other() {
    use Level::Warning;
    let to = Destination::Webhook("http://127.0.0.1:1".into());
    let mut alert = Alert::new("a".into(), to, Warning, None);
    alert.follow(
        &health(&[("x", Warning), ("y", Warning)]).problems,
        Timestamp::now(),
    );
    alert.follow(&[], Timestamp::now());
    assert_eq!(queued(&alert), ["+x WARNING", "+y WARNING", "-x", "-y"]);
    let try_first = |alert: &mut Alert, why: Option<&str>| {
        let first = alert.queue[0].clone();
        alert.tried(&first, why.map(str::to_owned));
    };
    try_first(&mut alert, Some("400"));
    assert_eq!(queued(&alert), ["+y WARNING", "-y", "+x WARNING", "-x"]);
    try_first(&mut alert, None);
    try_first(&mut alert, None);
    // The failure of x's message is remembered, although y's messages were delivered.
    assert_eq!(alert.problem.as_deref(), Some("400"));
    try_first(&mut alert, Some("400"));
    assert_eq!(queued(&alert), ["+x WARNING", "-x"]);
    try_first(&mut alert, None);
    assert_eq!(
        (queued(&alert), alert.problem),
        (vec!["-x".to_owned()], None)
    );
    // A heartbeat that fails is not queued again.
    let to = Destination::Webhook("http://127.0.0.1:1".into());
    let mut alert = Alert::new("a".into(), to, Warning, Some(1));
    alert.tried(&Message::Heartbeat, Some("away".into()));
    assert!(alert.problem.is_some() && alert.queue.is_empty());
    alert.tried(&Message::Heartbeat, None);
    assert_eq!(alert.problem, None);
}

/// Removing an alert and adding it again is how a wrong address is fixed. The old alert's thread must not handle the new alert.
#[test]
fn one_that_is_removed_and_added_again_tells_once() {
    let dir = tempfile::tempdir().unwrap();
    let alerts = start(dir.path());
    let add = |url: &str| {
        let to = Destination::Webhook(url.into());
        let alert = Alert::new("a".into(), to, Level::Warning, None);
        alerts.set(vec![alert]).unwrap();
    };
    let (first, _hear) = receiver(0);
    add(&first);
    let old = alerts.list().remove(0);
    alerts.set(Vec::new()).unwrap();
    let (second, _hear) = receiver(usize::MAX);
    add(&second);
    alerts.follow(&health(&[("x", Level::Warning)]));
    assert_eq!(alerts.next(old.number), None);
    let message = alerts.list()[0].queue[0].clone();
    alerts.record(old.number, &message, &Ok(()));
    assert_eq!(alerts.list()[0].queue.len(), 1, "still to be told");
}

#[test]
fn no_heartbeat_is_sent_while_health_is_not_checked() {
    let dir = tempfile::tempdir().unwrap();
    let alerts = start(dir.path());
    let mut alert = Alert::new(
        "a".into(),
        Destination::Command("/p".into()),
        Level::Warning,
        Some(1),
    );
    // The alert is inserted without its thread. Its timers start in the past, so that a heartbeat and a probe are due.
    alert.start_timers(Instant::now().checked_sub(LONG).unwrap());
    let next = |checked| {
        let mut state = alerts.state.lock();
        state.alerts.insert("a".into(), alert.clone());
        state.checked = checked;
        drop(state);
        alerts.next(0).unwrap().1
    };
    assert_eq!(next(Some(Instant::now())), Work::Send(Message::Heartbeat));
    assert_eq!(
        next(Instant::now().checked_sub(HEALTH_MAX_AGE)),
        Work::Probe
    );
    assert_eq!(next(None), Work::Probe);
}

#[test]
fn programs_get_it_on_their_standard_input_and_a_heartbeat_comes_again_and_again() {
    let dir = tempfile::tempdir().unwrap();
    let (program, log) = (dir.path().join("tell"), dir.path().join("log"));
    let script = format!(
        "#!/bin/sh\necho \"$RINGFENCE_ALERT $RINGFENCE_LEVEL $(wc -c)\" >>{}\n",
        log.display()
    );
    tools::process::write_program(&program, &script).unwrap();
    let alerts = start(dir.path());
    let alert = Alert::new(
        "run".into(),
        Destination::Command(program),
        Level::Warning,
        Some(1),
    );
    alerts.follow(&health(&[("x", Level::Warning)]));
    alerts.set(vec![alert]).unwrap();
    let limit = Instant::now() + LONG;
    loop {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        if lines.len() >= 3 {
            assert!(lines[0].starts_with("firing WARNING "), "{text}");
            assert!(
                lines[1..]
                    .iter()
                    .all(|line| line.starts_with("heartbeat OK ")),
                "{text}"
            );
            break;
        }
        assert!(Instant::now() < limit, "{text}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Summarizes each alert in the body for Alertmanager: its name, its severity, and whether it fires at `now`.
fn posted(message: &Message, to: &Alert, now: Timestamp) -> Vec<String> {
    let body = message.json(to, "m", now);
    let list = body.as_array().expect("Alertmanager wants a list");
    let short = |alert: &Value| {
        let time = |name: &str| alert[name].as_str().unwrap().parse::<Timestamp>().unwrap();
        assert!(time("startsAt") <= time("endsAt"), "it is refused: {alert}");
        let state = if time("endsAt") > now {
            "fires"
        } else {
            "over"
        };
        let labels = &alert["labels"];
        let (name, severity) = (labels["alertname"].as_str(), labels["severity"].as_str());
        format!("{} {} {state}", name.unwrap(), severity.unwrap())
    };
    list.iter().map(short).collect()
}

#[test]
fn alertmanager_is_told_by_its_own_rules() {
    use Level::{Critical, Warning};
    let new = |url: &str, heartbeat| {
        let to = Destination::Webhook(url.into());
        Alert::new("a".into(), to, Warning, heartbeat)
    };
    let mut alert = new("http://alertmanager:9093/api/v2/alerts", None);
    let now = Timestamp::from_second(1000).unwrap();
    alert.follow(&health(&[("x", Warning)]).problems, now);
    alert.follow(&health(&[("x", Critical), ("y", Warning)]).problems, now);
    let queue: Vec<Message> = alert.queue.drain(..).collect();
    assert_eq!(
        posted(&queue[0], &alert, now),
        ["ringfence-x warning fires"]
    );
    // To Alertmanager, another severity label is another alert. The warning must be ended, or it would fire for ever.
    assert_eq!(
        posted(&queue[1], &alert, now),
        ["ringfence-x critical fires", "ringfence-x warning over"]
    );
    // Alertmanager forgets its alerts when it restarts, so reminders repeat all current problems.
    let lasting = ["ringfence-x critical fires", "ringfence-y warning fires"];
    assert_eq!(posted(&Message::Reminder, &alert, now), lasting);
    alert.heartbeat_seconds = Some(5);
    assert_eq!(posted(&Message::Heartbeat, &alert, now).len(), 3);
    // The clock was set back to before the problems began.
    let back = Timestamp::from_second(-1000).unwrap();
    alert.follow(&[], back);
    for over in &alert.queue {
        assert!(posted(over, &alert, back)[0].ends_with("over"));
    }
    assert_eq!(alert.queue.len(), 2);
    // After a failover, the new active server reports the problem, and Alertmanager sees that as a separate alert. So this server
    // must end the alert that it has sent.
    alert.follow(&health(&[("x", Warning)]).problems, now);
    assert!(alert.forget(now) && !alert.forget(now));
    assert_eq!(queued(&alert)[2..], ["+x WARNING", "-x"]);

    let mut other = new("http://other/", None);
    other.follow(&health(&[("x", Warning)]).problems, now);
    assert!(other.queue[0].json(&other, "m", now).is_object());
    assert!(other.forget(now));
    assert_eq!(queued(&other), ["+x WARNING"]);
}

#[test]
fn what_can_never_be_delivered_is_refused() {
    for to in [
        Destination::Webhook("ftp://x".into()),
        Destination::Webhook("https://".into()),
        Destination::Webhook("http://a b".into()),
        Destination::Command("/does/not/exist".into()),
        Destination::Command("/etc/passwd".into()),
    ] {
        let alert = Alert::new("a".into(), to, Level::Warning, None);
        assert!(check(&alert).is_err(), "{}", alert.to);
    }
}

/// Alertmanager treats an end time that is in the future by its own clock as "still firing", and then keeps the later of the two
/// end times that it has received.
#[test]
fn alertmanager_stops_firing_whatever_its_clock_says() {
    let to = Destination::Webhook("http://am/api/v2/alerts".into());
    let now = Timestamp::from_second(100_000).unwrap();
    let mut alert = Alert::new("a".into(), to, Level::Warning, None);
    alert.follow(&health(&[("x", Level::Warning)]).problems, now);
    alert.follow(&[], now);
    let end = |message: &Message| {
        let body = message.json(&alert, "m", now);
        body[0]["endsAt"]
            .as_str()
            .unwrap()
            .parse::<Timestamp>()
            .unwrap()
    };
    let (firing, resolved) = (end(&alert.queue[0]), end(&alert.queue[1]));
    assert!(resolved < now - SignedDuration::from_secs(5), "{resolved}");
    assert!(firing <= now + SignedDuration::from_mins(5), "{firing}");
    assert!(firing >= now + schedule::REMINDER * 3, "{firing}");
}

#[test]
fn reminders_are_sent_however_busy_the_alert_is() {
    let to = Destination::Webhook("http://am/api/v2/alerts".into());
    let mut alert = Alert::new("a".into(), to, Level::Warning, None);
    let begin = Instant::now();
    alert.start_timers(begin);
    let mut reminded = Vec::new();
    for second in 0..200 {
        let now = begin + Duration::from_secs(second);
        let problems = [("lasting", Level::Warning), ("flapping", Level::Warning)];
        alert.follow(
            &health(&problems[..1 + second as usize % 2]).problems,
            Timestamp::now(),
        );
        while let Ok(Work::Send(message)) = alert.due(now) {
            reminded.extend((message == Message::Reminder).then_some(second));
            alert.sent(&message, now);
            alert.tried(&message, None);
        }
    }
    assert_eq!(reminded, [60, 120, 180]);
    // After a restart, a reminder is due at once.
    alert.start_timers(begin);
    assert_eq!(alert.due(begin), Ok(Work::Send(Message::Reminder)));
}

#[test]
fn a_stored_reason_loses_what_an_older_version_has_quoted() {
    for (stored, kept) in [
        (
            "the receiver answers with status 400: key=SECRET (exit status 1)",
            "the receiver answers with status 400",
        ),
        (
            "curl: https://h/SECRET (refused) (exit status 7)",
            "exit status 7",
        ),
        ("no connection to h: refused", "no connection to h: refused"),
    ] {
        assert_eq!(super::deliver::without_quotation(stored), kept);
    }
}
