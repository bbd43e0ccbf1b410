//! The group as its operator knows it, and who may see its volumes.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::guests::{self, Content, Disk, Place, Visitor, insist};
use crate::world::{Feature, Reply, Site, World};

/// The name of the group, and of its fence domain.
pub const NAME: &str = "far";
pub const VOLUMES: [&str; 2] = ["table", "journal"];

pub struct Group {
    pub world: Rc<World>,
    pub disks: Vec<Disk>,
    /// The site at which the guests work.
    pub primary: usize,
    /// The receiver's last point is not older than this.
    pub synced: Duration,
    /// The oldest point of the second site.
    pub first_point: Option<Value>,
    pub has_moved: bool,
    has_domain: bool,
    /// It always has access at the site that serves.
    insider: Visitor,
    /// It is fenced now and then, and no promotion names it.
    outsider: Visitor,
    pub is_outsider_fenced: bool,
    commits: Cell<u64>,
}

pub async fn pair(first: &Site, second: &Site) -> Result<()> {
    let addresses = |site: &Site| {
        Vec::from_iter(
            site.servers
                .iter()
                .map(|it| format!("{}:3265", it.host.addresses()[0])),
        )
    };
    let invite = json!({"op": "site-invite", "name": first.name, "advertise": addresses(second)});
    let invitation = second.request(invite).await?["invitation"].take();
    let add = json!({"op": "site-add", "name": second.name, "invitation": invitation, "advertise": addresses(first)});
    Ok(first.request(add).await.map(drop)?)
}

impl Group {
    /// Pairs the sites, and creates the group at the first one. Its disks are paused.
    pub async fn create(world: &Rc<World>, checksums: bool) -> Result<Self> {
        let (site, random) = (world.site(), &mut world.random());
        world.uses(Feature::Replication);
        pair(site, &world.sites[1]).await.context("pairing")?;
        let [insider, outsider] = ["insider", "outsider"].map(|it| Visitor::new(world, it));
        let mut disks = Vec::new();
        for name in VOLUMES {
            let create = json!({
                "op": "volume-create", "name": name, "size_bytes": 2 << 20, "thin": random.one_in(2), "checksums": checksums,
                "writes": "durable", "grants": {insider.initiator_name(): "rw", outsider.initiator_name(): "rw"},
            });
            site.request(create).await?;
            let disk = guests::attach_paused(world, Place::new(0, name), Content::default()).await;
            disk.keep_out_of_domains();
            disks.push(disk);
        }
        let mut create = json!({
            "op": "replica-create", "name": NAME, "site": world.sites[1].name, "every": "1m", "thin": random.one_in(2),
            "compress": random.one_in(2), "rate_bytes_per_second": random.one_of(&[0, 300_000]),
        });
        let has_domain = random.one_in(2);
        if has_domain {
            let member = |it: &Visitor| json!({"initiators": [it.initiator_name()], "votes": 1, "methods": ["reservation"]});
            let members = json!({"insider": member(&insider), "outsider": member(&outsider)});
            site.request(json!({"op": "domain-create", "name": NAME, "volumes": VOLUMES, "members": members})).await?;
            create["domain"] = json!(NAME);
            // The guests write to these volumes without being members, so that no fence interrupts them.
            world.expect_problem(&format!("member-missing:{NAME}"));
        } else {
            create["volumes"] = json!(VOLUMES);
        }
        site.request(create).await?;
        Ok(Self {
            world: Rc::clone(world),
            disks,
            primary: 0,
            synced: Duration::ZERO,
            first_point: None,
            has_moved: false,
            has_domain,
            insider,
            outsider,
            is_outsider_fenced: false,
            commits: Cell::default(),
        })
    }

    pub fn receiver(&self) -> usize {
        1 - self.primary
    }

    pub async fn ask(&self, site: usize, request: Value) -> Reply {
        self.world.sites[site].request(request).await
    }

    pub async fn insist(&self, site: usize, request: Value) -> Value {
        insist(&self.world, &request.to_string(), async || {
            self.ask(site, request.clone()).await
        })
        .await
    }

    /// The group at a site, after a commit. That decides each earlier command whose answer was lost.
    pub async fn settled(&self, site: usize) -> Value {
        self.commits.set(self.commits.get() + 1);
        let keep = format!("{}m", 1440 + self.commits.get());
        self.insist(
            site,
            json!({"op": "replica-set", "name": NAME, "keep": keep}),
        )
        .await
    }

    /// How a promotion names the insider.
    pub fn insider_name(&self) -> String {
        match self.has_domain {
            true => "insider".to_owned(),
            false => self.insider.initiator_name(),
        }
    }

    /// Fences the outsider, or lets it in again.
    pub async fn change_fence(&mut self) {
        self.is_outsider_fenced ^= true;
        let request = match (self.has_domain, self.is_outsider_fenced) {
            (true, true) => {
                json!({"op": "fence", "domain": NAME, "member": "outsider", "wait_ms": 20_000})
            }
            (true, false) => json!({"op": "unfence", "domain": NAME, "member": "outsider"}),
            (false, is_fenced) => json!({
                "op": "grant", "volume": VOLUMES[0], "initiator": self.outsider.initiator_name(),
                "access": if is_fenced { "none" } else { "rw" },
            }),
        };
        self.insist(self.primary, request).await;
    }

    /// A site that does not serve the group shows not even an identity.
    pub async fn check_hidden(&self, site: usize) -> Result<()> {
        let place = Place::new(site, VOLUMES[self.world.random().index(VOLUMES.len())]);
        let sight = self.insider.visit(&self.world, &place).await;
        ensure!(
            !sight.identity && !sight.data,
            "an initiator gets {sight:?} of replica {place} at site {site}"
        );
        Ok(())
    }

    /// The site that serves lets in who is not fenced, and nobody else.
    pub async fn check_access(&self) -> Result<()> {
        let place = &Place::new(self.primary, VOLUMES[0]);
        let admitted = if self.is_outsider_fenced {
            &self.insider
        } else {
            &self.outsider
        };
        insist(&self.world, "a read without a fence", async || {
            let sight = admitted.visit(&self.world, place).await;
            (sight.identity && sight.data)
                .then_some(())
                .ok_or(format!("{sight:?}"))
        })
        .await;
        ensure!(
            !self.is_outsider_fenced || !self.outsider.visit(&self.world, place).await.data,
            "a fenced initiator reads {place} at site {}",
            self.primary
        );
        Ok(())
    }
}
