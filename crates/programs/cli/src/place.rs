//! The path of a device as it is typed: a path of this server, the address of a network disk, or `SERVER:/path`.

use std::path::{Path, PathBuf};

use api::commands;
use api::failure::Failure;
use api::server_path;

use super::Context;
use super::head::has_local_disks;

/// Separates the server from `SERVER:/path`. Any other path is returned as it is.
pub fn split(path: &Path) -> (Option<&str>, &Path) {
    split_in(Path::new("."), path)
}

fn split_in<'a>(directory: &Path, path: &'a Path) -> (Option<&'a str>, &'a Path) {
    match server_path::split(path) {
        // If a directory is really named 'b:', then 'b:/file' is a relative path, as it always was.
        Some((server, there)) if !directory.join(format!("{server}:")).is_dir() => {
            (Some(server), there)
        }
        _ => (None, path),
    }
}

/// Refuses a relative path that begins with the name of one of the pool's servers and a colon, such as `b:disk.img`.
pub fn refuse_mistyped(context: &Context, path: &Path) -> Result<(), Failure> {
    let typed = path.to_string_lossy();
    let Some(name) = name_before_colon(&typed) else {
        return Ok(());
    };
    if split(path).0.is_some() || context.program.disk_address(path)?.is_some() {
        return Ok(());
    }
    let servers = context.ask(commands::HeadList {})?;
    let mut is_of_pool = servers.iter().any(|it| it.name == name);
    if !is_of_pool && has_local_disks(&servers) {
        // Only this list has the witness.
        let computers = context.ask(commands::MachineList {})?;
        is_of_pool = computers.iter().any(|it| it.name == name);
    }
    if !is_of_pool {
        return Ok(());
    }
    let remedy = match server_path::split(path) {
        Some(_) => {
            format!("rename the directory '{name}:' here, or run the command in another directory")
        }
        None => format!("write {name}:/path, with an absolute path"),
    };
    Err(Failure::usage(format!(
        "{typed} could mean a path on {name}, or a path in the current directory"
    ))
    .advise(format!(
        "for a disk in {name}, {remedy}; for a file here, write ./{typed}"
    )))
}

/// The `b` of `b:anything` and of `user@b:anything`.
fn name_before_colon(typed: &str) -> Option<&str> {
    let (before, _) = typed.split_once(':')?;
    before.rsplit('@').next().filter(|_| !before.contains('/'))
}

/// The path without its server. Fails if it names another server than `expected`, which the sentence `why` explains.
pub fn on_server<'a>(
    path: &'a Path,
    expected: Option<&str>,
    why: &str,
) -> Result<&'a Path, Failure> {
    match split(path) {
        (Some(server), there) if Some(server) != expected => Err(Failure::usage(format!(
            "{} names server {server}, but {why}",
            path.display()
        ))
        .advise(match expected {
            Some(expected) => format!("name a path on {expected}"),
            None => format!("if the device is on this server, write {}", there.display()),
        })),
        (_, there) => Ok(there),
    }
}

/// The absolute path or the address of a device that a command opens on this server.
pub fn own(context: &Context, path: &Path) -> Result<PathBuf, Failure> {
    let why = "this command opens only the devices of the server that runs it";
    context.absolute(on_server(path, None, why)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_directory_with_a_colon_is_no_server() {
        let directory = tempfile::tempdir().unwrap();
        let typed = Path::new("b:/disk");
        let on_b = (Some("b"), Path::new("/disk"));
        assert_eq!(split_in(directory.path(), typed), on_b);
        std::fs::create_dir(directory.path().join("b:")).unwrap();
        assert_eq!(split_in(directory.path(), typed), (None, typed));
    }

    #[test]
    fn a_path_on_the_wrong_server_is_refused() {
        let on = |path: &'static str, server| on_server(Path::new(path), server, "it is in b");
        assert_eq!(on("b:/disk", Some("b")).unwrap(), "/disk");
        assert_eq!(on("/disk", Some("b")).unwrap(), "/disk");
        let refused = on("a:/disk", Some("b")).unwrap_err();
        assert_eq!(refused.message, "a:/disk names server a, but it is in b");
        assert!(on("a:/disk", None).is_err());
    }
}
