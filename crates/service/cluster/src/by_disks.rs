//! Names the ways in which a pool's disks themselves fence a server at a takeover, without a fence agent.

use std::path::Path;

use api::fence_method::CEPH;
use disks::disk::{Address, address};
use fencing::Method;

use super::notice::KnownServer;

/// The names of the fence methods that a pool's disks provide: `reservation`, `ceph` or `machines`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ByDisks(Vec<String>);

impl ByDisks {
    /// The methods of the devices at `paths`. There are none if `unreserved` is set, which means that some device cannot fence.
    pub fn of<'a>(paths: impl Iterator<Item = &'a str>, unreserved: bool) -> Self {
        if unreserved {
            return Self(Vec::new());
        }
        let by = |path: &str| match address(Path::new(path)) {
            Ok(Some(Address::Rbd(_))) => CEPH.to_owned(),
            Ok(Some(Address::Lent(_))) => "machines".to_owned(),
            _ => Method::Reservation.to_string(),
        };
        let mut names: Vec<String> = paths.map(by).collect();
        names.sort();
        names.dedup();
        Self(names)
    }

    /// The fence methods of `server` for display. The agents' options are left out, because they may contain passwords.
    pub fn public_methods(&self, server: &KnownServer) -> Vec<String> {
        if server.methods.is_empty() {
            return self.0.clone();
        }
        let methods = server.methods.iter().flat_map(|method| match method {
            Method::Reservation if !self.0.is_empty() => self.0.clone(),
            other => vec![other.public_name()],
        });
        methods.collect()
    }
}

#[cfg(test)]
mod tests {
    use api::fence_method::method;

    use super::*;

    #[test]
    fn the_disks_name_what_they_do() {
        let server = |methods: &[&str]| KnownServer {
            name: "a".into(),
            key: 1,
            methods: methods.iter().map(|text| method(text).unwrap()).collect(),
            ..KnownServer::default()
        };
        let images = ByDisks::of(["rbd://rbd/a", "rbd://rbd/b"].into_iter(), false);
        assert_eq!(images.public_methods(&server(&[])), ["ceph"]);
        let both = ["ceph", "stonith:fence_x?password=1"];
        assert_eq!(
            images.public_methods(&server(&both)),
            ["ceph", "stonith:fence_x"]
        );
        let mixed = ByDisks::of(["rbd://rbd/a", "/dev/sda"].into_iter(), false);
        assert_eq!(mixed.public_methods(&server(&[])), ["ceph", "reservation"]);
        let without = ByDisks::of(["/dev/nvme0n1"].into_iter(), true);
        assert!(without.public_methods(&server(&[])).is_empty());
        assert!(method("cephalopod").is_err());
    }
}
