//! Pairing the halves of a fused Compare and Write, which must be neighbours in their queue (NVMe Base 2.1, 3.4.2).

use crate::queue::Capsule;
use crate::status::Status;

/// What to do with a command.
#[derive(Debug)]
pub enum Paired {
    /// It is an ordinary command.
    Single(Capsule),
    /// It is a first half, and waits for the next command.
    Held,
    /// Both halves are here.
    Pair(Capsule, Capsule),
    /// The command with this identifier fails.
    Failed(u16, Status),
}

/// Holds the first half.
#[derive(Debug, Default)]
pub struct Fuser {
    first: Option<Capsule>,
}

impl Fuser {
    /// Takes the next command. Also returns the identifier of a first half that it leaves alone, which fails with
    /// [`Status::MISSING_FUSED`].
    pub fn push(&mut self, capsule: Capsule) -> (Option<u16>, Paired) {
        let id = capsule.command.id();
        match capsule.command.fuse() {
            0 => (self.give_up(), Paired::Single(capsule)),
            1 => {
                let alone = self.give_up();
                self.first = Some(capsule);
                (alone, Paired::Held)
            }
            2 => match self.first.take() {
                Some(first) => (None, Paired::Pair(first, capsule)),
                None => (None, Paired::Failed(id, Status::MISSING_FUSED)),
            },
            _ => (self.give_up(), Paired::Failed(id, Status::INVALID_FIELD)),
        }
    }

    /// Stops waiting for a second half. Returns the identifier of the first one.
    pub fn give_up(&mut self) -> Option<u16> {
        self.first.take().map(|first| first.command.id())
    }
}
