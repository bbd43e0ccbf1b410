//! What a bug report needs to know about this computer.

use serde_json::{Value, json};

/// The host name, kernel, distribution, processors and memory. What cannot be read is null.
pub fn describe() -> Value {
    let line = |path: &str, start: &str| {
        let text = std::fs::read_to_string(path).ok()?;
        let rest = text.lines().find_map(|line| line.strip_prefix(start))?;
        Some(rest.trim().trim_matches('"').to_owned())
    };
    let kernel = rustix::system::uname();
    json!({
        "host_name": kernel.nodename().to_string_lossy(),
        "kernel": kernel.release().to_string_lossy(),
        "architecture": std::env::consts::ARCH,
        "distribution": line("/etc/os-release", "PRETTY_NAME="),
        "processors": std::thread::available_parallelism().ok(),
        "memory": line("/proc/meminfo", "MemTotal:"),
        "memory_available": line("/proc/meminfo", "MemAvailable:"),
        "load": line("/proc/loadavg", ""),
    })
}
