//! Attaches a connection from another server to one of this computer's disks.

use std::io;
use std::sync::Arc;

use api::failure::Failure;
use block::BlockDevice;

use super::Links;
use crate::channel::Channel;
use crate::identity::Fingerprint;
use crate::lane_budget::Permit;
use crate::lender::{Disk, Lender, Writer};
use crate::serve::serve;
use crate::stream::Handshaken;
use crate::wire::DiskFacts;

/// A disk, and the right to write that a new connection to it starts with. A lane also has a permit from the lane budget.
type Opened = ((Arc<Disk>, Writer), Option<Permit>);

impl Links {
    /// Answers the request of the server `who` for a disk. If the disk was opened, moves the connection to a reactor.
    pub(super) fn lend(
        &self,
        mut channel: Channel,
        who: Fingerprint,
        lender: &Arc<Lender>,
        opened: Result<Opened, Failure>,
    ) -> io::Result<()> {
        let ((disk, writer), permit) = match opened {
            Ok(opened) => opened,
            Err(failure) => return channel.send(&Err::<(), _>(failure)),
        };
        let facts = DiskFacts {
            size_bytes: disk.file.size_bytes(),
            alignment_bytes: disk.file.alignment_bytes(),
            opening: disk.opening,
            epoch: lender.fence().epoch,
            encrypted: self.roster().is_none_or(|roster| roster.encrypted),
        };
        channel.send(&Ok::<_, Failure>(facts))?;
        let socket = Handshaken::new(channel, facts.encrypted)?;
        let (lender, ending) = (Arc::clone(lender), Arc::clone(&self.ending));
        let roster = Arc::clone(&self.roster);
        let is_member = Box::new(move || {
            roster
                .read()
                .as_ref()
                .is_some_and(|it| it.with(&who).is_some())
        });
        drop(self.setup.reactors.pick().spawn(move || async move {
            serve(socket, lender, (disk, writer), ending, is_member).await;
            drop(permit);
        }));
        Ok(())
    }
}
