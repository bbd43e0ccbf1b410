//! The last steps of a process that replaces itself while its other threads still run.

use std::ffi::{CString, OsString};
use std::io;
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// Shuts all sockets of this process down at once, so that nothing is received or sent any more.
///
/// The standard streams stay open. Under systemd they are sockets to the journal, and the next program inherits them.
pub fn hang_up() {
    let Ok(open) = std::fs::read_dir("/proc/self/fd") else {
        return;
    };
    let numbers = open
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok());
    for number in numbers.filter(|number| *number > libc::STDERR_FILENO) {
        // SAFETY: only numbers are handed over; what is no socket, or is closed by now, is refused.
        unsafe { libc::shutdown(number, libc::SHUT_RDWR) };
    }
}

/// Replaces this process by `program`. `arguments` begin with its name, and each entry of `environment` is `NAME=VALUE`.
/// It returns only if that fails.
///
/// The standard library's `exec` first stops ignoring SIGPIPE. After [`hang_up`], any thread that writes to a socket would then
/// kill the process.
pub fn replace_process(
    program: PathBuf,
    arguments: Vec<OsString>,
    environment: Vec<OsString>,
) -> io::Error {
    let text = |text: OsString| CString::new(text.into_vec());
    let texts = |texts: Vec<OsString>| texts.into_iter().map(text).collect::<Result<Vec<_>, _>>();
    let (Ok(program), Ok(arguments), Ok(environment)) =
        (text(program.into()), texts(arguments), texts(environment))
    else {
        return io::ErrorKind::InvalidInput.into();
    };
    let pointers = |texts: &[CString]| -> Vec<_> {
        let pointers = texts.iter().map(|text| text.as_ptr());
        pointers.chain([std::ptr::null()]).collect()
    };
    let (argv, envp) = (pointers(&arguments), pointers(&environment));
    // SAFETY: both lists end with a null pointer, and all their strings live until the call returns.
    unsafe { libc::execve(program.as_ptr(), argv.as_ptr(), envp.as_ptr()) };
    io::Error::last_os_error()
}
