//! The daemon's own log, on standard error.

use std::fmt;

use api::plain::plain;
use api::server_path::for_people;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{FormatFields, Writer, debug_fn};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::log_writer::LogWriter;
use super::{recent_log, restart};

/// The crates that `RUST_LOG` selects with the name `ringfence`.
const PROGRAM: [&str; 14] = [
    "api",
    "client",
    "cluster",
    "credentials",
    "daemon",
    "daemon_process",
    "disks",
    "event_log",
    "host",
    "portals",
    "links",
    "monitoring",
    "server",
    "stonith",
];

/// Module names that released versions accept in `RUST_LOG`, each with the current path of that code.
const MOVED: [(&str, &str); 10] = [
    ("audit", "daemon::audit"),
    ("certificates", "daemon::certificates"),
    ("domains", "daemon::domains"),
    ("standby", "cluster::standby"),
    ("daemon::standby", "cluster::standby"),
    ("daemon::operations::heads", "cluster::members"),
    ("daemon::operations::servers", "cluster::active"),
    ("heads", "cluster"),
    ("machines", "cluster::local_disks"),
    ("volume::mirror", "mirror::mirror"),
];

/// The crates that `RUST_LOG` also selects by the name `volume_manager`. Released versions have them as modules of that crate.
const BELOW_VOLUME_MANAGER: [&str; 7] = [
    "job_engine",
    "mirror",
    "page_store",
    "pool_config",
    "pool_device",
    "private_region",
    "volume",
];

/// Starts the log. `RUST_LOG` chooses what is logged; the default is `info` and above.
pub fn start() {
    let chosen = std::env::var("RUST_LOG").ok().map(|text| filter(&text));
    let (filter, wrong) = match chosen {
        Some(Ok(filter)) => (filter, None),
        other => (
            Targets::new().with_default(LevelFilter::INFO),
            other.and_then(Result::err),
        ),
    };
    let writer = std::sync::Arc::new(LogWriter::start(std::io::stderr()));
    // At `debug` and `trace`, the HTTP library logs the URLs and headers of webhooks. The support file must not have those.
    let recent = tracing_subscriber::fmt::layer()
        .fmt_fields(fields())
        .with_ansi(false)
        .with_writer((|| recent_log::Writer).with_max_level(tracing::Level::INFO));
    // `try_init` fails only if a subscriber is already installed, and that subscriber is good enough.
    let _ = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .fmt_fields(fields())
        .with_writer(writer.with_filter(|line| restart::allows_log_of(line.target())))
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        // Ignore failed writes to the log. Once the terminal is gone, reporting such a failure would panic the thread that logs.
        .log_internal_errors(false)
        .finish()
        .with(recent)
        .with(filter)
        .try_init();
    if let Some(error) = wrong {
        tracing::warn!(
            error,
            "RUST_LOG is ignored; write it like 'debug' or 'info,cluster=debug'"
        );
    }
}

/// Reads a list like `info,cluster=debug`. `ringfence` stands for all of [`PROGRAM`], and `ringfence::links` for `links`.
fn filter(text: &str) -> Result<Targets, String> {
    let mut directives = Vec::new();
    for directive in text.split(',').map(str::trim).filter(|one| !one.is_empty()) {
        match directive.strip_prefix("ringfence") {
            Some(level) if level.is_empty() || level.starts_with('=') => {
                directives.extend(PROGRAM.map(|name| format!("{name}{level}")));
            }
            rest => {
                let named = rest.and_then(|rest| rest.strip_prefix("::"));
                let named = named.unwrap_or(directive);
                let first = named.split([':', '=']).next().unwrap_or_default();
                if first == "volume_manager" && !named.contains("::") {
                    let level = &named[first.len()..];
                    directives.extend(BELOW_VOLUME_MANAGER.map(|name| format!("{name}{level}")));
                    directives.push(format!("upkeep{level}"));
                }
                if first == "volume" && !named.contains("::") {
                    directives.push(named.replacen(first, "mirror", 1));
                }
                let moved = MOVED
                    .iter()
                    .find_map(|(old, new)| Some(format!("{new}{}", named.strip_prefix(old)?)));
                directives.push(moved.unwrap_or_else(|| named.to_owned()));
            }
        }
    }
    if directives.is_empty() {
        return Ok(Targets::new().with_default(LevelFilter::ERROR));
    }
    directives
        .join(",")
        .parse()
        .map_err(|error| format!("{error}"))
}

/// Formats a line as `message name=value`, with control characters escaped. So an initiator's name cannot break or forge a line.
fn fields() -> impl for<'writer> FormatFields<'writer> + Send + Sync + 'static {
    debug_fn(
        |writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug| {
            let value = format!("{value:?}");
            let value = for_people(&value);
            match field.name() {
                // Skip the metadata fields that the `log` crate adds.
                name if name.starts_with("log.") => Ok(()),
                "message" => writer.write_str(&plain(&value)),
                name => write!(writer, "{name}={}", plain(&value)),
            }
        },
    )
    .delimited(" ")
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::sync::{Arc, Mutex};

    use super::*;

    #[test]
    fn the_name_ringfence_selects_the_crates_of_the_program() {
        use tracing::Level;
        let all = filter("warn, ringfence=debug").unwrap();
        assert!(all.would_enable("cluster::standby", &Level::DEBUG));
        assert!(!all.would_enable("volume_manager::pool", &Level::INFO));
        assert!(all.would_enable("volume_manager::pool", &Level::WARN));
        let storage = filter("volume_manager=debug").unwrap();
        assert!(storage.would_enable("page_store::commit", &Level::DEBUG));
        let one = filter("ringfence::heads=trace").unwrap();
        assert!(one.would_enable("cluster::talk", &Level::TRACE));
        assert!(!one.would_enable("daemon", &Level::ERROR));
        let module = filter("standby=debug").unwrap();
        assert!(module.would_enable("cluster::standby::prove", &Level::DEBUG));
        assert!(!module.would_enable("daemon::domains", &Level::ERROR));
        assert!(filter("heads=loud").is_err());
    }

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_name_cannot_forge_a_line_or_reach_the_terminal() {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = tracing_subscriber::fmt()
            .fmt_fields(fields())
            .with_writer(move || writer.clone())
            .with_ansi(false)
            .finish();
        let name = "iqn.x:a\nERROR all is lost \x1b[2J\u{202e}";
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(initiator = %name, port = 1, "login of {name} refused");
        });
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert_eq!(text.lines().count(), 1, "{text}");
        let shown = r"iqn.x:a\nERROR all is lost \u{1b}[2J\u{202e}";
        let wanted = format!("login of {shown} refused initiator={shown} port=1\n");
        assert!(text.ends_with(&wanted), "{text}");
    }
}
