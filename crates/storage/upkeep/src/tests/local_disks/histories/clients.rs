//! The clients, and their model of what was acknowledged. It shares no code with the pool.

use super::*;
use private_region::PrivateRegionError;
use volume_manager::pool::thin;

/// The volumes, and their sizes in MiB. One MiB is a region, or with [`SmallLogs`] an extent.
pub(super) const VOLUMES: [(&str, u64); 2] = [("v", 4), ("x", 12)];
const REGION_BLOCKS: u64 = MIB / BLOCK;
/// The most blocks in one write. A power loss may keep any subset of a write's blocks.
const LONGEST: u64 = 8;

/// Blocks that are always written together, all with the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Blocks {
    first: u64,
    count: u64,
}

impl Blocks {
    /// Whether the volume knows that its copies may differ in these blocks.
    pub(super) fn are_unsettled(self, volume: &Volume<Lent>) -> bool {
        let (unsettled, ends) = (
            volume.mirror().unsettled(),
            [self.first, self.first + self.count - 1],
        );
        let (active, region_bytes) = (volume.mirror().active(), volume.record().region_bytes);
        let is_unsettled = |block: &u64| {
            let at = block * BLOCK;
            unsettled.get((at / region_bytes) as u32) && active.iter().any(|it| it.contains(&at))
        };
        volume.record().thin.is_none() && !unsettled.is_empty() && ends.iter().all(is_unsettled)
    }
}

/// A unit of test data that clients write and check: a volume's name, and either some of its blocks or, with `None`, its keys.
pub(super) type Item = (&'static str, Option<Blocks>);

/// The numbers of the last write that was sent to an item, and of the last that was acknowledged.
#[derive(Clone, Copy, Default)]
pub(super) struct Numbers {
    pub(super) sent: u64,
    pub(super) acknowledged: u64,
}

/// Chooses the items that clients use: the keys of each volume, a random run of blocks in each region, and runs across some
/// borders between regions.
pub(super) fn choose_items(world: &SimWorld) -> BTreeMap<Item, Numbers> {
    let mut items = Vec::new();
    for (volume, regions) in VOLUMES {
        items.push((volume, None));
        for start in (0..regions).map(|region| region * REGION_BLOCKS) {
            let count = world.chance(1..LONGEST + 1);
            let first = start + world.chance(LONGEST..REGION_BLOCKS - 2 * LONGEST);
            items.push((volume, Some(Blocks { first, count })));
            if start > 0 && world.chance(0..4) == 0 {
                let count = world.chance(2..LONGEST + 1);
                let first = start - world.chance(1..count);
                items.push((volume, Some(Blocks { first, count })));
            }
        }
    }
    let unwritten = |item| (item, Numbers::default());
    items.into_iter().map(unwritten).collect()
}

impl History {
    pub(super) fn items(&self) -> Vec<Item> {
        self.numbers.borrow().keys().copied().collect()
    }

    /// Whether the server has all that it needs for an item: a complete copy, or a majority of the keys.
    async fn has_means(
        &self,
        server: &Server,
        volume: &Volume<Lent>,
        blocks: Option<Blocks>,
    ) -> bool {
        let (record, net) = (volume.record(), &self.site.net);
        let works = |device: Uuid| {
            server.pool.handle_of(device).is_some_and(|device| {
                let path = device.path();
                device.is_online()
                    && net.reaches(server.computer, computer_of(&path))
                    && !net.world.is_dead(net.disk(&path))
            })
        };
        let has_copy = |volume: &Volume<Lent>| {
            let is_current = |plex: &Plex| {
                plex.is_attached()
                    && volume.mirror().stale_count(plex.uuid) == 0
                    && plex.extents().all(|it| works(it.device))
            };
            !volume.is_closed() && volume.record().plexes.iter().any(is_current)
        };
        let Ok(region) = volume.private_region() else {
            return false;
        };
        // The volume may have been closed: the pool closes and reopens it when a disk with the only copy of some of its data
        // returns.
        if volume.is_closed() {
            return false;
        }
        if blocks.is_some() {
            let slabs = thin::slabs_read_by(&server.pool, &record);
            return has_copy(volume)
                && (record.thin.is_none() || slabs.iter().all(|slab| has_copy(slab)));
        }
        let health = region.health().await;
        let current = health
            .iter()
            .filter(|it| it.health == ReplicaHealth::Current && it.device.is_some_and(works));
        2 * current.count() > health.len()
    }

    /// The numbers that each current copy has in these blocks, with the path of its disk. It reads the disks directly.
    ///
    /// It leaves out a thin volume's own copies, which have none of its data, and a copy that a silent fault has damaged in these
    /// blocks.
    pub(super) fn copies(
        &self,
        server: &Server,
        volume: &Volume<Lent>,
        blocks: Blocks,
    ) -> Vec<(String, Vec<u64>)> {
        let (record, map, net) = (volume.record(), volume.map(), &self.site.net);
        let (offset_bytes, length_bytes) = (blocks.first * BLOCK, blocks.count * BLOCK);
        let content = |plex: usize| {
            let ranges = map.translate(Area::Public { plex }, offset_bytes, length_bytes);
            let (mut path, mut numbers) = (String::new(), Vec::new());
            for range in ranges.unwrap() {
                path = server.pool.handle_of(range.device)?.path();
                let mut data = vec![0; range.length_bytes as usize];
                let image = net.world.image(net.disk(&path));
                image.read(range.device_offset_bytes, &mut data);
                if self.audit.auditor.ledger().is_damaged(
                    record.uuid,
                    range.area_offset_bytes,
                    &data,
                    false,
                ) {
                    return None;
                }
                numbers.extend(numbers_of(&data));
            }
            Some((path, numbers))
        };
        let plexes = record.plexes.iter().enumerate();
        plexes
            .filter(|(_, it)| {
                record.thin.is_none()
                    && it.is_attached()
                    && volume.mirror().missing_bytes(it.uuid) == 0
            })
            .filter_map(|(plex, _)| content(plex))
            .collect()
    }

    /// Writes the next number to an item, or reads the item. On success it returns the number in each block, or in the keys.
    ///
    /// A read returns an empty list if silent faults have damaged the blocks, and the pool has either rightly refused the read or
    /// could not have noticed the damage.
    pub(super) async fn ask(
        &self,
        server: &Server,
        item: Item,
        is_write: bool,
    ) -> Option<Vec<u64>> {
        let volume = server.pool.volume(item.0).ok()?;
        let Numbers { sent, acknowledged } = {
            let mut numbers = self.numbers.borrow_mut();
            let numbers = numbers.get_mut(&item).unwrap();
            numbers.sent += u64::from(is_write);
            *numbers
        };
        let had_means = self.has_means(server, &volume, item.1).await;
        let work = perform(
            &self.site.net,
            &self.audit,
            &volume,
            item.1,
            is_write.then_some(sent),
        );
        let answer = server.answer(Box::pin(work)).await?;
        let fail = |why: String| -> ! {
            let (computer, time) = (server.computer, self.site.net.world.time());
            self.fail(format!(
                "at {time:?}, {computer} answers {answer:?} for {item:?} (write: {is_write}), {why}"
            ))
        };
        let Ok(found) = &answer else {
            self.counts.borrow_mut().errors += 1;
            let is_wrong = self.is_safe.get()
                || had_means
                    && self.has_means(server, &volume, item.1).await
                    && !(item.1.is_none() && are_keys_gathered(server, item.0).await);
            if is_wrong {
                fail("although it has what it needs".to_owned());
            }
            return None;
        };
        self.counts.borrow_mut().answers += 1;
        self.counts.borrow_mut().thin_answers +=
            u64::from(item.1.is_some() && volume.record().thin.is_some());
        let now = self.numbers.borrow()[&item];
        if found.iter().any(|it| *it < acknowledged || *it > now.sent) {
            fail(format!("and {acknowledged} was acknowledged"));
        }
        if is_write {
            if sent < now.acknowledged {
                fail(format!("after another head's {}", now.acknowledged));
            }
            let now = Numbers {
                acknowledged: sent,
                ..now
            };
            self.numbers.borrow_mut().insert(item, now);
            self.after_acknowledgement();
        } else if let Some(blocks) = item.1
            && !volume.is_closed()
        {
            // Every copy that counts as current must hold what was acknowledged, although only one is read.
            for (path, held) in self.copies(server, &volume, blocks) {
                if held.iter().any(|it| *it < acknowledged) {
                    fail(format!("but {path} has {held:?}, not {acknowledged}"));
                }
            }
        }
        answer.ok()
    }

    /// Sends the request to every server that considers itself active, and does not wait for the answers. A server has at most
    /// one write and one read of an item in flight.
    fn ask_all(self: &Rc<Self>, item: Item, is_write: bool) {
        for server in self.site.servers() {
            let request = (server.computer, item, is_write);
            // Send no write to a frozen server. The write would block that server's reads too, and the test must show that the
            // expired lease alone keeps it from answering reads.
            let is_frozen = !self.site.net.reaches(server.computer, server.computer);
            if !(is_frozen && is_write) && self.unanswered.borrow_mut().insert(request) {
                let this = self.clone();
                spawn(async move {
                    this.ask(&server, item, is_write).await;
                    this.unanswered.borrow_mut().remove(&request);
                });
            }
        }
    }

    /// Does `work` again and again, after random pauses of up to `most_ms`.
    pub(super) fn repeat(self: &Rc<Self>, most_ms: u64, work: impl Fn(&Rc<Self>) + 'static) {
        let this = self.clone();
        spawn(async move {
            loop {
                this.site.net.sleep(ms(this.chance(1..most_ms))).await;
                work(&this);
            }
        });
    }

    /// Starts the clients. Each item is written at its own pace, and some so seldom that their regions become clean. Now and then
    /// several random items are written at once. Reads go to random items.
    pub(super) fn load(self: &Rc<Self>) {
        for item in self.items() {
            let paces = match item.1 {
                None => &[300, 1500, 15_000][..],
                Some(_) => &[500, 3000, 15_000, 60_000, 200_000],
            };
            let most_ms = self.pick(paces).unwrap();
            self.repeat(most_ms, move |this| this.ask_all(item, true));
        }
        let items = self.items();
        self.repeat(self.pick(&[1000, 8000]).unwrap(), move |this| {
            (0..this.chance(1..6)).for_each(|_| this.ask_all(this.pick(&items).unwrap(), true));
        });
        let items = self.items();
        self.repeat(120, move |this| {
            this.ask_all(this.pick(&items).unwrap(), false)
        });
    }
}

/// Whether all voters of the configuration are back on one server, while the volume's keys are still on several computers. While
/// the keys move back too, their majority depends on two particular computers, so errors are allowed.
async fn are_keys_gathered(server: &Server, volume: &str) -> bool {
    let places = Places::of(&server.pool).await;
    let computers = |paths: &[String]| BTreeSet::from_iter(paths.iter().map(|it| computer_of(it)));
    computers(&places.voters).len() == 1 && computers(&places.keys(volume)).len() > 1
}

fn numbers_of(data: &[u8]) -> Vec<u64> {
    data.chunks(BLOCK as usize).map(number_of).collect()
}

/// Writes `number` to the blocks or to the keys, or reads them if it is `None`. Returns the numbers that they hold.
async fn perform(
    net: &Net,
    audit: &Audit,
    volume: &Volume<Lent>,
    blocks: Option<Blocks>,
    number: Option<u64>,
) -> Result<Vec<u64>, String> {
    let Some(Blocks { first, count }) = blocks else {
        return Ok(vec![perform_on_keys(net, volume, number).await?]);
    };
    let is_explained = |error: &volume_manager::VolumeError| {
        audit.explains(volume, first * BLOCK..(first + count) * BLOCK, error)
    };
    let mut data = aligned_buffer((count * BLOCK) as usize);
    let Some(number) = number else {
        let (read, data) = volume.read(first * BLOCK, data).await;
        return match read {
            Err(error) if is_explained(&error) => Ok(Vec::new()),
            Err(error) => Err(error.to_string()),
            Ok(()) if audit.excuses(volume, first * BLOCK, &data) => Ok(Vec::new()),
            Ok(()) => {
                audit.assert_intact(volume, first * BLOCK, &data);
                Ok(numbers_of(&data))
            }
        };
    };
    data.chunks_mut(BLOCK as usize)
        .for_each(|block| fill(block, number));
    let data = data.freeze();
    let mut written = volume.write(first * BLOCK, data.clone()).await;
    if written.as_ref().is_err_and(is_explained) {
        // The blocks are damaged, and only a write of the whole 4 KiB repairs them. No other item has blocks in those 4 KiB.
        let start = first / 8 * 8;
        let mut whole =
            aligned_buffer((((first + count).next_multiple_of(8) - start) * BLOCK) as usize);
        whole[((first - start) * BLOCK) as usize..][..data.len()].copy_from_slice(&data);
        written = volume.write(start * BLOCK, whole.freeze()).await;
    }
    written.map_err(|it| it.to_string())?;
    Ok(vec![number; count as usize])
}

async fn perform_on_keys(
    net: &Net,
    volume: &Volume<Lent>,
    number: Option<u64>,
) -> Result<u64, String> {
    let region = volume.private_region().map_err(|it| it.to_string())?;
    let Some(number) = number else {
        // A read fails while the outcome of a commit is unknown. Retry until it is known.
        loop {
            match region.load().await {
                Ok(found) if found.generation > 0 && found != keys(found.generation) => {
                    panic!("nobody has stored {found:?}")
                }
                Ok(found) => return Ok(found.generation.into()),
                Err(PrivateRegionError::Closed) => return Err("it is closed".to_owned()),
                Err(_) => net.sleep(ms(100)).await,
            }
        }
    };
    // After a failed commit, find out whether it took effect, as the logical unit does.
    let state = keys(number as u32);
    match region.commit(&state).await {
        Err(error) if !region.recover().await.is_ok_and(|found| found == state) => {
            Err(error.to_string())
        }
        _ => Ok(number),
    }
}
