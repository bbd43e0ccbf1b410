//! Running the node's programs.

use std::ffi::OsStr;
use std::fmt::Display;
use std::process::{Command, Stdio};

use tonic::Status;

use crate::grpc::Result;

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The error for something on the node that has failed.
pub fn failed<E: Display>(what: impl Display) -> impl FnOnce(E) -> Status {
    move |error| Status::internal(format!("cannot {what}: {error}"))
}

/// Returns the program's output, or `None` if it exits with a code of `tolerated`.
/// An error omits the arguments, which may be secret.
pub fn run_or<S: AsRef<OsStr>>(
    program: &str,
    arguments: impl IntoIterator<Item = S>,
    tolerated: &[i32],
) -> Result<Option<String>> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("PATH", PATH)
        .env("LC_ALL", "C")
        .stdin(Stdio::null());
    let output = command.output().map_err(failed(format_args!(
        "run {program}, which must be installed on the node"
    )))?;
    match output.status.code() {
        Some(0) => Ok(Some(
            String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        )),
        Some(code) if tolerated.contains(&code) => Ok(None),
        _ => Err(Status::internal(format!(
            "{program} has failed ({}): {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
    }
}

pub fn run<S: AsRef<OsStr>>(program: &str, arguments: impl IntoIterator<Item = S>) -> Result<()> {
    run_or(program, arguments, &[]).map(drop)
}
