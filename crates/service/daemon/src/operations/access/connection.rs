//! The addresses, names and device paths that a guest needs to connect to a volume.

use api::failure::Failure;
use api::model::{Connection, IscsiConnection, NvmeConnection, Reach, is_loopback_portal};
use cluster::active::ActiveServer;

use super::AccessOps;
use crate::lookup;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    VolumeConnection { name } => self.access.connection(name, &self.servers),
}

impl AccessOps {
    fn connection(&self, name: String, servers: &ActiveServer) -> Result<Connection, Failure> {
        let record = lookup::volume(&self.pool, &name)?.record();
        let (iscsi, nvme) = self.service.lasting_addresses();
        let (addresses, mut paths) = (servers.address_list(), servers.server_paths());
        // If the target has a portal that is not on loopback, leave out each server whose portals are all on loopback. Older
        // clients prefer any server in `paths` to a pool address, so they would try to connect to a loopback address.
        if !iscsi.iter().all(|it| is_loopback_portal(it)) {
            paths.retain(|path| {
                !path
                    .iscsi
                    .iter()
                    .chain(&path.nvme)
                    .all(|it| is_loopback_portal(it))
            });
        }
        let (iscsi_paths, nvme_paths): (Vec<_>, Vec<_>) = paths
            .iter()
            .map(|it| (it.iscsi.clone(), it.nvme.clone()))
            .unzip();
        let has_standby = servers.known_servers().len() > 1;
        let has_nvme_address = addresses.iter().any(|it| it.nvme.is_some());
        let iscsi_reach = Reach::choose(&iscsi, !addresses.is_empty(), &iscsi_paths, has_standby);
        let nvme_reach = Reach::choose(&nvme, has_nvme_address, &nvme_paths, has_standby);
        Ok(Connection {
            volume: name,
            uuid: record.uuid.to_string(),
            naa: record.designator_text(),
            authentication: record.tenant().map_or_else(
                || self.credentials.chap().is_some(),
                |name| self.tenants.has_accounts(name),
            ),
            iscsi: IscsiConnection {
                target: api::names::tenant::target(&self.target_name, record.tenant()),
                portals: iscsi,
                reach: Some(Box::new(iscsi_reach)),
                multipath_devices: map_names(
                    record.has_eui(),
                    record.designator_digits(),
                    &record.serial,
                ),
                lun: record.public_lun(),
                device: match record.has_eui() {
                    true => format!("/dev/disk/by-id/scsi-2{}", record.designator_digits()),
                    false => format!("/dev/disk/by-id/wwn-0x{}", record.naa),
                },
            },
            pool_addresses: !addresses.is_empty(),
            paths,
            nvme: (!nvme.is_empty()).then(|| NvmeConnection {
                nqn: api::names::tenant::target(self.service.nqn(), record.tenant()),
                portals: nvme,
                reach: Some(Box::new(nvme_reach)),
                namespace: u32::from(record.public_lun()) + 1,
                device: format!("/dev/disk/by-id/nvme-uuid.{}", record.public_uuid()),
            }),
        })
    }
}

/// Returns the device paths that multipathd in a guest may create for the volume. Normally the path contains the volume's EUI-64
/// or NAA identifier, whose hexadecimal digits are `digits`. For a locally assigned NAA identifier (type 3), the udev rules of
/// sg3_utils prefer the T10 identifier. The path may then contain `serial` instead.
fn map_names(is_eui: bool, digits: &str, serial: &str) -> Vec<String> {
    const MAP: &str = "/dev/disk/by-id/dm-uuid-mpath-";
    let mut names = vec![format!("{MAP}{}{digits}", if is_eui { 2 } else { 3 })];
    if !is_eui && digits.starts_with('3') {
        names.push(format!("{MAP}1RINGFNCE{}", serial.replace(' ', "_")));
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_locally_assigned_identifier_gives_the_map_a_second_name() {
        let names = |is_eui: bool, digits: &str| {
            map_names(is_eui, digits, "s1")
                .join(" ")
                .replace("/dev/disk/by-id/dm-uuid-", "")
        };
        assert_eq!(names(false, "3a"), "mpath-33a mpath-1RINGFNCEs1");
        assert_eq!(names(false, "6a"), "mpath-36a");
        assert_eq!(names(true, "3a"), "mpath-23a");
    }
}
