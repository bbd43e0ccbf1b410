//! One cell: the commands of a row meet a fault. Then the active server dies, and their effect is checked on the survivor.
//!
//! Guests write to a thick and a thin volume, and fence each other. One disk of each server is full. At one commit of the row's
//! commands, a computer, a disk or a cable is lost. Other cells have a slow standby, or no second site. The operator repeats a
//! command that has failed. A sound pool must keep forecasting its survival.

use std::fmt;
use std::rc::Rc;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use futures_lite::future::{or, pending, try_zip};
use simulated_kernel::{Notify, sleep};

use super::commands::{Promise, ROWS, Row, Step};
use super::fault::{LOSSES, Loss, count_commits, is_vote_moving, slow_standby};
use super::rack::Rack;
use crate::forecast::{PROOF_AGE, wait_until_served};
use crate::world::{Plan, Topology, World, eventually, items};
use crate::{guests, replica, sick};

/// The files that some commands name.
const FILES: [(&str, &[u8]); 2] = [
    ("/etc/secret", b"twelve-or-more\n"),
    ("/etc/image", &[7; 1 << 16]),
];
/// No command of a row makes more commits.
const MOST_COMMITS: u32 = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Column {
    NoFault,
    SlowStandby,
    NoSecondSite,
    /// One of [`LOSSES`], at the commit with this number.
    Loss(&'static (&'static str, Loss), u32),
}

/// A row of commands and a fault.
#[derive(Clone, Copy)]
pub struct Cell {
    row: &'static Row,
    column: Column,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.row.name)?;
        match self.column {
            Column::NoFault => Ok(()),
            Column::SlowStandby => f.write_str("/slow-standby"),
            Column::NoSecondSite => f.write_str("/no-second-site"),
            Column::Loss((name, _), commit) => write!(f, "/{name}@{commit}"),
        }
    }
}

impl FromStr for Cell {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self> {
        let rows = ROWS
            .iter()
            .filter(|it| name.starts_with(it.name))
            .map(Self::without_fault);
        let mut cells = rows
            .clone()
            .chain(rows.flat_map(|it| it.with_each_fault(MOST_COMMITS)));
        cells
            .find(|it| it.to_string() == name)
            .context("--table prints the names of the cells")
    }
}

impl Cell {
    pub(super) fn without_fault(row: &'static Row) -> Self {
        Self {
            row,
            column: Column::NoFault,
        }
    }

    /// The other cells of its row, whose commands make so many commits.
    pub(super) fn with_each_fault(self, commits: u32) -> Vec<Self> {
        let losses = LOSSES
            .iter()
            .flat_map(|loss| (1..=commits).map(move |it| Column::Loss(loss, it)));
        let columns = losses
            .chain([Column::SlowStandby])
            .chain((!self.row.has_second_site).then_some(Column::NoSecondSite));
        columns
            .filter(|_| self.row.meets_faults)
            .map(|column| Self { column, ..self })
            .collect()
    }

    pub(crate) fn plan(self) -> Plan {
        match self.row.has_second_site || self.column == Column::NoSecondSite {
            true => Plan::new(&[Topology::LocalDisks, Topology::Single]),
            false => Plan::new(&[Topology::LocalDisks]),
        }
    }

    pub(crate) async fn run(self, world: Rc<World>) -> Result<()> {
        let rack = &Rack::new(&world).await?;
        self.prepare(rack).await.context("preparing")?;
        sick::choose_hardware(&world);
        for step in self.row.steps {
            ensure!(
                step.check(rack).await.is_err(),
                "'{}' has its effect already",
                step.line
            );
        }
        let strict = (!self.is_second_fault()).then(|| guests::be_strict(&world));
        Box::pin(self.work(rack)).await?;
        for line in self.row.afterwards {
            eventually(line, async || rack.run(line).await).await?;
        }
        self.wait_for_redundancy(rack).await?;
        drop(strict);
        rack.lose_active_server().await?;
        for step in self
            .row
            .steps
            .iter()
            .filter(|_| self.row.afterwards.is_empty())
        {
            step.check(rack).await.context("after the failover")?;
        }
        Ok(())
    }

    /// Whether its fault takes away what its commands have left.
    fn is_second_fault(self) -> bool {
        matches!((self.row.promise, self.column), (Promise::GuestsUnless(faults), Column::Loss((name, _), _)) if faults.contains(name))
    }

    async fn prepare(self, rack: &Rack) -> Result<()> {
        for computer in rack.world.computers() {
            for (path, content) in FILES {
                computer.host.create_file(path, content);
            }
        }
        rack.wait_until_sound().await?;
        if self.column == Column::NoSecondSite {
            replica::pair(rack.site(), &rack.world.sites[1]).await?;
            for line in [
                "volume create copied --size 2M --thin",
                "replica create copied --to west",
                "replica sync copied",
            ] {
                rack.run(line).await?;
            }
            rack.computer("x").cut_power();
        }
        for line in self.row.before.iter().copied().flatten() {
            rack.run(line).await?;
        }
        self.wait_for_redundancy(rack).await
    }

    async fn wait_for_redundancy(self, rack: &Rack) -> Result<()> {
        if self.row.promise != Promise::Guests {
            return rack.wait_until_sound().await;
        }
        eventually("the volumes are good", async || {
            let volumes = rack.ask("volume-list").await?;
            ensure!(
                items(&volumes).all(|it| it["health"] == "good"),
                "{volumes}"
            );
            Ok(())
        })
        .await?;
        sleep(PROOF_AGE).await;
        Ok(())
    }

    /// Runs the commands and the fault.
    async fn work(self, rack: &Rack) -> Result<()> {
        let _slow = (self.column == Column::SlowStandby).then(|| slow_standby(rack));
        let (is_done, done) = (std::cell::Cell::new(false), Notify::default());
        let commands = async {
            for step in self.row.steps {
                step.carry_out(
                    rack,
                    self.column != Column::NoFault && self.column != Column::NoSecondSite,
                )
                .await?;
            }
            is_done.set(true);
            done.notify();
            Ok(())
        };
        let fault = async {
            let commit = if let Column::Loss(_, commit) = self.column {
                commit
            } else {
                MOST_COMMITS
            };
            let end = done.until(|| is_done.get().then_some(Ok(())));
            or(
                or(count_commits(rack, commit), self.watch_forecast(rack)),
                end,
            )
            .await?;
            match self.column {
                Column::Loss((_, loss), _) => {
                    let may_detach = matches!(self.row.promise, Promise::GuestsUnless(_));
                    loss.during(rack, may_detach, self.outlast_fault(rack))
                        .await
                }
                _ => Ok(()),
            }
        };
        try_zip(commands, fault).await?;
        wait_until_served(&rack.world).await
    }

    async fn outlast_fault(self, rack: &Rack) -> Result<()> {
        // A gap of `limits.md`: the pool waits for the server that has two of its four votes.
        let has_lost_votes = matches!(
            self.column,
            Column::Loss((_, Loss::Computer("a") | Loss::Cable("a")), _)
        ) && is_vote_moving(rack);
        if !self.is_second_fault() && !has_lost_votes {
            return rack.let_guests_work().await;
        }
        sleep(Duration::from_secs(10)).await;
        Ok(())
    }

    /// Returns only if a sound pool stops forecasting its survival.
    async fn watch_forecast(self, rack: &Rack) -> Result<()> {
        if self.row.promise != Promise::Forecast || self.column == Column::SlowStandby {
            return pending().await;
        }
        loop {
            sleep(Duration::from_millis(250)).await;
            // The whole move may happen while the request waits for the pool's lock.
            let mut was_moving = false;
            let watch_vote = async {
                loop {
                    was_moving |= is_vote_moving(rack);
                    sleep(Duration::from_millis(1)).await;
                }
            };
            let forecast = futures_lite::future::or(watch_vote, rack.forecasts_survival()).await;
            // While a vote moves, the pool does need that server, and must say so.
            let says_so = |error: &anyhow::Error| error.to_string().contains("no majority");
            if !((was_moving || is_vote_moving(rack)) && forecast.as_ref().is_err_and(says_so)) {
                forecast.context("a sound pool forecasts no survival")?;
            }
        }
    }
}

impl Step {
    /// A command that has succeeded must have its effect. One that a fault `may_fail` is repeated until it has.
    async fn carry_out(&self, rack: &Rack, may_fail: bool) -> Result<()> {
        let mut result = rack.run(self.line).await;
        if !may_fail {
            result = Ok(result?);
        }
        eventually("a command has its effect", async || {
            let effect = self.check(rack).await;
            if effect.is_err() && result.is_err() {
                result = rack.run(self.line).await;
            }
            effect
        })
        .await
        .with_context(|| {
            format!(
                "{:#}",
                result.err().unwrap_or(Error::msg("it has succeeded"))
            )
        })
    }

    async fn check(&self, rack: &Rack) -> Result<()> {
        let shown = rack.run(self.query).await?.to_string().replace('"', "'");
        let is_right = |text: &str| {
            text.strip_prefix('!')
                .map_or_else(|| shown.contains(text), |it| !shown.contains(it))
        };
        let Self {
            line, query, shows, ..
        } = self;
        ensure!(
            shows.split(' ').all(is_right),
            "after '{line}', '{query}' must show {shows}: {shown}"
        );
        Ok(())
    }
}
