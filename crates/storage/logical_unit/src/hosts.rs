//! What NVMe hosts are told. They have no unit attention conditions: their transport keeps a log for each controller instead.

use reservation::{Nexus, Notice};

/// Passes changes on to the controllers of NVMe hosts. The methods must not block, and must not call the target.
pub trait HostNotices: Send + Sync + 'static {
    /// The registrant `host` is to be told of a change of the reservations on a logical unit.
    fn reservation_changed(&self, tenant: Option<&str>, host: &Nexus, lun: u16, notice: Notice);

    /// A logical unit has appeared, gone, grown or become read-only or writable for the hosts that `concerns` selects.
    fn namespace_changed(&self, tenant: Option<&str>, lun: u16, concerns: &dyn Fn(&Nexus) -> bool);
}
