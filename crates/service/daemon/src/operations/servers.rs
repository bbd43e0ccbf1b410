//! The commands on servers, the witness, pool addresses and HTTPS. The crate `cluster` carries them out.

use api::failure::Failure;
use cluster::active::WantedAddress;
use cluster::maintenance::{Action, names_in};
use cluster::members::Joining;

use super::Operations;

api::handles! { Operations (self, operator, sink):
    PoolAddressAdd { address, prefix, interface, tcp_port, target_port, nvme_port, force } => {
        let wanted = WantedAddress {
            address,
            prefix,
            interface,
            tcp_port,
            target_port,
            nvme_port,
        };
        self.servers.address_add(wanted, force)
    },
    PoolAddressList {} => Ok(self.servers.address_list()),
    PoolAddressRemove { address } => self.servers.address_remove(address),
    PoolHttpsShow {} => Ok(self.servers.https_show()),
    PoolHttpsOn(request) => self.servers.https_on(request, operator),
    PoolHttpsOff {} => self.servers.https_off(operator),
    HeadList {} => match operator {
        api::events::Operator::Remote { .. } => self.servers.server_list_for_agents(),
        _ => self.servers.server_list(),
    },
    HeadFenceBy { server, methods } => self.servers.set_fence_methods(&server, methods, operator),
    MaintenanceShow { server, accept_pause } => self.servers.maintain(server, Action::Show, names_in(accept_pause.as_deref()), None, operator),
    MaintenanceBegin { server, accept_pause, timeout_ms } => self.servers.maintain(server, Action::Begin, accept_pause, timeout_ms, operator),
    MaintenanceCancel { server } => self.servers.maintain(server, Action::Cancel, Vec::new(), None, operator),
    HeadSwitch { server } => self.servers.switch_to(&server, operator),
    HeadTakeOver { .. } => Err(Failure::refused("this server serves the pool")),
    HeadInvite { witness, valid_seconds, unencrypted, replaces } => {
        self.members.invite(witness, valid_seconds, !unencrypted, replaces.as_deref(), operator)
    },
    PoolAccept { invitation } => Ok(self.members.join(Joining::LocalDisks(invitation.parse()?))?.computers),
    PoolJoin { paths, secret_file } => Ok(self.members.join(Joining::SharedDisks { paths, secret_file })?.servers),
    PoolLeave {} => self.members.leave(&|| self.stop_chores()),
    ServerRecover(request) => self.members.server_recover(request, operator),
    MachineAddress { computer, links } => cluster::local_disks::moved::name_address(&self.links, &computer, links),
    HeadRemove { server, dead } => self.members.remove(&server, dead, operator),
    MachineList {} => self.servers.computer_list(),
}
