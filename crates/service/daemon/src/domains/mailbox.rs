//! The server's side of a domain's mailbox. The server reads the members' slots four times a second, passes their claims to the
//! coordinator, and writes the domain's state and its answers.

mod heartbeat;
mod post;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::events::Event;
use api::events::domain::DomainEvent;
use block::aligned_buffer;
use bytes::Bytes;
use disks::disk::Disk;
use fencing::coordinator::{Input, Reply};
use fencing::mailbox::{
    CopyWrite, DIRECTORY, Directory, MAILBOX_BYTES, MemberSlot, Read, ReadError, SERVER_AREA,
    ServerArea, Status, UNIT_BYTES, slot_window_bytes,
};
use fencing::{Claim, ClaimRefusal, Domain, SlotSet};
use heartbeat::Heartbeats;
use reactor::sleep;
use uuid::Uuid;

use super::running::{Item, Running};
use super::{Domains, carry_out, volumes};

/// How often the members' slots in the mailbox are read.
const LOOK: Duration = Duration::from_millis(250);
/// The interval of the server's heartbeat: the server rewrites its area this often even if nothing has changed. The heartbeat
/// pauses while no initiator reads the mailbox.
const BEAT: Duration = Duration::from_millis(500);

type Volume = volume_manager::Volume<Disk>;

/// The boot ID and the claim ID that were last read from a member's slot.
#[derive(Debug, Default)]
struct Seen {
    incarnation: Option<Uuid>,
    claim: Option<Uuid>,
}

struct Mailbox {
    domains: Arc<Domains>,
    running: Arc<Running>,
    incarnation: Uuid,
    seen: BTreeMap<u16, Seen>,
    heartbeats: Heartbeats,
    beat: u64,
    /// The sequence numbers of the last server area and directory that were written. `None` until the mailbox has been read.
    sequences: Option<Sequences>,
    told: Option<(ServerArea, Instant)>,
    directory: Option<Directory>,
}

struct Sequences {
    head: u64,
    directory: u64,
}

/// Runs the mailbox of a domain until the domain's task has ended.
pub(super) async fn run(domains: Arc<Domains>, running: Arc<Running>) {
    let mut mailbox = Mailbox {
        domains,
        running,
        incarnation: Uuid::new_v4(),
        seen: BTreeMap::new(),
        heartbeats: Heartbeats::default(),
        beat: 0,
        sequences: None,
        told: None,
        directory: None,
    };
    let mut failing = false;
    if let Some(volume) = mailbox
        .domains
        .pool
        .volume_with(mailbox.running.domain().mailbox)
    {
        volume.ask_to_open();
        volume.opening_ended().await;
    }
    while !mailbox.running.has_ended() {
        match mailbox.turn().await {
            Ok(()) => failing = false,
            Err(reason) if !failing => {
                failing = true;
                let domain = mailbox.running.domain().name.clone();
                tracing::warn!(domain, reason, "the mailbox cannot be used");
            }
            Err(_) => {}
        }
        sleep(LOOK).await;
    }
}

impl Mailbox {
    async fn turn(&mut self) -> Result<(), String> {
        let domain = self.running.domain();
        let volume = self.volume(&domain)?;
        if self.sequences.is_none() {
            self.read_own_areas(&volume, &domain).await?;
        }
        let slots = read_slots(&volume, &domain).await?;
        let now = Instant::now();
        for (name, member) in &domain.members {
            match slots.get(&member.slot) {
                Some(Ok(read)) if read.payload.member == *name => {
                    match read.payload.status {
                        // The member has announced that it left, so its missing heartbeat is not suspicious.
                        Status::Left => self.heartbeats.forget(name),
                        _ => self.heartbeats.note(name, read.payload.beat, now),
                    }
                    self.take(&domain, name, member.slot, &read.payload);
                }
                // The slot was read in the middle of a write, belongs to another member, or was never written. It counts as
                // neither a claim nor a heartbeat.
                _ => {}
            }
        }
        self.heartbeats
            .keep(|name| domain.members.contains_key(name));
        self.suspect(&domain, now);
        self.tell(&volume, &domain, now).await
    }

    /// Reads the two parts of the mailbox that the server writes: its own area, and the directory of members and volumes. This
    /// daemon continues with the sequence numbers that an earlier daemon left there.
    async fn read_own_areas(&mut self, volume: &Volume, domain: &Domain) -> Result<(), String> {
        let head = read_place(volume, SERVER_AREA.offset_bytes, SERVER_AREA.copy_bytes).await?;
        let directory = read_place(volume, DIRECTORY.offset_bytes, DIRECTORY.copy_bytes).await?;
        let head = ServerArea::decode([&head.0, &head.1], Some(domain.uuid)).ok();
        let directory = Directory::decode([&directory.0, &directory.1], Some(domain.uuid)).ok();
        self.sequences = Some(Sequences {
            head: head.as_ref().map_or(0, |read| read.sequence),
            directory: directory.as_ref().map_or(0, |read| read.sequence),
        });
        self.told = head.map(|read| (read.payload, Instant::now()));
        self.directory = directory.map(|read| read.payload);
        Ok(())
    }

    /// Whether an initiator that is logged in has used the mailbox.
    fn has_reader(&self, volume: &Volume) -> bool {
        let unit = self.domains.target.logical_unit(volume.lun());
        unit.is_some_and(|it| {
            it.standings()
                .iter()
                .any(|it| it.grant != logical_unit::Grant::None)
        })
    }

    fn volume(&self, domain: &Domain) -> Result<Arc<Volume>, String> {
        let volume = self.domains.pool.volume_with(domain.mailbox);
        let volume = volume.ok_or("its volume is not in the pool")?;
        match volume.fault() {
            Some(fault) => Err(fault),
            None => Ok(volume),
        }
    }

    /// Passes the news in a member's slot to the domain's task: a new boot, a request to be unfenced, or a new claim.
    fn take(&mut self, domain: &Domain, name: &str, slot: u16, said: &MemberSlot) {
        let seen = self.seen.entry(slot).or_default();
        if seen.incarnation != Some(said.incarnation) {
            seen.incarnation = Some(said.incarnation);
            self.running.input(Input::Incarnation {
                member: name.to_owned(),
                incarnation: said.incarnation,
            });
        }
        if said.wants_unfence && domain.is_fenced(name) {
            self.running.give(Item::Return {
                member: name.to_owned(),
                incarnation: said.incarnation,
            });
        }
        let Some(claim) = said.claim.filter(|claim| seen.claim != Some(claim.id)) else {
            return;
        };
        seen.claim = Some(claim.id);
        self.running.mail(claim.id, name);
        match group(domain, claim.group) {
            ControlFlow::Continue(group) => self.running.input(Input::Claim(Claim {
                id: claim.id,
                member: name.to_owned(),
                group,
                epoch: claim.epoch,
            })),
            ControlFlow::Break(nobody) => {
                let members: Vec<&str> = domain.members.keys().map(String::as_str).collect();
                let refused = ClaimRefusal::NoSuchMember {
                    member: format!("slot {nobody}"),
                    domain: domain.name.clone(),
                    members: members.join(", "),
                };
                self.running
                    .reply(claim.id, Some(name), Reply::ClaimRefused(refused));
            }
        }
    }

    /// Updates the set of suspect members, and records an event for each member whose heartbeat has stopped or resumed.
    fn suspect(&mut self, domain: &Domain, now: Instant) {
        let suspects = self.heartbeats.suspects(now);
        let before = {
            let mut observed = self.running.observed.lock();
            std::mem::replace(&mut observed.suspects, suspects.clone())
        };
        let name = || domain.name.clone();
        for member in suspects.difference(&before).cloned() {
            let domain = name();
            self.domains
                .record(Event::Domain(DomainEvent::MemberSuspect { domain, member }));
        }
        for member in before.difference(&suspects).cloned() {
            if domain.members.contains_key(&member) {
                let domain = name();
                self.domains
                    .record(Event::Domain(DomainEvent::MemberBack { domain, member }));
            }
        }
    }

    /// Writes the server's parts of the mailbox. First writes the directory of members and volumes if it has changed. Then writes
    /// the server's area if it has changed or a heartbeat is due.
    async fn tell(&mut self, volume: &Volume, domain: &Domain, now: Instant) -> Result<(), String> {
        let has_reader = self.has_reader(volume);
        let Some(sequences) = &mut self.sequences else {
            return Ok(());
        };
        let registered = carry_out::registered(&self.domains, domain);
        let volumes = volumes::volumes(&self.domains, domain);
        let directory = post::directory(domain, &volumes);
        if self.directory.as_ref() != Some(&directory) {
            let copy = directory.encode(domain.uuid, sequences.directory + 1);
            write(volume, copy.map_err(|error| error.to_string())?).await?;
            sequences.directory += 1;
            self.directory = Some(directory);
        }
        let mut area = {
            let observed = self.running.observed.lock();
            post::server_area(domain, &registered, &observed)
        };
        area.incarnation = self.incarnation;
        area.directory_sequence = sequences.directory;
        area.beat = self.beat;
        if let Some((told, at)) = &self.told
            && match has_reader {
                true => *told == area && now.duration_since(*at) < BEAT,
                // No initiator reads the mailbox, so skip the heartbeat, and write only if the domain's state has changed. When
                // all servers shut down one after another, a heartbeat would make the mailbox's copy stale on the server that
                // stopped first.
                false => {
                    *told
                        == ServerArea {
                            incarnation: told.incarnation,
                            beat: told.beat,
                            answers: told.answers.clone(),
                            ..area.clone()
                        }
                }
            }
        {
            return Ok(());
        }
        area.beat += 1;
        let copy = area.encode(domain.uuid, sequences.head + 1);
        write(volume, copy.map_err(|error| error.to_string())?).await?;
        sequences.head += 1;
        self.beat = area.beat;
        self.told = Some((area, now));
        Ok(())
    }
}

/// Checks that the directory of the domain's members and of these volumes fits into the mailbox.
pub(super) fn check(domain: &Domain, volumes: &[Arc<Volume>]) -> Result<(), String> {
    let directory = post::directory(domain, volumes).encode(domain.uuid, 1);
    directory.map(drop).map_err(|error| error.to_string())
}

/// Returns the names of the members in `slots`, or breaks with the first slot that belongs to no member.
fn group(domain: &Domain, slots: SlotSet) -> ControlFlow<u16, std::collections::BTreeSet<String>> {
    let mut group = std::collections::BTreeSet::new();
    for slot in slots.iter() {
        let mut members = domain.members.iter();
        match members.find(|(_, member)| member.slot == slot) {
            Some((name, _)) => group.insert(name.clone()),
            None => return ControlFlow::Break(slot),
        };
    }
    ControlFlow::Continue(group)
}

type Slots = BTreeMap<u16, Result<Read<MemberSlot>, ReadError>>;

/// Reads the slots of all members with one read.
async fn read_slots(volume: &Volume, domain: &Domain) -> Result<Slots, String> {
    let windows: BTreeMap<u16, _> = domain
        .members
        .values()
        .filter_map(|member| Some((member.slot, slot_window_bytes(member.slot)?)))
        .collect();
    let (Some(first), Some(last)) = (windows.values().next(), windows.values().next_back()) else {
        return Ok(Slots::new());
    };
    let start = first.start;
    let bytes = read(volume, start, (last.end - start) as usize).await?;
    let slots = windows.iter().map(|(slot, window)| {
        // The indexes are in range, because `bytes` covers everything from the first member's slot to the end of the last
        // member's slot.
        let at = (window.start - start) as usize;
        let copies = [
            &bytes[at..at + UNIT_BYTES],
            &bytes[at + UNIT_BYTES..at + 2 * UNIT_BYTES],
        ];
        (*slot, MemberSlot::decode(copies, *slot, domain.uuid))
    });
    Ok(slots.collect())
}

async fn read_place(
    volume: &Volume,
    offset_bytes: u64,
    copy_bytes: usize,
) -> Result<(Bytes, Bytes), String> {
    let mut both = read(volume, offset_bytes, 2 * copy_bytes).await?;
    let second = both.split_off(copy_bytes);
    Ok((both, second))
}

async fn read(volume: &Volume, offset_bytes: u64, length_bytes: usize) -> Result<Bytes, String> {
    debug_assert!(offset_bytes + length_bytes as u64 <= MAILBOX_BYTES);
    let (result, bytes) = volume
        .read(offset_bytes, aligned_buffer(length_bytes))
        .await;
    result.map_err(|error| error.to_string())?;
    Ok(bytes.freeze())
}

async fn write(volume: &Volume, copy: CopyWrite) -> Result<(), String> {
    let mut data = aligned_buffer(copy.bytes.len());
    data.copy_from_slice(&copy.bytes);
    volume
        .write(copy.offset_bytes, data.freeze())
        .await
        .map_err(|error| error.to_string())
}
