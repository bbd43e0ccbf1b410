//! If the pool says that it can do without a computer, then the guests are served without it.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_lite::future::or;
use random::Random;
use serde_json::json;
use simulated_kernel::{note, sleep};

use crate::faults::{break_links, freeze, prepare_maintenance};
use crate::guests::{self, Content, Place};
use crate::world::{Fault, Feature, Server, Site, World, eventually, items};

/// A standby's proof is valid for 5 s, so an earlier forecast may describe the past.
pub const PROOF_AGE: Duration = Duration::from_secs(6);
/// The manual gives the pool about 15 s to notice a slow link or witness.
const TIME_TO_NOTICE: Duration = Duration::from_secs(20);

pub async fn wait_until_served(world: &World) -> Result<()> {
    // The second site may have been switched off.
    for site in world
        .sites
        .iter()
        .filter(|site| site.servers.iter().any(|it| it.host.has_power()))
    {
        site.wait_until_open().await?;
    }
    guests::each_is_served(world).await
}

/// Takes the pool at its word, perhaps while one link has a lasting fault. No other fault may occur meanwhile.
pub async fn check(world: &World, site: &Site, random: &mut Random) -> Result<()> {
    let mut computers = Vec::from_iter(site.computers());
    random.shuffle(&mut computers);
    let handicap = random.one_in(3).then(|| {
        break_links(
            world,
            &computers[0].host,
            vec![computers[1].host.clone()],
            random,
        )
    });
    sleep(if handicap.is_some() {
        TIME_TO_NOTICE
    } else {
        PROOF_AGE
    })
    .await;
    let (Ok(()), Some(active)) = (guests::served(world).await, site.active().await) else {
        return Ok(());
    };
    let candidates = Vec::from_iter(site.servers.iter().chain(&site.witness).chain([active; 3]));
    let victim = *random.one_of(&candidates);
    // A broken link is a second fault.
    let _strict = handicap.is_none().then(|| guests::be_strict(world));
    if random.one_in(4) {
        let _feature = world.using(Feature::Maintenance);
        if prepare_maintenance(site, victim).await {
            let _fault = world.fault(Fault::Shutdown);
            victim.stop().await;
            serve_without(world, victim).await?;
        }
    } else {
        match survives_loss(site, victim).await {
            Ok(()) => lose(world, victim).await?,
            Err(reason) => note(format_args!("the pool promises nothing: {reason}")),
        }
    }
    Ok(())
}

/// What `server list` says about the loss of this computer.
pub async fn survives_loss(site: &Site, computer: &Server) -> Result<()> {
    let (op, name, promise) = match site.witness {
        Some(_) => ("machine-list", "name", "survives_loss"),
        None => ("head-list", "head", "automatic"),
    };
    let list = site.request(json!({"op": op})).await?;
    ensure!(
        items(&list).any(|it| it[name] == *computer.name && it[promise] == true),
        "{list}"
    );
    Ok(())
}

async fn lose(world: &World, victim: &Rc<Server>) -> Result<()> {
    let _fault = world.fault(Fault::PowerCut);
    victim.cut_power();
    serve_without(world, victim).await
}

async fn serve_without(world: &World, victim: &Rc<Server>) -> Result<()> {
    let _feature = world.using(Feature::Forecast);
    let promise = format!("the pool has said that it can do without {}", victim.name);
    note(&promise);
    wait_until_served(world).await.context(promise)?;
    victim.start();
    Ok(())
}

/// The witness stands still for 0.8 s in every 2.5 s, which the manual allows. Then the active server loses power.
pub async fn busy_witness(world: Rc<World>) -> Result<()> {
    let site = world.site();
    let witness = site.witness.as_ref().context("there is no witness")?;
    site.request(json!({"op": "volume-create", "name": "shared", "size_bytes": 1 << 20}))
        .await?;
    let _disk = guests::attach(&world, Place::new(0, "shared"), Content::default()).await;
    let stalls = async {
        loop {
            freeze(&world, witness, Duration::from_millis(800)).await;
            sleep(Duration::from_millis(1700)).await;
        }
    };
    let failover = async {
        sleep(PROOF_AGE).await;
        let active = &site.servers[0];
        eventually("a takeover is forecast", async || {
            survives_loss(site, active).await
        })
        .await?;
        let _strict = guests::be_strict(&world);
        lose(&world, active).await
    };
    or(failover, stalls).await?;
    witness
        .daemon()
        .context("the witness has stopped")?
        .resume();
    guests::finish(&world).await;
    Ok(())
}
