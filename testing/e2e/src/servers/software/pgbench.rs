//! pgbench as a client outside the guests. Its output lists each transaction that the database has acknowledged.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tools::guest_image::Image;
use tools::process::{Background, command, run_within};

use super::lab::Scene;
use crate::servers::lab::eventually;
use crate::vm::guest::Guest;

const TRANSFER: &str = include_str!("../../../vm/cluster/transfer.sql");
const DATABASE: &str =
    "host=10.79.0.51,10.79.0.52 connect_timeout=20 user=bench password=bench dbname=bench";
const PROGRAMS: &str = "/usr/lib/postgresql/17/bin";
/// So many new commits show that the database works.
const PROGRESS: usize = 50;

/// The IDs of transactions.
pub type Ids = BTreeSet<u64>;

/// All runs of pgbench against one database.
pub struct Bench {
    folder: PathBuf,
    /// Earlier runs are never stopped, so that a commit by a fenced guest would be counted.
    runs: Vec<Background>,
}

impl Bench {
    /// Its files go to `folder`.
    pub fn new(folder: PathBuf) -> Result<Self> {
        std::fs::write(folder.join("transfer.sql"), TRANSFER)?;
        Ok(Self {
            folder,
            runs: Vec::new(),
        })
    }

    /// Creates the user and the tables. The database runs in the guest `index`.
    pub fn create_tables(&self, scene: &mut Scene, index: usize) -> Result<()> {
        scene.guests[index].ok(&as_postgres(
            "psql -c \"create user bench password 'bench'\" -c 'create database bench owner bench'",
        ))?;
        run_within(
            &mut self.pgbench(scene, "--initialize")?,
            Duration::from_secs(600),
        )
        .map(drop)
    }

    /// Runs the program of the guests' image, so that this computer needs no PostgreSQL.
    fn pgbench(&self, scene: &Scene, options: &str) -> Result<Command> {
        let script = format!(
            "exec < \"$1/transfer.sql\" && mount -o ro,noload \"$0\" \"$1\" && \
             LC_ALL=C exec chroot \"$1\" {PROGRAMS}/pgbench {options} '{DATABASE}'"
        );
        let mut pgbench = command("unshare", ["--mount", "sh", "-c", &script]);
        pgbench
            .arg(Image::obtain_debian_13()?.root)
            .arg(&self.folder);
        Ok(scene.pool.network.hub().inside(&pgbench))
    }

    /// Connects new clients, and waits for their commits.
    pub fn connect(&mut self, scene: &Scene) -> Result<()> {
        let options = "--no-vacuum --file - --protocol prepared --client 2 --rate 1 --time 86400";
        self.runs.push(Background::start(
            &self.pgbench(scene, options)?,
            &self.folder.join("output"),
        )?);
        self.wait_for_commits()
    }

    /// Waits for further commits.
    pub fn wait_for_commits(&self) -> Result<()> {
        let (before, run) = (
            self.acknowledged()?.len(),
            self.runs.last().context("a run of pgbench")?,
        );
        eventually("pgbench to commit", || {
            ensure!(
                self.acknowledged()?.len() >= before + PROGRESS,
                "{}",
                run.log_tail()
            );
            Ok(())
        })
    }

    /// The errors that the clients have had.
    pub fn errors(&self) -> Result<Vec<String>> {
        Ok(self
            .output()?
            .lines()
            .filter(|it| it.contains("error:"))
            .map(str::to_owned)
            .collect())
    }

    /// What the database has acknowledged until now.
    pub fn acknowledged(&self) -> Result<Ids> {
        let output = self.output()?;
        let ids = output
            .split_inclusive('\n')
            .filter_map(|it| it.strip_suffix('\n')?.split_once("acknowledged "));
        ids.map(|(_, id)| Ok(id.parse()?)).collect()
    }

    fn output(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self.folder.join("output"))?)
    }
}

/// A command of the shell that runs one of PostgreSQL's programs as its owner.
pub fn as_postgres(line: &str) -> String {
    format!("runuser -u postgres -- {PROGRAMS}/{line}")
}

/// The database in a guest has these transactions, has no transaction in part, and `pg_amcheck` finds no damage.
pub fn verify(guest: &mut Guest, acknowledged: &Ids) -> Result<()> {
    let mut ask = |query: &str| guest.ok(&as_postgres(&format!("psql -At bench -c '{query}'")));
    let stored = ask("select filler from pgbench_history")?;
    let stored: Ids = stored
        .split_whitespace()
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    let lost = Vec::from_iter(acknowledged.difference(&stored));
    ensure!(
        lost.is_empty(),
        "acknowledged transactions are lost: {lost:?}"
    );
    let sums = ask(
        "select sum(delta) from pgbench_history union select sum(abalance) from pgbench_accounts \
         union select sum(tbalance) from pgbench_tellers union select sum(bbalance) from pgbench_branches",
    )?;
    ensure!(
        sums.lines().count() == 1,
        "the sums of the tables differ:\n{sums}"
    );
    guest
        .ok(&as_postgres(
            "pg_amcheck --install-missing --heapallindexed bench",
        ))
        .map(drop)
}
