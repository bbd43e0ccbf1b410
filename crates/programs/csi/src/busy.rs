//! One call at a time for each volume or name. Kubernetes repeats a call that is slow, while the first one still runs.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tonic::Status;

use crate::grpc::Result;

#[derive(Default)]
pub struct Busy(Mutex<BTreeSet<String>>);

/// Ends the call's claim when it is dropped.
pub struct Claim<'a>(&'a Busy, String);

impl Busy {
    pub fn claim(&self, subject: &str) -> Result<Claim<'_>> {
        match self.0.lock().insert(subject.to_owned()) {
            true => Ok(Claim(self, subject.to_owned())),
            false => Err(Status::aborted(format!(
                "another call for {subject} is still running"
            ))),
        }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}
