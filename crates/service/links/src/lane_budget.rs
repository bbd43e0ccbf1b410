//! Limits the number of lanes on a computer, incoming and outgoing together. Without a limit, a computer with 64 reactors and 24
//! disks could have 1,536 lanes.

use std::sync::Arc;

use api::failure::Failure;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

/// The most lanes for a given limit of open files. The portals leave a quarter of that limit to operators, devices and other
/// servers, and lanes may use a quarter of that share.
fn most_within(open_files: u64) -> u64 {
    (open_files / 16).min(512)
}

/// Counts the lanes.
#[derive(Default)]
pub(crate) struct LaneBudget(Arc<Mutex<u64>>);

/// The right to one lane.
pub(crate) struct Permit(Arc<Mutex<u64>>);

impl Drop for Permit {
    fn drop(&mut self) {
        *self.0.lock() -= 1;
    }
}

impl LaneBudget {
    pub(crate) fn permit(&self) -> Result<Permit, Failure> {
        self.permit_within(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }

    fn permit_within(&self, open_files: u64) -> Result<Permit, Failure> {
        let mut used = self.0.lock();
        if *used >= most_within(open_files) {
            return Err(Failure::busy(
                "the server has no room for another connection of a disk",
            ));
        }
        *used += 1;
        Ok(Permit(Arc::clone(&self.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_leave_most_open_files_to_others_and_give_theirs_back() {
        let budget = LaneBudget::default();
        for (open_files, lanes) in [(1024, 64), (65_536, 512), (64, 4)] {
            let permits = (0..64 * 24).filter_map(|_| budget.permit_within(open_files).ok());
            assert_eq!(Vec::from_iter(permits).len(), lanes);
        }
    }
}
