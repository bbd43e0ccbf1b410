//! Fixed histories in which a site could lose its recovery points.

use std::rc::Rc;
use std::time::Duration;

use block::simulation::{Image, SimWorld};
use random::Random;
use replication::{
    Caller, Change, Frame, NewGroup, Peer, Point, Promotion, ReplicaError, Reply, Request,
    Settings, Subject,
};
use volume_manager::CreateVolume;
use volume_manager::pool::{devices, jobs, replicas, snapshots};

use super::life::{GROUP, MIB, Plan, YEAR_MS};
use super::site::Site;

const A: usize = 0;
const B: usize = 1;

/// The way to a site. It loses the replies to one kind of request.
struct Direct<'a>(&'a Site, Option<&'static str>);

impl Peer for Direct<'_> {
    async fn call(&self, request: Request, frames: Vec<Frame>) -> Result<Reply, String> {
        let caller = Caller {
            site: "other".to_owned(),
            quota_bytes: None,
        };
        let is_lost = self.1 == Some(request.kind());
        let reply = Box::pin(self.0.replicator.answer(&caller, request, frames)).await;
        if is_lost {
            Err("the reply is lost".to_owned())
        } else {
            Ok(reply)
        }
    }
}

struct Pair {
    world: SimWorld,
    sites: Vec<Rc<Site>>,
}

/// Runs a test with a group of which `B` has two points.
fn with_pair(test: impl AsyncFnOnce(&mut Pair) + Send) {
    block::simulation::trace::on_large_stack(|| set_up_and_run(test));
}

fn set_up_and_run(test: impl AsyncFnOnce(&mut Pair)) {
    let world = SimWorld::seeded(1);
    world.run(Box::pin(async {
        let mut pair = Pair {
            world: world.clone(),
            sites: Vec::new(),
        };
        for number in [A, B] {
            world.add(1024 * MIB, 512);
            let site = pair.open(number, true).await;
            pair.sites.push(site);
        }
        let request = CreateVolume {
            name: "v".to_owned(),
            size_bytes: MIB,
            mirrors: 1,
            ..CreateVolume::default()
        };
        Box::pin(pair.sites[A].pool.volume_create(request))
            .await
            .unwrap();
        pair.create().await;
        pair.sync(A, 2).await.unwrap();
        Box::pin(test(&mut pair)).await;
    }));
}

impl Pair {
    async fn open(&self, number: usize, is_new: bool) -> Rc<Site> {
        let plan = Plan {
            disks: [1, 1],
            ..Plan::new(&mut Random::new(1), None, 0)
        };
        Box::pin(Site::open(
            &self.world,
            &plan,
            &Rc::default(),
            number,
            is_new,
        ))
        .await
    }

    /// Starts a site again, with this content of its disk.
    async fn restart(&mut self, number: usize, image: Image) {
        self.sites[number].crash().await;
        self.world.power_cycle(number);
        self.world.swap(number, image);
        self.sites[number] = self.open(number, false).await;
    }

    async fn create(&self) {
        let new = NewGroup {
            name: GROUP.to_owned(),
            site: "other".to_owned(),
            subject: Subject::Volumes(vec!["v".to_owned()]),
            settings: Settings {
                every_s: 10,
                rate_bytes_per_second: None,
                compress: false,
                thin: false,
                keep_s: Settings::DEFAULT_KEEP_S,
            },
        };
        Box::pin(
            self.sites[A]
                .replicator
                .create(new, &Direct(&self.sites[B], None)),
        )
        .await
        .unwrap();
    }

    async fn sync(&self, from: usize, times: usize) -> Result<(), ReplicaError> {
        let way = Direct(&self.sites[1 - from], None);
        for _ in 0..times {
            Box::pin(self.sites[from].replicator.sync(GROUP, &way, false)).await?;
        }
        Ok(())
    }

    /// Sends a point after each of five periods.
    async fn follow_schedule(&self, from: usize) {
        for _ in 0..5 {
            self.world.clock().sleep(Duration::from_secs(10)).await;
            self.sync(from, 1).await.unwrap();
        }
    }

    async fn keep(&self, seconds: u64) {
        self.set(
            B,
            Change {
                keep_s: Some(seconds),
                ..Change::default()
            },
        )
        .await
        .unwrap();
    }

    async fn set(&self, number: usize, change: Change) -> Result<(), ReplicaError> {
        Box::pin(self.sites[number].replicator.set(GROUP, &change)).await
    }

    async fn force(&self, number: usize, at: Option<String>) {
        let wanted = Promotion {
            force: true,
            at,
            ..Promotion::default()
        };
        Box::pin(self.sites[number].replicator.promote(GROUP, &wanted))
            .await
            .unwrap();
    }

    fn points(&self) -> Vec<Point> {
        self.sites[B].group().points.clone()
    }

    /// Which of these points `B` lists and can read.
    fn has(&self, points: &[Point]) -> Vec<bool> {
        let (site, group) = (&self.sites[B], self.sites[B].group());
        let has = |it: &Point| {
            group.point(it.uuid).is_some() && site.replicator.volumes_at(&group, it).is_some()
        };
        points.iter().map(has).collect()
    }

    fn went_back(&self) -> [bool; 2] {
        [A, B].map(|number| {
            let site = &self.sites[number];
            site.replicator
                .activity(GROUP)
                .source_went_back(&site.group())
        })
    }
}

#[test]
fn neither_many_points_nor_a_clock_that_jumps_delete_a_point() {
    with_pair(async |pair| {
        let good = pair.points();
        pair.sync(A, 9).await.unwrap();
        assert_eq!(pair.has(&good), [true, true]);
        let image = pair.world.image(B);
        pair.restart(B, image).await;
        for error_ms in [YEAR_MS, 0, YEAR_MS] {
            pair.sites[B]
                .replicator
                .services()
                .clock_error_ms
                .set(error_ms);
            pair.sync(A, 1).await.unwrap();
            assert_eq!(pair.has(&good), [true, true]);
            let seen_ms = pair.sites[A]
                .replicator
                .activity(GROUP)
                .clock_ahead_ms
                .unwrap();
            assert!((seen_ms - error_ms).abs() < 10_000, "{seen_ms}");
        }
    });
}

#[test]
fn points_age_only_while_new_ones_arrive() {
    with_pair(async |pair| {
        let good = pair.points();
        pair.keep(30).await;
        pair.world.clock().sleep(Duration::from_secs(90)).await;
        pair.set(
            A,
            Change {
                every_s: Some(3600),
                ..Change::default()
            },
        )
        .await
        .unwrap();
        pair.sync(A, 1).await.unwrap();
        assert_eq!(pair.has(&good), [true, true]);
        pair.follow_schedule(A).await;
        assert_eq!(pair.has(&good), [false, false]);
    });
}

#[test]
fn a_source_that_went_back_serves_and_sends_nothing_until_an_operator_has_chosen() {
    for chosen in [A, B] {
        with_pair(async |pair| {
            let image = pair.world.image(A);
            pair.sync(A, 1).await.unwrap();
            let points = pair.points();
            pair.restart(A, image).await;
            let refusal = pair.sync(A, 1).await.unwrap_err().to_string();
            assert!(refusal.contains("went back in time"), "{refusal}");
            assert_eq!((pair.went_back(), &pair.points()), ([true, true], &points));
            let image = pair.world.image(A);
            pair.restart(A, image).await;
            assert!(!super::check::serves(&pair.sites[A]));
            Box::pin(
                pair.sites[A]
                    .replicator
                    .promote(GROUP, &Promotion::default()),
            )
            .await
            .unwrap_err();
            pair.force(chosen, None).await;
            if chosen == B {
                pair.sync(B, 1).await.unwrap_err();
                Box::pin(pair.sites[A].replicator.rejoin(GROUP))
                    .await
                    .unwrap();
            }
            pair.sync(chosen, 1).await.unwrap();
            pair.keep(0).await;
            assert_eq!(pair.went_back(), [false, false]);
            assert_eq!(pair.has(&points), [false, false, true]);
        });
    }
}

#[test]
fn a_receiver_that_went_back_and_a_point_that_was_never_confirmed_are_no_conflict() {
    with_pair(async |pair| {
        let image = pair.world.image(B);
        pair.sync(A, 1).await.unwrap();
        pair.restart(B, image).await;
        pair.sync(A, 1).await.unwrap();

        // The switch is cancelled after its last point has arrived.
        let source = &pair.sites[A].replicator;
        Box::pin(source.leave(GROUP)).await.unwrap();
        Box::pin(source.step(GROUP, &Direct(&pair.sites[B], Some("finish"))))
            .await
            .unwrap_err();
        Box::pin(source.promote(GROUP, &Promotion::default()))
            .await
            .unwrap();
        pair.sync(A, 1).await.unwrap();
        assert_eq!(pair.sites[A].group().points.len(), 1);
    });
}

#[test]
fn a_group_that_is_created_again_has_the_old_points_and_the_old_time_to_keep() {
    with_pair(async |pair| {
        let old = pair.points();
        pair.keep(7 * 86_400).await;
        for site in &pair.sites {
            Box::pin(site.replicator.remove(GROUP, false))
                .await
                .unwrap();
        }
        pair.create().await;
        assert_eq!(pair.has(&old), [true, true]);
        pair.sync(A, 1).await.unwrap();
        assert_eq!(pair.sites[B].group().settings.keep_s, 7 * 86_400);
        assert_eq!(pair.has(&old), [true, true]);
        pair.keep(0).await;
        assert_eq!(pair.sites[B].volumes()[0].record().snapshots.len(), 1);
    });
}

#[test]
fn the_newest_point_outlasts_the_promotion_of_an_older_one() {
    with_pair(async |pair| {
        let points = pair.points();
        pair.keep(30).await;
        pair.force(B, Some(points[0].name.clone())).await;
        pair.sync(B, 1).await.unwrap_err();
        Box::pin(pair.sites[A].replicator.rejoin(GROUP))
            .await
            .unwrap();
        pair.follow_schedule(B).await;
        assert_eq!(pair.has(&points), [false, true]);
    });
}

#[test]
fn a_group_that_the_receiver_has_lost_continues_with_its_points_unless_the_source_went_back() {
    with_pair(async |pair| {
        let (old, image) = (pair.points(), pair.world.image(A));
        let lose_and_create = async |pair: &Pair| {
            Box::pin(pair.sites[B].replicator.remove(GROUP, false))
                .await
                .unwrap();
            assert!(pair.sync(A, 1).await.unwrap_err().is_of_lost_group());
            let way = Direct(&pair.sites[B], None);
            Box::pin(pair.sites[A].replicator.create_again(GROUP, &way))
                .await
                .unwrap();
        };
        lose_and_create(pair).await;
        pair.world.clock().sleep(Duration::from_secs(1)).await;
        pair.sync(A, 1).await.unwrap();
        assert_eq!(pair.has(&old), [true, true]);
        pair.restart(A, image).await;
        lose_and_create(pair).await;
        pair.sync(A, 1).await.unwrap_err();
        assert_eq!(pair.went_back(), [true, true]);
    });
}

#[test]
fn a_promoted_point_has_its_names_even_if_the_point_before_a_rename_is_gone() {
    with_pair(async |pair| {
        let points = pair.points();
        let hold = volume_manager::pool::KeepSnapshot {
            held: Some(true),
            ..Default::default()
        };
        Box::pin(snapshots::keep(
            &pair.sites[B].pool,
            &["v".to_owned()],
            &points[0].name,
            &hold,
        ))
        .await
        .unwrap();
        pair.keep(0).await;
        for (old, new) in [("v", "w"), ("w", "x")] {
            Box::pin(pair.sites[A].pool.volume_rename(old, new))
                .await
                .unwrap();
            pair.sync(A, 1).await.unwrap();
        }
        assert_eq!(pair.has(&points), [true, false]);
        pair.force(B, Some(points[0].name.clone())).await;
        assert_eq!(pair.sites[B].volumes()[0].record().name, "v");
    });
}

#[test]
fn a_source_that_went_back_to_an_earlier_epoch_is_not_told_to_rejoin() {
    with_pair(async |pair| {
        let images = [pair.world.image(A), pair.world.image(A)];
        // The first promotion gives the receiver a later epoch than the copy has.
        for image in images {
            pair.sync(A, 1).await.unwrap();
            pair.restart(A, image).await;
            let refusal = pair.sync(A, 1).await.unwrap_err().to_string();
            assert!(refusal.contains("went back in time"), "{refusal}");
            assert_eq!(pair.went_back(), [true, true]);
            pair.force(A, None).await;
        }
        pair.sync(A, 1).await.unwrap();
        assert_eq!(pair.went_back(), [false, false]);
    });
}

#[test]
fn a_rejoin_can_be_undone_until_the_next_point_arrives() {
    with_pair(async |pair| {
        let (a, b) = (&pair.sites[A], &pair.sites[B]);
        let write = async |site: &Site, offset_bytes: u64, byte: u8| {
            site.volumes()[0]
                .write(offset_bytes, vec![byte; 4096].into())
                .await
                .unwrap();
        };
        let read = async |site: &Site| {
            let (result, data) = site.volumes()[0]
                .read_data(0, block::aligned_buffer(8192))
                .await;
            result.map(|()| [data[0], data[4096]]).unwrap()
        };
        pair.force(B, None).await;
        write(a, 0, 1).await;
        write(b, 4096, 2).await;
        pair.sync(A, 1).await.unwrap_err();
        let kept_at_a = Box::pin(a.replicator.rejoin(GROUP)).await.unwrap();
        let kept_at_b = Box::pin(b.replicator.rejoin(GROUP)).await.unwrap();

        pair.force(A, Some(kept_at_a.snapshot)).await;
        while a.volumes()[0].is_restoring() {
            pair.world.clock().sleep(Duration::from_millis(50)).await;
        }
        pair.sync(A, 1).await.unwrap();
        assert_eq!([read(a).await, read(b).await], [[1, 0]; 2]);

        let too_late = Promotion {
            force: true,
            at: Some(kept_at_b.snapshot),
            ..Promotion::default()
        };
        let refusal = Box::pin(b.replicator.promote(GROUP, &too_late))
            .await
            .unwrap_err()
            .to_string();
        assert!(refusal.contains("no point diverged-"), "{refusal}");
    });
}

#[test]
fn a_point_has_the_same_name_at_a_receiver_that_has_dropped_the_earlier_ones() {
    with_pair(async |pair| {
        for _ in 0..3 {
            let change = Change {
                drop_points: true,
                ..Change::default()
            };
            pair.set(B, change).await.unwrap();
            pair.sync(A, 1).await.unwrap();
            assert_eq!(pair.points()[0].name, pair.sites[A].group().points[0].name);
        }
    });
}

#[test]
fn a_schedule_takes_no_point_after_a_command_has_overtaken_it() {
    with_pair(async |pair| {
        let (source, way) = (&pair.sites[A], Direct(&pair.sites[B], None));
        let overtaken = source.group();
        pair.sync(A, 1).await.unwrap();
        for (due, points) in [(overtaken, 3), (source.group(), 4)] {
            Box::pin(source.replicator.step_if_due(&due, &way))
                .await
                .unwrap();
            assert_eq!(pair.points().len(), points);
        }
    });
}

#[test]
fn the_check_after_a_start_interrupts_no_command() {
    with_pair(async |pair| {
        let checking = Box::pin(pair.sites[A].replicator.close_if_outdated(GROUP));
        let (synced, checked) = futures_lite::future::zip(pair.sync(A, 1), checking).await;
        synced.and(checked).unwrap();
    });
}

#[test]
fn a_mailbox_whose_lun_is_taken_keeps_the_room_that_was_set_aside() {
    with_pair(async |pair| {
        let (site, pool) = (&pair.sites[B], &pair.sites[B].pool);
        let mut mailbox = CreateVolume {
            name: "web-mailbox".to_owned(),
            size_bytes: MIB,
            mirrors: 1,
            is_mailbox: true,
            ..CreateVolume::default()
        };
        let setting_aside = replicas::set_aside(pool, site.group().document, &mailbox, None);
        Box::pin(setting_aside).await.unwrap().unwrap();
        let before = devices::list_without_volumes(pool).await[0].free_bytes;
        mailbox.lun = Some(site.volumes()[0].lun());
        assert!(Box::pin(pool.volume_create(mailbox)).await.is_err());
        assert!(devices::list_without_volumes(pool).await[0].free_bytes <= before);
    });
}

#[test]
fn a_command_does_not_interrupt_the_question_of_a_starting_site() {
    struct Slow<'a>(&'a Pair);

    impl Peer for Slow<'_> {
        async fn call(&self, request: Request, frames: Vec<Frame>) -> Result<Reply, String> {
            self.0.world.clock().sleep(Duration::from_secs(5)).await;
            Direct(&self.0.sites[B], None).call(request, frames).await
        }
    }

    with_pair(async |pair| {
        let way = Slow(pair);
        let asking = Box::pin(pair.sites[A].replicator.ask_at_start(GROUP, &way));
        let (asked, synced) = futures_lite::future::zip(asking, pair.sync(A, 1)).await;
        asked.and(synced).unwrap();
    });
}

#[test]
fn a_point_waits_for_a_place_at_the_receiver_and_a_promotion_does_not_wait_for_it() {
    with_pair(async |pair| {
        let (pool, clock) = (&pair.sites[B].pool, pair.world.clock());
        jobs::set_limit(pool, Some(1)).await.unwrap();
        let other = pool
            .register_arrival(uuid::Uuid::nil(), &pool.volumes())
            .unwrap();
        for promotes in [false, true] {
            let volume = pair.sites[A].pool.volume("v").unwrap();
            volume
                .write(0, vec![1 + u8::from(promotes); 4096].into())
                .await
                .unwrap();
            let place = other.permit(0).await.unwrap();
            let (mut sync, patience) = (Box::pin(pair.sync(A, 1)), Duration::from_secs(3));
            assert!(clock.at_most(patience, &mut sync).await.is_none());
            if promotes {
                clock.at_most(patience, pair.force(B, None)).await.unwrap();
            } else {
                drop(place);
            }
            let synced = clock.at_most(patience, sync).await.unwrap();
            assert_eq!(synced.is_err(), promotes, "{synced:?}");
        }
    });
}
