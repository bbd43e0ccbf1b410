//! Taking a disk: keeping all other computers from writing to it, by persistent reservations.
//!
//! The reservation is *write exclusive, all registrants*: everybody may read, only the registered may write, and who takes the
//! disk is the only one registered, on each path that leads to it. It is on every port of the target and outlives its power where
//! the target can do that.

use std::collections::BTreeSet;
use std::io;

use block::Taken;
use bytes::{Bytes, BytesMut};
use scsi::Cdb;
use scsi::cdb::{
    PersistentReserveIn, PersistentReserveInAction as Read, PersistentReserveOut,
    PersistentReserveOutAction as Action,
};
use scsi::pr::{BasicParameters, Capabilities, LU_SCOPE, parse_keys, parse_reservation};

use crate::{Ask, Refusal, nonsense};

/// Write exclusive, all registrants (SPC-4 table 41).
const TYPE: u8 = 7;
/// Room for the answer of READ KEYS: 1,023 keys.
const KEYS_BYTES: u16 = 8192;
/// How often somebody else may register while the disk is being taken.
const MOST_ROUNDS: usize = 8;
/// The additional sense code with which LIO reports that it could not write its file of reservations.
const COMMUNICATION_FAILURE: u8 = 0x08;
/// Two keys that nobody registers. A preemption that names them changes nothing.
const UNUSED_KEYS: [u64; 2] = [
    u64::from_be_bytes(*b"rfprobe1"),
    u64::from_be_bytes(*b"rfprobe2"),
];

/// Checks that the disk has what [`take`] needs: the reservation type and PREEMPT AND ABORT. It registers nothing and changes
/// nothing, so it may be called while another computer holds the disk. The first path that answers decides.
///
/// # Errors
/// `Unsupported`, with what the disk lacks. Any other error: no path answers.
pub async fn can_be_taken(paths: &[impl Ask]) -> io::Result<()> {
    let mut problem = io::Error::new(io::ErrorKind::NotFound, "there is no path to the disk");
    for path in paths {
        match probe(path).await {
            Err(error) if error.kind() != io::ErrorKind::Unsupported => problem = error,
            answered => return answered.map(drop),
        }
    }
    Err(problem)
}

/// Takes the disk that these paths lead to: see [`BlockDevice::take`](block::BlockDevice::take). Paths that do not answer are
/// left out.
///
/// # Errors
/// [`Taken`]: somebody else takes it at the same time. `Unsupported`: it lacks the reservation type or PREEMPT AND ABORT; no
/// registration is left behind then. No path answers.
pub async fn take(paths: &[impl Ask], key: u64) -> io::Result<()> {
    let mut registered = None;
    let mut problem = io::Error::new(io::ErrorKind::NotFound, "there is no path to the disk");
    for path in paths {
        match register(path, key).await {
            Ok(()) => registered = registered.or(Some(path)),
            Err(error) => problem = error,
        }
    }
    let Some(path) = registered else {
        return Err(problem);
    };
    let taken = preempt_and_reserve(path, key).await;
    if matches!(&taken, Err(error) if error.kind() == io::ErrorKind::Unsupported) {
        for path in paths {
            // A path that fails here has no registration, or cannot be reached to remove it.
            let _ = write(path, Action::Register, parameters(key, 0)).await;
        }
    }
    taken
}

/// Removes all other keys and reserves the disk, through a path that has registered `key`.
async fn preempt_and_reserve(path: &impl Ask, key: u64) -> io::Result<()> {
    // A disk may look at the registration before the service action: only now is its answer certain.
    try_preemption(path, key).await?;
    for _ in 0..MOST_ROUNDS {
        let all = keys(path).await?;
        if !all.contains(&key) {
            return Err(Taken.into());
        }
        let others: Vec<u64> = all.into_iter().filter(|other| *other != key).collect();
        if others.is_empty() {
            write(path, Action::Reserve, parameters(key, 0)).await?;
            // Who registered or took it since is seen here.
            return match is_taken(path, key).await? {
                true => Ok(()),
                false => Err(Taken.into()),
            };
        }
        for other in others {
            match write(path, Action::PreemptAndAbort, parameters(key, other)).await {
                // It has gone by itself, or the own one has: the next look tells.
                Err(error) if Taken::is_cause_of(&error) => {}
                done => done?,
            }
        }
    }
    Err(Taken.into())
}

/// Whether the disk is taken with `key` and no other one, as the first path says that answers.
///
/// # Errors
/// None of them does. `Unsupported`: it is not taken, and [`can_be_taken`] says that it cannot be.
pub async fn is_taken_with(paths: &[impl Ask], key: u64) -> io::Result<bool> {
    let mut problem = io::Error::new(io::ErrorKind::NotFound, "there is no path to the disk");
    for path in paths {
        match is_taken(path, key).await {
            Ok(true) => return Ok(true),
            Ok(false) => {
                return match probe(path).await {
                    Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(error),
                    _ => Ok(false),
                };
            }
            Err(error) => problem = error,
        }
    }
    Err(problem)
}

/// Lets go of the disk: everybody may write to it again. Nothing happens when somebody else has taken it.
///
/// # Errors
/// No path answers.
pub async fn let_go(paths: &[impl Ask], key: u64) -> io::Result<()> {
    let mut problem = io::Error::new(io::ErrorKind::NotFound, "there is no path to the disk");
    for path in paths {
        match write(path, Action::Clear, parameters(key, 0)).await {
            Err(error) if !Taken::is_cause_of(&error) => problem = error,
            _ => return Ok(()),
        }
    }
    Err(problem)
}

/// What the disk can do, if that is enough.
async fn probe(path: &impl Ask) -> io::Result<Capabilities> {
    let can = read(path, Read::ReportCapabilities, 8).await?;
    let can = Capabilities::parse(&can).map_err(nonsense)?;
    if !can.types[usize::from(TYPE)] {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "the disk does not support reservations of the type 'write exclusive, all registrants'",
        ));
    }
    try_preemption(path, UNUSED_KEYS[0]).await?;
    Ok(can)
}

/// Preempts a key that nobody has. A disk that knows the service action answers RESERVATION CONFLICT (SPC-4 5.12.11.2.5), or
/// objects to the parameter list. REPORT SUPPORTED OPERATION CODES cannot replace this: tgt confirms every service action there.
async fn try_preemption(path: &impl Ask, own: u64) -> io::Result<()> {
    const INVALID_PARAMETER: u8 = 0x26;
    let parameters = parameters(own, UNUSED_KEYS[1]);
    let Err(error) = write(path, Action::PreemptAndAbort, parameters).await else {
        return Ok(());
    };
    let code = Refusal::sense_of(&error).map(|sense| sense.additional.code);
    match error.kind() {
        _ if Taken::is_cause_of(&error) || code == Some(INVALID_PARAMETER) => Ok(()),
        io::ErrorKind::Unsupported => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "the disk has persistent reservations but no PREEMPT AND ABORT, so it cannot fence another server",
        )),
        _ => Err(error),
    }
}

async fn register(path: &impl Ask, key: u64) -> io::Result<()> {
    let can = probe(path).await?;
    let parameters = BasicParameters {
        service_action_reservation_key: key,
        all_tg_pt: can.all_target_ports,
        aptpl: can.persist_through_power_loss,
        ..BasicParameters::default()
    };
    let register = |parameters| write(path, Action::RegisterAndIgnoreExistingKey, parameters);
    let Err(error) = register(parameters).await else {
        return Ok(());
    };
    let code = Refusal::sense_of(&error).map(|sense| sense.additional.code);
    if !can.persist_through_power_loss || code != Some(COMMUNICATION_FAILURE) {
        return Err(error);
    }
    // LIO keeps the registration although it could not store it. If this fails too, the error below is still the cause.
    let _ = register(BasicParameters {
        all_tg_pt: can.all_target_ports,
        ..BasicParameters::default()
    })
    .await;
    Err(io::Error::other(format!(
        "the target cannot store reservations ({error}); on Linux's target, create their directory: \
         mkdir \"$(cat /sys/kernel/config/target/dbroot)/pr\""
    )))
}

async fn is_taken(path: &impl Ask, key: u64) -> io::Result<bool> {
    let all = keys(path).await?;
    let data = read(path, Read::ReadReservation, 24).await?;
    let (_, reservation) = parse_reservation(&data).map_err(nonsense)?;
    Ok(all == BTreeSet::from([key]) && reservation.is_some_and(|held| held.kind == TYPE))
}

async fn keys(path: &impl Ask) -> io::Result<BTreeSet<u64>> {
    let data = read(path, Read::ReadKeys, KEYS_BYTES).await?;
    let (_, keys) = parse_keys(&data).map_err(nonsense)?;
    Ok(keys.into_iter().collect())
}

async fn read(path: &impl Ask, action: Read, allocation_length: u16) -> io::Result<BytesMut> {
    let cdb = Cdb::PersistentReserveIn(PersistentReserveIn {
        action,
        allocation_length,
    });
    path.ask(cdb, Bytes::new(), allocation_length.into()).await
}

async fn write(path: &impl Ask, action: Action, parameters: BasicParameters) -> io::Result<()> {
    let list = Bytes::from(parameters.encode());
    let cdb = Cdb::PersistentReserveOut(PersistentReserveOut {
        action,
        scope: LU_SCOPE,
        kind: TYPE,
        parameter_list_length: list.len() as u32, // 24
    });
    path.ask(cdb, list, 0).await.map(drop)
}

fn parameters(own: u64, other: u64) -> BasicParameters {
    BasicParameters {
        reservation_key: own,
        service_action_reservation_key: other,
        ..BasicParameters::default()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;
    use std::rc::Rc;

    use futures_lite::future::block_on;
    use scsi::pr::{ReservationDescriptor, encode_keys, encode_reservation};

    use super::*;

    /// A disk that knows just these commands: keys by path, and whether it is reserved.
    #[derive(Default)]
    struct Disk {
        keys: BTreeMap<&'static str, u64>,
        reserved: bool,
        /// Somebody who registers once after each look at the keys.
        rival: Option<u64>,
        /// It has no PREEMPT AND ABORT, and says so only to a registrant.
        no_abort: bool,
        /// It registers with APTPL, and then fails to store that.
        cannot_store: bool,
    }

    struct Path {
        name: &'static str,
        disk: Option<Rc<RefCell<Disk>>>,
    }

    impl Ask for Path {
        async fn ask(&self, cdb: Cdb, data_out: Bytes, _: u32) -> io::Result<BytesMut> {
            let disk = self.disk.as_ref().ok_or(io::ErrorKind::TimedOut)?;
            let mut disk = disk.borrow_mut();
            let answer = match cdb {
                Cdb::PersistentReserveIn(read) => match read.action {
                    Read::ReportCapabilities => vec![0, 8, 0x05, 0x80, 0xea, 0x01, 0, 0],
                    Read::ReadKeys => {
                        let keys: Vec<u64> = disk.keys.values().copied().collect();
                        if let Some(rival) = disk.rival.take() {
                            disk.keys.insert("rival", rival);
                        }
                        encode_keys(1, &keys)
                    }
                    _ => encode_reservation(
                        1,
                        disk.reserved.then_some(ReservationDescriptor {
                            key: 0,
                            scope: 0,
                            kind: TYPE,
                        }),
                    ),
                },
                Cdb::PersistentReserveOut(write) => {
                    let key = |at: usize| {
                        u64::from_be_bytes(std::array::from_fn(|byte| data_out[at + byte]))
                    };
                    let (own, other) = (key(0), key(8));
                    if write.action == Action::RegisterAndIgnoreExistingKey {
                        disk.keys.insert(self.name, other);
                        disk.keys.retain(|_, key| *key != 0);
                        if disk.cannot_store && data_out[20] & 1 != 0 {
                            let sense = scsi::Sense::parse(&[
                                0x72,
                                0x02,
                                COMMUNICATION_FAILURE,
                                0,
                                0,
                                0,
                                0,
                                0,
                            ]);
                            return Err(io::Error::other(Refusal(sense.unwrap())));
                        }
                        return Ok(BytesMut::new());
                    }
                    if disk.keys.get(self.name) != Some(&own) {
                        return Err(Taken.into());
                    }
                    match write.action {
                        Action::PreemptAndAbort if disk.no_abort => {
                            return Err(io::ErrorKind::Unsupported.into());
                        }
                        Action::Register => drop(disk.keys.remove(self.name)),
                        Action::PreemptAndAbort => disk.keys.retain(|_, key| *key != other),
                        Action::Clear => *disk = Disk::default(),
                        _ => disk.reserved = true,
                    }
                    Vec::new()
                }
                _ => return Err(io::ErrorKind::Unsupported.into()),
            };
            Ok(BytesMut::from(&answer[..]))
        }
    }

    fn paths(disk: &Rc<RefCell<Disk>>, names: [&'static str; 2]) -> [Path; 2] {
        names.map(|name| Path {
            name,
            disk: Some(disk.clone()),
        })
    }

    #[test]
    fn a_target_that_cannot_store_reservations_keeps_no_key_and_the_error_names_the_remedy() {
        let disk = Rc::new(RefCell::new(Disk {
            cannot_store: true,
            ..Disk::default()
        }));
        let error = block_on(take(&paths(&disk, ["a1", "a2"]), 1)).unwrap_err();
        assert!(error.to_string().contains("mkdir"), "{error}");
        assert!(disk.borrow().keys.is_empty());
    }

    #[test]
    fn who_takes_a_disk_is_the_only_one_on_it() {
        block_on(async {
            let disk = Rc::<RefCell<Disk>>::default();
            let (first, second) = (paths(&disk, ["a1", "a2"]), paths(&disk, ["b1", "b2"]));
            take(&first, 1).await.unwrap();
            assert!(is_taken_with(&first, 1).await.unwrap());
            assert_eq!(disk.borrow().keys.len(), 2, "on each path");
            take(&second, 2).await.unwrap();
            assert!(!is_taken_with(&first, 1).await.unwrap());
            assert!(disk.borrow().keys.values().all(|key| *key == 2));
            // What the one before lets go of is not his any more.
            let_go(&first, 1).await.unwrap();
            assert!(is_taken_with(&second, 2).await.unwrap());
            let_go(&second, 2).await.unwrap();
            assert!(disk.borrow().keys.is_empty());
        });
    }

    #[test]
    fn a_probe_leaves_the_holder_alone() {
        block_on(async {
            let disk = Rc::<RefCell<Disk>>::default();
            let (holder, other) = (paths(&disk, ["a1", "a2"]), paths(&disk, ["b1", "b2"]));
            take(&holder, 1).await.unwrap();
            let before = disk.borrow().keys.clone();
            can_be_taken(&other).await.unwrap();
            can_be_taken(&holder).await.unwrap();
            assert_eq!(disk.borrow().keys, before);
            assert!(is_taken_with(&holder, 1).await.unwrap());
        });
    }

    #[test]
    fn a_disk_that_refuses_to_preempt_only_after_registration_keeps_no_key() {
        block_on(async {
            let disk = Rc::<RefCell<Disk>>::default();
            disk.borrow_mut().no_abort = true;
            let error = take(&paths(&disk, ["a1", "a2"]), 1).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::Unsupported);
            assert!(disk.borrow().keys.is_empty() && !disk.borrow().reserved);
        });
    }

    #[test]
    fn a_path_that_is_dead_is_left_out_and_a_rival_is_seen() {
        block_on(async {
            let disk = Rc::<RefCell<Disk>>::default();
            let mut own = paths(&disk, ["a1", "a2"]);
            own[0].disk = None;
            disk.borrow_mut().rival = Some(9);
            // It registers after the look that showed nobody else.
            assert!(Taken::is_cause_of(&take(&own, 1).await.unwrap_err()));
            take(&own, 1).await.unwrap();
            assert!(is_taken_with(&own, 1).await.unwrap());
            own[1].disk = None;
            assert_eq!(
                take(&own, 1).await.unwrap_err().kind(),
                io::ErrorKind::TimedOut
            );
        });
    }
}
