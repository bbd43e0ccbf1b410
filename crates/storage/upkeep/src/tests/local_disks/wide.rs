//! A database's scattered writes on a pool of two servers. The regions become *wide*: they are logged as dirty as a whole. After
//! a failure, the pool must still copy little more than the blocks that may differ.

use block::join::{boxed, join_all};
use volume::checksums::probes::{Rule, break_rule};
use volume_manager::pool::{Feature, jobs, region_logs};

use super::super::thin::thin;
use super::votes::traffic;
use super::*;

const GIB: u64 = 1 << 30;
const BLOCK: u64 = 4096;
const DEPTH: usize = 8;
/// The guest writes one block in each of this many extents, the *places*. That is more than a log can list.
const PLACES: u64 = 2400;
const STRIDE_BYTES: u64 = 4 * MIB;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    /// A thick volume of 200 GiB. Its regions are so large that its log also lists the extents that are being written within
    /// them.
    Large,
    /// A thick volume of 12 GiB. Its regions are small, and runs of neighbouring regions become wide together.
    Small,
    /// A thin volume, whose slabs have small regions like those of `Small`.
    Thin,
}

struct Database {
    site: Rc<Site>,
    kind: Kind,
    /// The last number that was acknowledged for each block. A write that got no answer has no entry.
    acknowledged: RefCell<BTreeMap<u64, u64>>,
    last_number: Cell<u64>,
}

impl Database {
    /// `a` is active, `b` stands by, and the guest has written each place.
    async fn new(world: &SimWorld, kind: Kind) -> (Database, Server) {
        let site = Site::new(world, "a1 b1 w1", 1 << 18, "a1").await;
        let server = site.server().await;
        server.add("b1").await.unwrap();
        server.add("w1").await.unwrap();
        jobs::add_mirror(&server.pool, "v", &[], None)
            .await
            .unwrap();
        let wanted = match kind {
            Kind::Large => request("db", 200 << 10, 2, &[]),
            Kind::Small => request("db", 12 << 10, 2, &[]),
            Kind::Thin => thin("db", 12 << 10, 2, &[]),
        };
        let wanted = CreateVolume {
            checksums: Some(true),
            writes: Writes::Durable,
            ..wanted
        };
        let volume = server.pool.volume_create(wanted).await.unwrap();
        // Regions become wide only when the pool's limit on dirty data is reached. The large volume reaches a limit of 8 GiB. The
        // other two do not: the thin volume's chunks take little room in the slabs, and the small volume has too few extents. So
        // they get a lower limit.
        let limit_bytes = if kind == Kind::Large {
            8 * GIB
        } else {
            16 * MIB
        };
        region_logs::set_limit(&server.pool, limit_bytes, true)
            .await
            .unwrap();
        site.start('b');
        site.until("it is zeroed", async |_| volume.record().origin.is_none())
            .await;
        site.until("the pool is protected", is_protected).await;
        site.net.sleep(ms(5000)).await;
        let database = Database {
            site,
            kind,
            acknowledged: RefCell::default(),
            last_number: Cell::new(0),
        };
        database.write(&server, 0..PLACES).await;
        // Keep writing for three sweeps of the region log, which are 2 s apart. The active server starts to announce writes to
        // the standby at one sweep. The standby's list of them is complete only after the flush of the next sweep.
        for _ in 0..3 {
            database.site.net.sleep(ms(2100)).await;
            database.write(&server, PLACES - 50..PLACES).await;
        }
        (database, server)
    }

    /// Writes to some places, until a write gets no answer.
    async fn write(&self, server: &Server, places: impl Iterator<Item = u64>) {
        let (volume, places) = (server.pool.volume("db").unwrap(), RefCell::new(places));
        let next = || places.borrow_mut().next().map(|it| it * STRIDE_BYTES);
        let writer = async || {
            while let Some(at) = next() {
                let number = self.last_number.get() + 1;
                self.last_number.set(number);
                self.acknowledged.borrow_mut().remove(&at);
                let Some(Ok(())) = server
                    .answer(volume.write(at, filled(number).repeat(8).into()))
                    .await
                else {
                    return;
                };
                self.acknowledged.borrow_mut().insert(at, number);
            }
        };
        join_all((0..DEPTH).map(|_| boxed(writer()))).await;
    }

    /// Runs `fault` while the guest writes to the last 200 places. Then stops the guest, and waits for its writes to end.
    async fn under_load(&self, server: &Server, fault: impl AsyncFnOnce()) {
        let goes_on = Cell::new(true);
        let places = (PLACES - 200..PLACES).cycle().take_while(|_| goes_on.get());
        let failing = async {
            self.site.net.sleep(ms(20)).await;
            fault().await;
            goes_on.set(false);
        };
        futures_lite::future::zip(self.write(server, places), failing).await;
    }

    /// How many bytes a resync copies for one write. The places of a thin volume are neighbours in its slabs, and the short gaps
    /// between them are copied too.
    fn unit_bytes(&self) -> u64 {
        if self.kind == Kind::Thin {
            64 << 10
        } else {
            BLOCK
        }
    }

    /// The disk and the offset of a place in a copy of a thick volume.
    fn place(&self, server: &Server, plex: usize, place: u64) -> (usize, u64) {
        let record = server.pool.volume("db").unwrap().record();
        let extent = record.plexes[plex].columns[0].extents[0];
        let path = server.pool.handle_of(extent.device).unwrap().path();
        (
            self.site.net.disk(&path),
            extent.offset_bytes + place * STRIDE_BYTES,
        )
    }

    /// Whether both copies of a thick volume have the same data in all blocks that the guest writes.
    fn has_equal_copies(&self, server: &Server) -> bool {
        let block = |plex, place| {
            let ((disk, at), mut block) = (self.place(server, plex, place), [0; 4096]);
            self.site.net.world.peek(disk, at, &mut block);
            block
        };
        (0..PLACES).all(|place| block(0, place) == block(1, place))
    }

    /// Ends all daemons, and checks that `computer` alone has every acknowledged write and its checksum.
    async fn assert_complete_on(&self, computer: char) {
        let server = self.site.until("the resync has ended", is_protected).await;
        if self.kind != Kind::Thin {
            assert!(self.has_equal_copies(&server), "{:?}", self.kind);
        }
        server.pool.close().await.unwrap();
        self.site
            .net
            .power_off(if computer == 'a' { 'b' } else { 'a' });
        self.site.net.kill(computer);
        let server = self.site.server().await;
        let volume = server.pool.volume("db").unwrap();
        let acknowledged = self.acknowledged.borrow().clone();
        for (at, number) in acknowledged {
            assert_eq!(
                number_at(&volume, at).await,
                Ok(number),
                "{:?} at {at}",
                self.kind
            );
        }
        self.site.net.sleep(ms(3000)).await;
        for part in server.pool.volumes_and_stores() {
            let status = part.mirror().checksum_status();
            assert!(
                status.is_none_or(|it| it.missing_bytes == Some(0)),
                "{:?}",
                self.kind
            );
        }
    }
}

fn for_each(kinds: &[Kind], test: impl AsyncFn(Database, Server)) {
    for kind in kinds {
        let world = SimWorld::seeded(1);
        world.run(async {
            let (database, server) = Database::new(&world, *kind).await;
            test(database, server).await;
        });
    }
}

const ALL: &[Kind] = &[Kind::Large, Kind::Small, Kind::Thin];

/// The bytes that are in doubt, and the bytes that a resync would copy, summed over all volumes and stores.
fn work_bytes(server: &Server) -> (u64, u64) {
    let parts = server.pool.volumes_and_stores();
    let mirrors = || parts.iter().map(|it| it.mirror());
    let missed = mirrors().map(|it| it.missed_bytes(&it.dirty())).sum();
    (mirrors().map(|it| it.unsettled_bytes()).sum(), missed)
}

fn wide_bytes(server: &Server) -> u64 {
    server.pool.keeper().reports().active_budget.wide_bytes()
}

#[test]
fn a_scattered_write_takes_one_disk_write_on_the_standby_also_after_minutes_without_any() {
    for_each(ALL, async |database, server| {
        database.write(&server, 0..PLACES).await;
        database.site.net.sleep(ms(70_000)).await;
        database.write(&server, 0..PLACES).await;
        database.site.net.sleep(ms(70_000)).await;
        let before = traffic(&server, "b1").await.1;
        // The guest writes each place three times, so that the fixed cost matters less: some pages of checksums are stored every
        // 30 s, however many writes there are.
        database
            .write(&server, (0..PLACES).cycle().take(3 * PLACES as usize))
            .await;
        let blocks = (traffic(&server, "b1").await.1 - before) / BLOCK;
        assert!(
            blocks < 3 * PLACES * 13 / 10,
            "{:?}: {blocks}",
            database.kind
        );
        database.site.net.sleep(ms(700_000)).await;
        assert_eq!(
            region_logs::dirty_bytes(&server.pool),
            0,
            "{:?}",
            database.kind
        );
    });
}

#[test]
fn a_failover_leaves_only_the_last_writes_in_doubt_and_copies_only_those() {
    for_each(ALL, async |database, server| {
        let site = &database.site;
        assert!(wide_bytes(&server) >= 100 * MIB, "{:?}", database.kind);
        site.on_opening(|server| server.pool.hold_keeper());
        database
            .under_load(&server, async || site.net.power_off('a'))
            .await;
        let server = site.server().await;
        site.on_opening(|_| {});
        let (in_doubt, missed) = work_bytes(&server);
        // The standby's list of announced writes has all writes since the oldest one still in flight. So it can be several times
        // as long as the guest's queue.
        let most = 16 * DEPTH as u64;
        assert!(
            in_doubt <= most * MIB && missed <= most * database.unit_bytes(),
            "{:?}: {in_doubt}, {missed}",
            database.kind
        );
        server.pool.resume();

        database.write(&server, 0..100).await;
        site.net.power_on('a');
        site.until("the resync has ended", is_protected).await;
        // Allow for the pages of checksums: the resync writes one for each block that the guest has ever written.
        let blocks = traffic(&server, "a1").await.1 / BLOCK;
        assert!(blocks < 2 * PLACES + 2000, "{:?}: {blocks}", database.kind);
        database.assert_complete_on('a').await;
    });
}

#[test]
fn after_a_failover_no_block_is_served_that_has_rotted_on_the_standby() {
    for_each(&[Kind::Large], async |database, server| {
        let (site, rotten) = (&database.site, (0..PLACES - 200).step_by(55));
        let plex = usize::from(database.place(&server, 1, 0).0 == site.net.disk("b1"));
        for place in rotten.clone() {
            let (disk, at) = database.place(&server, plex, place);
            site.net.world.rot(disk, at + 100, 0);
        }
        database
            .under_load(&server, async || site.net.power_off('a'))
            .await;
        let volume = site.server().await.pool.volume("db").unwrap();
        for place in rotten.clone() {
            assert!(number_at(&volume, place * STRIDE_BYTES).await.is_err());
        }
        site.net.power_on('a');
        site.until("the resync has ended", is_protected).await;
        for place in rotten {
            assert!(number_at(&volume, place * STRIDE_BYTES).await.is_ok());
        }
    });
}

#[test]
fn a_standby_that_loses_power_gets_only_what_it_has_missed_and_all_checksums() {
    for_each(ALL, async |database, server| {
        let site = &database.site;
        database
            .under_load(&server, async || site.net.power_off('b'))
            .await;
        database.write(&server, 0..100).await;
        let missed = work_bytes(&server).1;
        assert!(
            missed <= (100 + 200) * database.unit_bytes(),
            "{:?}: {missed}",
            database.kind
        );
        // While a copy is missing, the logs keep to the limit on dirty data, so no region stays wide.
        site.until("the logs are narrow", async |_| wide_bytes(&server) == 0)
            .await;
        let before = traffic(&server, "b1").await.1;
        site.net.power_on('b');
        site.until("the resync has ended", is_protected).await;
        let blocks = (traffic(&server, "b1").await.1 - before) / BLOCK;
        assert!(blocks < PLACES + 2000, "{:?}: {blocks}", database.kind);
        database.assert_complete_on('b').await;
    });
}

#[test]
fn after_a_crash_of_both_a_read_settles_its_own_block_and_a_late_server_gets_what_differs() {
    for is_late in [false, true] {
        for_each(&[Kind::Small], async |database, server| {
            let site = &database.site;
            // Fill these places with data, so that they are not copied as holes.
            let volume = server.pool.volume("db").unwrap();
            for place in 0..20 {
                let data = vec![7; (MIB - BLOCK) as usize].into();
                volume
                    .write(place * STRIDE_BYTES + BLOCK, data)
                    .await
                    .unwrap();
            }
            site.on_opening(|server| server.pool.hold_keeper());
            let cut = async || ['a', 'b'].into_iter().for_each(|it| site.net.power_off(it));
            database.under_load(&server, cut).await;
            site.net.power_on('b');
            if !is_late {
                site.net.power_on('a');
            }
            let server = site.server().await;
            site.on_opening(|_| {});
            let before = traffic(&server, "b1").await.0;
            number_at(&server.pool.volume("db").unwrap(), STRIDE_BYTES)
                .await
                .unwrap();
            assert!(traffic(&server, "b1").await.0 - before <= 8 * BLOCK);
            server.pool.resume();
            site.net.power_on('a');
            site.until("the resync has ended", is_protected).await;
            let blocks = traffic(&server, "a1").await.1 / BLOCK;
            // Allow two blocks for each place. The resync copies a single block between holes without comparing it first, and
            // writes a page of checksums with it.
            assert!(blocks < 2 * PLACES + 1000, "{is_late}: {blocks}");
            database.assert_complete_on('a').await;
        });
    }
}

#[test]
fn the_logs_become_narrow_before_a_switch_with_a_limit_and_beside_an_older_server() {
    for reason in ["switch", "limit", "older server"] {
        for_each(&[Kind::Large], async |database, server| {
            let pool = &server.pool;
            assert!(wide_bytes(&server) > 4 * GIB);
            match reason {
                "switch" => pool.prepare_to_close().await,
                "limit" => region_logs::set_limit(pool, 8 * GIB, false).await.unwrap(),
                _ => pool.withhold([Feature::AnnouncedWrites].into()),
            }
            if reason != "switch" {
                database.site.net.sleep(ms(5000)).await;
            }
            assert_eq!(wide_bytes(&server), 0, "{reason}");
            database.write(&server, 0..PLACES).await;
            assert!(
                region_logs::dirty_bytes(pool) <= 8 * GIB && wide_bytes(&server) == 0,
                "{reason}"
            );
        });
    }
}

#[test]
fn a_write_that_the_standby_does_not_know_of_reaches_no_copy() {
    for broken in [None, Some(Rule::AnnouncedFirst)] {
        break_rule(broken);
        for_each(&[Kind::Small], async |database, server| {
            let site = &database.site;
            let dying = async {
                site.net.sleep(ms(500)).await;
                site.net.power_off('a');
            };
            site.net.cut_one_way('a', 'b');
            futures_lite::future::zip(database.write(&server, 1000..1100), dying).await;
            let server = site.server().await;
            site.net.mend('a', 'b');
            site.net.power_on('a');
            site.until("the resync has ended", is_protected).await;
            assert_eq!(database.has_equal_copies(&server), broken.is_none());
        });
        break_rule(None);
    }
}

#[test]
fn the_copies_become_equal_where_the_standby_has_forgotten_a_block_that_rots() {
    for_each(&[Kind::Small], async |database, server| {
        let site = &database.site;
        let plex = usize::from(database.place(&server, 1, 0).0 == site.net.disk("b1"));
        let (disk, at) = database.place(&server, plex, 1000);
        site.net.forget((disk, at..at + BLOCK));
        site.net.world.rot(disk, at + 100, 0);
        site.net.power_off('a');
        let server = site.server().await;
        assert_eq!(site.net.exact_takeovers.load(Ordering::SeqCst), 1);
        // Read the damaged block as a guest. The resync must then keep this version, because a guest has seen it.
        let volume = server.pool.volume("db").unwrap();
        let (read, _) = volume.read(1000 * STRIDE_BYTES, aligned_buffer(4096)).await;
        read.unwrap();
        site.net.power_on('a');
        site.until("the resync has ended", is_protected).await;
        assert!(database.has_equal_copies(&server));
    });
}
