//! Snapshots, and the rollbacks, clones and views that are made from them.

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use pool_image::SnapshotState;
use serde_json::{Value, json};
use simulated_kernel::now;

use super::BLOCK;
use super::operator::{Operator, Volume};
use super::pool::{Outcome, Pool, text};
use super::reshape::{Shape, may_be_thick};
use crate::guests::{self, Content, Disk, Excuse, Instants};
use crate::world::{Fault, Feature, Site, items};

#[derive(Clone)]
pub struct Snapshot {
    pub volume: String,
    pub name: String,
    pub content: Content,
}

/// The runs of these blocks, each with its offset.
pub async fn read_snapshot(
    site: &Site,
    volume: &str,
    name: &str,
    blocks: &[u64],
) -> Result<Vec<(u64, Vec<u8>)>> {
    let mut parts = Vec::new();
    for run in blocks.chunk_by(|one, next| one + BLOCK == *next) {
        let length = run.len() * BLOCK as usize;
        let request = json!({
            "op": "snapshot-read", "volume": volume, "name": name, "offset_bytes": run[0], "length_bytes": length,
        });
        let data = match site.request(request).await?["base64"].as_str() {
            Some(encoded) => BASE64_STANDARD.decode(encoded)?,
            None => vec![0; length],
        };
        parts.push((run[0], data));
    }
    Ok(parts)
}

impl Snapshot {
    /// Tries to take snapshots of these volumes at one instant. All of them get one, or none does.
    pub async fn take(pool: &Pool, volumes: &[(&str, &Disk)], reserve: bool) -> Result<Vec<Self>> {
        let (name, begun) = (pool.new_name("s"), now());
        let names = Vec::from_iter(volumes.iter().map(|it| it.0));
        let outcome = pool.change(json!({"op": "snapshot-create", "name": name, "volumes": names, "reserve": reserve})).await?;
        let ended = now();
        let listed = pool.insist(json!({"op": "snapshot-list"})).await?;
        let count = items(&listed).filter(|it| it["name"] == *name).count();
        ensure!(
            (count == 0 && outcome != Outcome::Done)
                || (count == volumes.len() && outcome != Outcome::Refused),
            "{count} of {names:?} have snapshot {name}, which does not fit the command's answer"
        );
        let taken = volumes[..count].iter().map(|(volume, disk)| Self {
            volume: (*volume).to_owned(),
            name: name.clone(),
            content: disk.note_snapshot(&name, begun, ended),
        });
        Ok(taken.collect())
    }

    /// Reads the blocks at these offsets.
    pub async fn read(&self, pool: &Pool, blocks: &[u64]) -> Result<Vec<(u64, Vec<u8>)>> {
        read_snapshot(&pool.site, &self.volume, &self.name, blocks).await
    }

    /// Tells when its volume had this data, unless the snapshot is lost. Wrong data and a needless loss are violations.
    /// An error means that it cannot be read now.
    pub async fn check(&self, pool: &Pool) -> Result<Option<Instants>> {
        let listed = pool
            .ask(json!({"op": "snapshot-show", "volume": self.volume, "name": self.name}))
            .await?;
        if listed["state"] == "lost" {
            if !may_be_lost(pool, &listed) {
                pool.world
                    .violation(format_args!("a snapshot was lost without need: {listed}"));
            }
            return Ok(None);
        }
        let parts = self.read(pool, &self.content.blocks()).await?;
        let report = |wrong| {
            pool.world.violation(format_args!(
                "snapshot {}@{}: {wrong}",
                self.volume, self.name
            ))
        };
        Ok(self.content.check(&parts).map_err(report).ok())
    }

    pub fn roll_back(&self, no_undo: bool) -> Value {
        json!({"op": "snapshot-rollback", "name": self.name, "volumes": [self.volume], "no_undo": no_undo})
    }
}

/// A snapshot can be lost for lack of room, and that of a thick volume with a failing disk. A server that is away, a cut link
/// and a slow disk excuse nothing.
fn may_be_lost(pool: &Pool, listed: &Value) -> bool {
    if listed["thin"] == true {
        return pool.is_small() && listed["reserved"] != true;
    }
    let is = |state: SnapshotState| {
        let why = state.loss();
        why.is_some_and(|why| text(&listed["reason"]).contains(why))
    };
    // An evacuation counts as a failing disk, and closes that disk to new data.
    let has_failed = pool.world.has_had(Fault::FailingDisk);
    let was_full = pool.is_small() || has_failed || pool.world.has_had(Fault::FullDisk);
    is(SnapshotState::NoRoom) && was_full || is(SnapshotState::Failed) && has_failed
}

impl Operator {
    pub async fn take_snapshots(&mut self, index: usize) -> Result<()> {
        let group = match self.random.one_in(3) {
            true => &mut self.volumes[..],
            false => &mut self.volumes[index..=index],
        };
        let disks = Vec::from_iter(group.iter().map(|it| (&*it.name, &it.disk)));
        let taken = Snapshot::take(&self.pool, &disks, self.random.one_in(4)).await?;
        if let [one, other] = &taken[..]
            && let Ok(Some(first)) = one.check(&self.pool).await
            && let Ok(Some(second)) = other.check(&self.pool).await
        {
            let overlap = first.start() <= second.end() && second.start() <= first.end();
            ensure!(
                overlap,
                "the snapshots {} are of different instants: {first:?} and {second:?}",
                one.name
            );
        }
        for (volume, snapshot) in group.iter_mut().zip(taken) {
            volume.snapshots.push(snapshot);
        }
        Ok(())
    }

    pub async fn delete_snapshot(&mut self, index: usize) -> Result<()> {
        let Volume {
            snapshots, disk, ..
        } = &mut self.volumes[index];
        let snapshot = snapshots.remove(self.random.index(snapshots.len()));
        disk.forget_snapshot(&snapshot.name);
        // During a fault it may be unreadable.
        _ = snapshot.check(&self.pool).await;
        let request =
            json!({"op": "snapshot-delete", "name": snapshot.name, "volumes": [snapshot.volume]});
        if self.pool.change(request).await? == Outcome::Refused {
            snapshots.push(snapshot);
        }
        Ok(())
    }

    pub async fn roll_back(&mut self, index: usize) -> Result<()> {
        let _rolling_back = self.pool.world.using(Feature::Rollback);
        let volume = &mut self.volumes[index];
        let snapshot = self.random.one_of(&volume.snapshots).clone();
        volume.disk.detach().await;
        let (begun, no_undo) = (now(), self.random.one_in(2));
        let outcome = self.pool.change(snapshot.roll_back(no_undo)).await?;
        let before = volume.disk.content_between(begun, now());
        let content = match outcome {
            Outcome::Done => Some(snapshot.content),
            Outcome::Unknown => Some(snapshot.content.or(&before)),
            Outcome::Refused => None,
        };
        // A rollback that replaces an unfinished one has no whole state to save.
        if outcome == Outcome::Done && !no_undo && volume.listed["snapshots"]["rollback"].is_null()
        {
            let listed = self
                .pool
                .insist(json!({"op": "snapshot-list", "volume": volume.name}))
                .await?;
            let newest = items(&listed).last().map(|it| text(&it["name"]));
            let name = newest
                .filter(|it| it.starts_with("before-rollback"))
                .context("no snapshot undoes a rollback")?;
            volume.snapshots.push(Snapshot {
                volume: snapshot.volume,
                name: name.to_owned(),
                content: before,
            });
        }
        volume.disk.reattach(content).await;
        Ok(())
    }

    fn clone_request(&self, index: usize, snapshot: &Snapshot, new: &Value, view: bool) -> Value {
        let source = self.volumes[index].disk.place().volume;
        self.as_owner(json!({"op": "snapshot-clone", "volume": source, "name": snapshot.name, "new": new, "view": view}))
    }

    pub async fn clone_snapshot(&mut self, index: usize) -> Result<()> {
        let _cloning = self.pool.world.using(Feature::Clone);
        let source = &self.volumes[index];
        let snapshot = self.random.one_of(&source.snapshots).clone();
        let (place, name) = self.new_place();
        let thin = !may_be_thick(&source.listed) || self.random.one_in(2);
        let new = json!({"name": place.volume, "size_bytes": 0, "thin": thin});
        if self
            .pool
            .create(&name, self.clone_request(index, &snapshot, &new, false))
            .await?
        {
            let shape = Shape {
                thin: Some(thin),
                ..Shape::default()
            };
            // Until it is filled, it can be lost with its snapshot.
            self.attach(place, name, shape, snapshot.content)
                .await
                .excuse(Excuse::Unserved);
        }
        Ok(())
    }

    pub async fn view(&mut self, index: usize) -> Result<()> {
        let snapshot = self.random.one_of(&self.volumes[index].snapshots);
        let (place, name) = self.new_place();
        let new = json!({"name": place.volume, "size_bytes": 0});
        if self
            .pool
            .create(&name, self.clone_request(index, snapshot, &new, true))
            .await?
        {
            guests::read_volume(&self.pool.world, &place, &snapshot.content).await;
            self.pool.delete(&name).await?;
        }
        Ok(())
    }

    /// A clone is lost with the snapshot that it is being filled from, and in a full pool its filling cannot end.
    pub async fn delete_hopeless_clones(&mut self) -> Result<()> {
        let pool = &self.pool;
        let mut kept = Vec::new();
        for volume in self.volumes.drain(..) {
            let is_hopeless = async || {
                let listed = pool
                    .ask(json!({"op": "volume-show", "name": volume.name}))
                    .await?;
                let Some((source, name)) = text(&listed["origin"]["snapshot"]).split_once('@')
                else {
                    return Ok(false);
                };
                let source = pool
                    .ask(json!({"op": "snapshot-show", "volume": source, "name": name}))
                    .await?;
                let is_lost = source["state"] == "lost" && may_be_lost(pool, &source);
                ensure!(
                    is_lost || super::ending::lacks_room(pool, &listed["job"]),
                    "{listed}"
                );
                Ok(true)
            };
            if pool.until("a clone is filled", is_hopeless).await? {
                volume.disk.detach().await;
                pool.delete(&volume.name).await?;
            } else {
                kept.push(volume);
            }
        }
        self.volumes = kept;
        Ok(())
    }
}
