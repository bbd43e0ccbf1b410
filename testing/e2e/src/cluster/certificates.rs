//! The certificates with which fence agents reach the servers.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::Result;
use tools::process::{command, run};

/// Makes an authority in `folder`, a certificate `head` for these addresses, and a certificate `node` for the cluster's domain.
pub fn issue(ringfence: &Path, folder: &Path, addresses: &[IpAddr]) -> Result<()> {
    let certificate = |action| {
        let mut certificate = command(&ringfence.display().to_string(), ["certificate", action]);
        certificate.arg(folder);
        certificate
    };
    run(&mut certificate("init"))?;
    let addresses = addresses.iter().map(|it| format!("--address={it}"));
    run(certificate("issue")
        .args(["head", "--role", "head"])
        .args(addresses))?;
    run(certificate("issue").args(["node", "--role", "fence", "--domain", super::domain::NAME]))
        .map(drop)
}

/// What a server is started with, to answer fence agents.
pub fn serve_arguments(folder: &Path) -> Vec<String> {
    let file = |name: &str| folder.join(name).display().to_string();
    let options = [
        // An address of the pool comes and goes.
        ("--api", Ipv4Addr::UNSPECIFIED.to_string()),
        ("--tls-cert", file("head.pem")),
        ("--tls-key", file("head.key")),
        ("--tls-ca", file("ca.pem")),
    ];
    options
        .into_iter()
        .flat_map(|(option, value)| [option.to_owned(), value])
        .collect()
}
