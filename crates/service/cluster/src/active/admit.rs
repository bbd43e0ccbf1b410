//! The checks that a server or a device must pass before it is added to a shared pool.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use api::failure::Failure;
use disks::disk::{Address, address};
use iscsi_name::is_nqn;
use volume_manager::Feature;
use volume_manager::pool::servers;

use crate::active::ActiveServer;
use crate::proof::{Sender, feature_list, missing_features};

/// File systems that several computers mount, by their numbers in statfs(2): NFS, GFS2, OCFS2, CephFS, CIFS, SMB2, Lustre, GPFS.
const SHARED_FILE_SYSTEMS: [u32; 8] = [
    0x6969,
    0x0116_1970,
    0x7461_636f,
    0x00c3_6400,
    0xff53_4d42,
    0xfe53_4d42,
    0x0bd0_0bd0,
    0x4750_4653,
];

impl ActiveServer {
    /// Refuses a joining server that could never take over. This server must already have taken the devices, because that is how
    /// it learns which of them support reservations.
    pub(crate) fn admit(&self, joining: &Sender) -> Result<(), Failure> {
        let name = &joining.name;
        if let Some(collision) = self.collision(joining)? {
            return Err(Failure::refused(format!("{name} cannot join: {collision}")).advise(format!(
                "give {name} its own InitiatorName in /etc/iscsi/initiatorname.iscsi, restart its daemon, and grant that name the LUNs"
            )));
        }
        // First stop the pool from adopting the features that the new server lacks, and only then check whether it already uses
        // one. In the other order, the pool could adopt a feature after the check.
        let missing = missing_features(&joining.features);
        let mut withheld = self.record.lock().withheld(self.key());
        withheld.extend(&missing);
        self.parts.pool.withhold(withheld);
        let in_use = self.features_in_use()?;
        if missing.is_disjoint(&in_use) {
            return Ok(());
        }
        let needed = feature_list(missing.intersection(&in_use));
        Err(Failure::refused(format!(
            "{name} cannot join: its version does not understand {needed}, which the pool uses"
        ))
        .advise(format!("upgrade {name} first")))
    }

    /// The features that a server must understand to serve the pool as it is now.
    pub(crate) fn features_in_use(&self) -> Result<BTreeSet<Feature>, Failure> {
        let pool = Arc::clone(&self.parts.pool);
        let mut features = self.run(move || async move { pool.features_in_use().await })?;
        features.extend(self.uses_nvme().then_some(Feature::Nvme));
        Ok(features)
    }

    /// Whether a server needs NVMe support to serve this pool. That is so if an NVMe portal is open, or if a member of a fence
    /// domain or a registration has an NQN.
    fn uses_nvme(&self) -> bool {
        let units = self.parts.target.logical_units();
        let registrants = units
            .iter()
            .filter_map(|unit| unit.registered_initiators())
            .flatten();
        !self.parts.service.nvme_portals().is_empty()
            || self
                .parts
                .domains
                .initiators()
                .into_iter()
                .chain(registrants)
                .any(|name| is_nqn(&name))
    }

    /// Returns a message if the server that sent `says` has the initiator name of another server, and the pool relies on the
    /// reservations of an iSCSI LUN. The target could then not fence one of the two without the other.
    pub(crate) fn collision(&self, says: &Sender) -> Result<Option<String>, Failure> {
        let Some(theirs) = &says.initiator else {
            return Ok(None);
        };
        let mut servers = self.known_servers();
        servers.retain(|server| server.key != says.key && server.name != says.name);
        servers.retain(|server| server.key != self.key());
        let known = servers
            .into_iter()
            .map(|server| (server.name, server.initiator));
        let own = (self.me.name.clone(), Some(self.me.initiator.clone()));
        let twin = std::iter::once(own).chain(known).find(|(_, other)| {
            let other = other.as_ref();
            other.is_some_and(|other| other.collides(theirs, says.has_foreign_luns))
        });
        let Some((twin, _)) = twin else {
            return Ok(None);
        };
        let unreserved = servers::unreserved(&self.parts.pool);
        let matters = self.device_states()?.iter().any(|device| {
            let is_lun = matches!(
                address(Path::new(&device.path)),
                Ok(Some(Address::Iscsi(_)))
            );
            is_lun && !unreserved.contains(&device.uuid)
        });
        Ok(matters.then(|| {
            format!(
                "it has the initiator name of {twin} ({}), so the targets cannot fence one without the other",
                theirs.name
            )
        }))
    }

    /// Refuses to add a file that only this server can reach to a pool of shared disks, unless `force` is set.
    pub fn check_shared_device(&self, path: &Path, force: bool) -> Result<(), Failure> {
        if force || !self.is_shared() || self.parts.links.is_in_pool() || !is_local_file(path) {
            return Ok(());
        }
        Err(Failure::refused(format!(
            "{} is a file of this server, and the other servers of the pool cannot reach it",
            path.display()
        ))
        .advise("add a disk that all servers reach; --force adds the file anyway, and overwrites what is in it"))
    }
}

/// Whether `path` is a regular file on a local file system, or would become one.
fn is_local_file(path: &Path) -> bool {
    let place = match std::fs::metadata(path) {
        _ if !matches!(address(path), Ok(None)) => return false,
        Ok(metadata) if metadata.is_file() => path,
        Ok(_) => return false,
        // A missing path under /dev is a disk that is not attached. Opening it fails later, with a better message.
        Err(_) if path.starts_with("/dev") && !path.starts_with("/dev/shm") => return false,
        Err(_) => path.parent().unwrap_or(path),
    };
    // The cast is safe: a file system's magic number has 32 bits, although the type of `f_type` depends on the architecture.
    rustix::fs::statfs(place).is_ok_and(|fs| !SHARED_FILE_SYSTEMS.contains(&(fs.f_type as u32)))
}
