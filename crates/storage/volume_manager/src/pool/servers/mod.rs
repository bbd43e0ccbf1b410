//! The servers of a pool. [`life`] is the heartbeat and the lease, and [`takeover`] shares the pool with standbys. In a pool of
//! local disks, [`computers`] decides which servers hold copies and keys, and which devices vote.

mod computers;
mod counters;
mod life;
mod lost_copies;
mod majority;
mod report;
mod returning;
mod takeover;
pub(super) mod votes;

pub use computers::{Computers, default_mirrors, most_copies};
pub(super) use computers::{count_voters, end_lease_if_cut_off, relocations};
pub use counters::{begin_counters, counters};
pub(super) use counters::{finish_counter, finish_counters};
pub(super) use life::{Life, check_no_other_server};
pub use life::{leave, run_heartbeat};
pub use lost_copies::{queue_remembered, remember_like_others};
pub use report::{
    ComputerState, devices_behind, release, states, states_except, unprotected_volumes,
};
pub use returning::is_awaited;
pub(super) use returning::{await_other_disks, awaited_for};
pub(super) use takeover::renew_notice;
pub use takeover::{
    ServerClaim, TooLong, last_sign, lease, leave_to, not_taken_any_more, share, share_no_more,
    tell_servers, unreserved,
};
