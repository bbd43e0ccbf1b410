//! Asks the host for the data of writes. While a volume has used up its share of the queue's memory, its R2Ts are held back.

use std::rc::Rc;

use block::BlockDevice;
use nvme::queue::Capsule;

use super::connection::{Connection, IoQueue, Member, Waiting};
use super::io::Pending;
use crate::tasks::Share;

impl<D: BlockDevice> Connection<D> {
    /// Fetches the blocks of a write, or of both halves of a fused pair. Only data that needs an R2T counts against the memory
    /// budget. In-capsule data has arrived already, and the queue's depth limits its amount.
    pub(super) fn fetch_blocks<const N: usize>(
        self: &Rc<Self>,
        queue: &IoQueue<D>,
        lun: u16,
        parts: [(Capsule, Pending<D>); N],
    ) {
        let id = parts[0].0.command.id();
        let bytes: usize = parts.iter().map(|part| part.0.solicited_bytes()).sum();
        if bytes > 0 {
            let Some(share) = self
                .budgets
                .transfers
                .try_take(lun, bytes, self.output_bytes())
            else {
                self.waiting
                    .borrow_mut()
                    .insert(id, Waiting::Room(parts.into()));
                let this = self.clone();
                return reactor::begin_detached(async move {
                    let share = this
                        .budgets
                        .transfers
                        .take(lun, bytes, || this.output_bytes())
                        .await;
                    this.fetch_held(id, share);
                });
            };
            self.shares.borrow_mut().push((id, share));
        }
        for (capsule, pending) in parts {
            self.fetch_for(queue, capsule, pending);
        }
    }

    /// Sends an R2T that was held back, unless the connection has ended meanwhile.
    fn fetch_held(self: &Rc<Self>, id: u16, share: Share) {
        let waiting = self.waiting.borrow_mut().remove(&id);
        if let (Some(Waiting::Room(parts)), Some(Member::Io(queue))) = (waiting, self.member.get())
        {
            self.shares.borrow_mut().push((id, share));
            for (capsule, pending) in parts {
                self.fetch_for(queue, capsule, pending);
            }
            self.output.call();
        }
    }
}
