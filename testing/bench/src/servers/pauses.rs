//! The pause of guests in a failover with many volumes, and in a planned switch.
//!
//! The guests use the portal of the server that takes over, as they would use a pool address. Each is granted only its own
//! volume, because a login at such a portal waits for all volumes that are granted to the initiator.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::targets::Target;
use failing_files::{FailingFiles, Fault, Release};
use initiator::Session;
use scsi::Lun;
use serde_json::json;

use super::failover::write_chunk;
use super::pool::{LIMIT, Link, POOL_MIB, Pool};
use super::{joined, repeat_until};
use crate::control::Control;
use crate::fence::{login, lun};
use crate::plan::Plan;
use crate::table::{Bar, Row, milliseconds};
use crate::volumes::GUEST;

const VOLUMES: u64 = 250;
const SEEK_TIME: Duration = Duration::from_millis(8);
const PACE: Duration = Duration::from_millis(10);
/// A part has hung for this long when the switch is asked for.
const HUNG_FOR: Duration = Duration::from_secs(10);

pub(super) fn measure(folder: &Path, binary: &Path, plan: &Plan) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut add = |measure: String, limit_ms: f64, round: &mut dyn FnMut() -> Result<f64>| {
        eprintln!("{measure}");
        let row = Row::alone(&measure, &plan.repeat(|_| round())?);
        rows.push(row.with_bar(Bar::AtMost(limit_ms)));
        anyhow::Ok(())
    };
    let fast = |name: &str| Pool::start(&folder.join(name), binary, Link::Encrypted, POOL_MIB);
    let count = plan.scaled(VOLUMES);
    if plan.wants("the active server dies") {
        let mut pool = fast("fast")?;
        let luns = create(&pool, count)?;
        let measure = format!("the active server dies, a guest on each of {count} volumes, ms");
        add(measure, 5000.0, &mut || death_ms(&mut pool, &luns, &|| ()))?;
        drop(pool);

        let files = FailingFiles::mount(&folder.join("hard-disk"))?;
        let mut pool = Pool::start_on_failing_disk(&folder.join("slow"), binary, &files)?;
        let luns = create(&pool, count)?;
        for (used, luns, limit_ms) in [
            ("one", &luns[luns.len() - 1..], 6000.0),
            ("each", &luns, 25_000.0),
        ] {
            let measure = format!("the same on a disk of 8 ms, a guest on {used}, ms");
            add(measure, limit_ms, &mut || {
                let pause = death_ms(&mut pool, luns, &|| files.set_seek_time("b", SEEK_TIME));
                files.set_seek_time("b", Duration::ZERO);
                pause
            })?;
        }
    }
    if plan.wants("a switch with few volumes") {
        let mut pool = fast("switch")?;
        let lun = create(&pool, 3)?[0];
        add("a switch, ms".into(), 300.0, &mut || {
            pool.wait_until_well()?;
            switch_ms(&mut pool, lun, Duration::ZERO)
        })?;
        add(
            "a switch beside a frozen witness, ms".into(),
            3000.0,
            &mut || {
                pool.wait_until_well()?;
                pool.witness().pause(true)?;
                let pause = switch_ms(&mut pool, lun, HUNG_FOR);
                pool.witness().pause(false).and(pause)
            },
        )?;
    }
    if plan.wants("a switch away from a hung disk") {
        let files = FailingFiles::mount(&folder.join("hung-disk"))?;
        let mut pool = Pool::start_on_failing_disk(&folder.join("hung"), binary, &files)?;
        let lun = create(&pool, 3)?[0];
        add(
            "a switch away from a hung disk, ms".into(),
            3000.0,
            &mut || {
                pool.wait_until_well()?;
                pool.switch()?;
                pool.wait_until_well()?;
                files.set("b", Fault::Hangs);
                let pause = switch_ms(&mut pool, lun, HUNG_FOR);
                files.set("b", Fault::None);
                files.release("b", Release::Late);
                pause
            },
        )?;
    }
    Ok(rows)
}

fn guest_of(lun: Lun) -> String {
    format!("{GUEST}-{}", lun.number())
}

/// Creates volumes, each for a guest of its own.
fn create(pool: &Pool, count: u64) -> Result<Vec<Lun>> {
    let mut control = Control::connect(pool.active())?;
    let luns = control.create_volumes(0..count.try_into()?)?;
    let grant = |(number, id): (usize, u16)| {
        let lun = lun(id.into())?;
        control.ask(&json!({"op": "grant", "volume": format!("v{number}"), "initiator": guest_of(lun), "access": "rw"}))?;
        Ok(lun)
    };
    luns.into_iter().enumerate().map(grant).collect()
}

/// A guest that logs in again after each failure.
struct Writer {
    portal: SocketAddr,
    target: String,
    lun: Lun,
    session: Option<Session>,
}

impl Writer {
    fn start(pool: &Pool, lun: Lun) -> Result<Self> {
        let mut writer = Self {
            portal: pool.standby().portals()[0],
            target: pool.active().name().to_owned(),
            lun,
            session: None,
        };
        writer.write().map(|_| writer)
    }

    /// Returns how long it has taken until a write was acknowledged.
    fn write(&mut self) -> Result<Duration> {
        let begun = Instant::now();
        while let Err(error) = self.try_to_write() {
            ensure!(begun.elapsed() < LIMIT, "no write succeeds: {error:#}");
            std::thread::sleep(PACE);
        }
        Ok(begun.elapsed())
    }

    fn try_to_write(&mut self) -> Result<()> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => {
                let mut session = login(self.portal, &self.target, &guest_of(self.lun), 1)?;
                session.set_timeout(LIMIT);
                session.clear_unit_attentions(self.lun)?;
                session
            }
        };
        write_chunk(&mut session, self.lun, 0)?;
        self.session = Some(session);
        Ok(())
    }
}

/// Kills the server a, and returns the time until each guest has written. `at_death` runs just before.
fn death_ms(pool: &mut Pool, luns: &[Lun], at_death: &dyn Fn()) -> Result<f64> {
    if pool.active_name() != "a" {
        pool.wait_until_well()?;
        pool.switch()?;
    }
    pool.wait_until_well()?;
    let writers = luns.iter().map(|lun| Writer::start(pool, *lun));
    let writers = writers.collect::<Result<Vec<_>>>()?;
    at_death();
    let begun = Instant::now();
    pool.kill_active()?;
    std::thread::scope(|scope| {
        let guests = Vec::from_iter(
            writers
                .into_iter()
                .map(|mut it| scope.spawn(move || it.write())),
        );
        guests.into_iter().try_for_each(|it| joined(it).map(drop))
    })?;
    let pause = milliseconds(begun.elapsed());
    pool.start_standby().map(|()| pause)
}

/// The longest write during a switch. The guest has written for `before` by then.
fn switch_ms(pool: &mut Pool, lun: Lun, before: Duration) -> Result<f64> {
    let (mut writer, is_over) = (Writer::start(pool, lun)?, &AtomicBool::new(false));
    std::thread::sleep(before);
    let times = std::thread::scope(|scope| {
        let guest = scope.spawn(move || repeat_until(is_over, PACE, || writer.write()));
        let switched = pool.switch();
        is_over.store(true, Relaxed);
        switched.and(joined(guest))
    })?;
    Ok(milliseconds(times.into_iter().max().unwrap_or_default()))
}
