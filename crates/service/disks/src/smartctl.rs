//! Reads the SMART data of this server's disks with `smartctl` from smartmontools.

mod report;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use api::model::PhysicalDisk;
use host::program;
use jiff::Timestamp;

use self::report::{ASLEEP, Report};
use crate::available::Computer;
use crate::readings::Readings;

pub(crate) use self::report::clean;

/// How often smartctl runs for one disk.
const PERIOD: Duration = Duration::from_secs(300);
/// smartctl is killed after this time.
const LIMIT: Duration = Duration::from_secs(30);
/// How long to wait for smartctl's answer. This limit is needed besides the kill, because a process that waits for a disk in the
/// kernel does not end when it is killed.
pub const PATIENCE: Duration = Duration::from_secs(32);

/// The value of `serve --smartctl`.
static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Sets the program for the rest of the process. `off` means that none is run.
pub fn set_program(program: &Path) {
    PROGRAM.get_or_init(|| program.to_owned());
}

/// The program, unless it is turned off.
pub(crate) fn program() -> Option<&'static Path> {
    let program = PROGRAM
        .get()
        .map_or(Path::new("smartctl"), PathBuf::as_path);
    (program != Path::new("off")).then_some(program)
}

/// The last smartctl result for each disk, keyed by the disk's kernel name and its serial number in sysfs. So several pool
/// devices on one disk share one smartctl run, and a new disk under an old name does not get the old disk's data.
static ANSWERS: LazyLock<Readings<(String, Option<String>), Answer>> =
    LazyLock::new(Readings::default);

/// What smartctl has said about a disk.
#[derive(Clone, Debug, Default)]
struct Answer {
    /// The last successful report. It is kept after a failed run, so a warning does not vanish when the disk stops answering.
    report: Option<Report>,
    /// Why the last run gave no report.
    failure: Option<String>,
}

impl Answer {
    fn after(last: Option<Self>, result: Result<Report, String>) -> Self {
        match result {
            Ok(mut report) => {
                report.count_cable_errors(last.and_then(|last| last.report));
                Self {
                    report: Some(report),
                    failure: None,
                }
            }
            Err(failure) => Self {
                report: last.and_then(|last| last.report),
                failure: Some(failure),
            },
        }
    }
}

/// Adds the SMART data to `disks`, or the reason why there is none. The disks are asked in parallel.
pub(crate) fn complete(computer: &Computer<'_>, disks: Vec<&mut PhysicalDisk>) {
    let Some(program) = program() else {
        return;
    };
    let key = |disk: &PhysicalDisk| (disk.kernel_name.clone(), disk.serial.clone());
    for disk in &disks {
        let node = computer.node(&disk.kernel_name);
        // Opening the node would wake a disk that the kernel has suspended.
        let power = computer.fact(&disk.kernel_name, "device/power/runtime_status");
        let read = move |last| match power.as_deref() {
            Some("suspended") => Answer::after(last, Err(report::SLEEPING.to_owned())),
            _ => Answer::after(last, run(program, &node, LIMIT)),
        };
        ANSWERS.refresh(key(disk), |_, age| age >= PERIOD, read);
    }
    for disk in disks {
        let has_ended = ANSWERS.wait(&key(disk), PATIENCE);
        let answer = ANSWERS.get(&key(disk)).unwrap_or_default();
        disk.no_smart = match has_ended {
            true => answer.failure,
            false => Some("smartctl hangs, because the disk does not answer".to_owned()),
        };
        if let Some(report) = answer.report {
            disk.model = report.model.or(disk.model.take());
            disk.serial = report.serial.or(disk.serial.take());
            disk.smart = Some(report.smart);
        }
    }
}

/// Runs smartctl once. The options only read from the disk, and do not wake a disk that has spun down.
fn run(program: &Path, node: &Path, limit: Duration) -> Result<Report, String> {
    let (asleep, name) = (
        format!("--nocheck=standby,{ASLEEP}"),
        node.to_string_lossy(),
    );
    let mut arguments = vec![
        "--json=c",
        asleep.as_str(),
        "--info",
        "--health",
        "--attributes",
    ];
    arguments.extend_from_slice(match name.contains("/nvme") {
        // For an NVMe disk, this option adds the temperature limits.
        true => &["--capabilities"][..],
        // These logs have the wear and temperature limit of a SATA disk, the errors and defects of a SAS disk, and the self-tests
        // of both.
        false => &[
            "--log=ssd",
            "--log=devstat,5",
            "--log=error",
            "--log=selftest",
        ][..],
    });
    arguments.push(&name);
    match program::run_with(program, &arguments, &[], String::new(), limit) {
        Ok(Some(ended)) => report::parse(&ended.output, Timestamp::now()).unwrap_or_else(|| {
            Err(format!(
                "smartctl gave no valid JSON (it needs version 7.0 or later): {}",
                clean(&ended.reason()).unwrap_or_default()
            ))
        }),
        Ok(None) => Err(format!("smartctl did not end within {} s", limit.as_secs())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(format!(
            "{} is not installed; install the package smartmontools",
            program.display()
        )),
        Err(error) => Err(format!("{} cannot be run: {error}", program.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_script(script: &str, limit: Duration) -> Result<Report, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("smartctl");
        tools::process::write_program(&path, &format!("#!/bin/sh\n{script}\n")).unwrap();
        run(&path, Path::new("/dev/sdz"), limit)
    }

    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn a_program_that_fails_hangs_or_floods_gives_a_reason() {
        let why = |script, limit| run_script(script, limit).unwrap_err();
        assert_eq!(
            why("sleep 1000", Duration::ZERO),
            "smartctl did not end within 0 s"
        );
        assert!(
            why("echo UNRECOGNIZED OPTION: json; exit 1", LONG)
                .contains("7.0 or later): UNRECOGNIZED OPTION")
        );
        let flood = why(
            r#"printf '{"model_name":"'; head -c 10000000 /dev/zero | tr '\0' x; echo '"}'"#,
            LONG,
        );
        assert!(
            flood.contains("no valid JSON") && flood.len() < 400,
            "{flood}"
        );
        let missing = run(Path::new("no-such-smartctl"), Path::new("/dev/sdz"), LONG);
        assert!(
            missing
                .unwrap_err()
                .contains("install the package smartmontools")
        );
    }

    #[test]
    fn a_failed_run_keeps_the_last_report() {
        let script = r#"echo '{"smartctl":{"exit_status":8},"smart_status":{"passed":false}}'; echo noise >&2; exit 8"#;
        let first = Answer::after(None, run_script(script, LONG));
        let second = Answer::after(Some(first), Err("why".into()));
        assert_eq!(second.report.unwrap().smart.passed, Some(false));
        assert_eq!(second.failure.as_deref(), Some("why"));
    }

    /// The real smartctl accepts the options for NVMe disks and for other disks. It fails only when it opens the missing device
    /// node.
    #[test]
    #[ignore = "needs smartctl"]
    fn the_real_smartctl_accepts_the_options() {
        for node in ["/dev/sd-absent", "/dev/nvme-absent"] {
            let why = run(Path::new("smartctl"), Path::new(node), LONG).unwrap_err();
            assert!(
                why.contains(&format!("open device: {node} failed: No such device")),
                "{why}"
            );
        }
    }
}
