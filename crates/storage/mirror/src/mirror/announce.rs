//! Tells the other servers of a write before it begins here. See [`block::Announced`].
//!
//! The announcement is an operation of its own, which the local plexes complete at once. So a server that does not answer is
//! reported like one that lags, and the local write begins only after its detach is committed.

use std::future::{poll_fn, ready};
use std::pin::pin;
use std::task::Poll;

use block::join::boxed;
use block::{Announcement, Announcing, BlockDevice, DataWrite, ListName, Written};
use bytes::Bytes;
use futures_util::future::maybe_done;
use pool_device::error::VolumeError;

use super::checksums::probes::{Rule, keeps};
use super::layout::PlexView;
use super::plex_fan_out::PlexFanOut;
use super::regions::RegionTracker;
use super::write::{Place, Run};
use super::{Layout, Mirror, Plexes};

impl PlexView {
    /// Adds what is known about the list of its server.
    fn completed(&self, mut write: Announcement) -> Announcement {
        if let Some(slot) = &self.slot {
            write.complete = slot.list.lock().complete_from(write.oldest);
        }
        write
    }

    fn note_answer<D>(&self, name: ListName, tracker: &RegionTracker<D>) {
        if let Some(slot) = &self.slot {
            slot.list.lock().note_answer(name, || tracker.next_number());
        }
    }
}

impl<D: BlockDevice> Mirror<D> {
    /// Announces a write to the servers of `plexes`, with an empty fan-out for that write. Returns the plexes that still need it.
    pub(super) async fn announce<'a>(
        &'a self,
        layout: &'a Layout<D>,
        mut fan_out: PlexFanOut<'a, D>,
        plexes: Plexes,
        write: Announcement,
    ) -> Result<Plexes, VolumeError> {
        let tracker = fan_out.tracker;
        for index in plexes.iter() {
            let plex = &layout.plexes[index];
            let (write, place) = (
                plex.completed(write.clone()),
                layout.log_place(plex.position),
            );
            fan_out.push(index, layout.log_device(plex.position), async move {
                if let Some((device, _)) = place.filter(|_| layout.remote.has(index)) {
                    plex.note_answer(device.announce(&write).await?, tracker);
                }
                Ok(())
            });
        }
        fan_out.for_client().await?;
        Ok(fan_out.completed())
    }

    /// Writes to a remote and a local place. The announcement travels with the data, so the local write begins half a round trip
    /// after the remote one, and both end together.
    pub(super) async fn write_announced(
        &self,
        layout: &Layout<D>,
        tracker: &RegionTracker<D>,
        run: &Run,
        [remote, local]: [Place<'_, D>; 2],
        (data, wanted): (&Bytes, Written),
        write: Announcement,
    ) -> Result<Written, VolumeError> {
        let plex = &layout.plexes[remote.plex];
        let announcing = Announcing {
            announcement: plex.completed(write),
            answer: Default::default(),
        };
        let how = DataWrite {
            announcing: Some(&announcing),
            ..layout.data_write(remote.plex, wanted)
        };
        let mut sent = pin!(maybe_done(remote.write(layout, data, how)));
        let write_locally = || local.write(layout, data, layout.data_write(local.plex, wanted));
        if !keeps(Rule::AnnouncedFirst) {
            boxed(write_locally()).await?;
        }
        let is_needed = {
            let mut refusal = None;
            let answered = pin!(poll_fn(|context| {
                let has_ended = sent.as_mut().poll(context).is_ready();
                match announcing.answer.take() {
                    Some(Ok(name)) => {
                        plex.note_answer(name, tracker);
                        return Poll::Ready(Ok(Written::Cached));
                    }
                    // The write fails too, and its error says more.
                    Some(Err(error)) => refusal = Some(error),
                    None => {}
                }
                match sent.as_mut().output_mut().filter(|_| has_ended) {
                    None => Poll::Pending,
                    // A server of version 0.2.0 gets no announcement.
                    Some(Ok(_)) if refusal.is_none() => Poll::Ready(Ok(Written::Cached)),
                    Some(_) => {
                        let failed = sent.as_mut().take_output().and_then(Result::err);
                        Poll::Ready(Err(failed.unwrap_or_else(|| self.unanswered())))
                    }
                }
            }));
            let at_once = pin!(ready(Ok(Written::Cached)));
            let mut asking = self.fan_out_of(layout, tracker, run);
            asking.lend(remote.plex, remote.range.device, answered);
            asking.lend(local.plex, local.range.device, at_once);
            asking.starts_untimed = true;
            asking.for_client().await?;
            asking.completed().has(remote.plex)
        };
        let first = pin!(async {
            sent.as_mut().await;
            sent.as_mut().take_output().unwrap_or(Ok(Written::Cached))
        });
        let second = pin!(write_locally());
        let mut writing = self.fan_out_of(layout, tracker, run);
        if is_needed {
            writing.lend(remote.plex, remote.range.device, first);
        }
        writing.lend(local.plex, local.range.device, second);
        writing.starts_untimed = true;
        writing.for_client().await.map(|()| writing.written())
    }
}
