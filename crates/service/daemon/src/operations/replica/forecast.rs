//! Checks in advance whether a switch of sites or a promotion would work. A periodic *forecast* finds what this site lacks to
//! serve a group, and health reports that. Before a switch, this file also tests that the other site can connect to this one. It
//! also warns if clones need more space as replicas.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::failure::Failure;
use api::size::HumanSize;
use daemon_process::timer::{Next, Task};
use replication::{Frame, Group, Lack, LackLevel, Peer, Reply, Request, SiteRole};
use volume_manager::pool::thin;

use super::ReplicaOps;

/// The least time between two forecasts of a group.
const PAUSE: Duration = Duration::from_secs(5);
/// The pause between two rounds of forecasts is this many times the duration of the last round.
const REST: u32 = 20;
/// The timeout for the test call back to the site that plans a switch.
const PROBE_PATIENCE: Duration = Duration::from_secs(10);

impl ReplicaOps {
    /// Starts the periodic forecasts. They have their own task, so that their waiting for the pool does not delay transfers.
    pub(super) fn start_forecasts(self: &Arc<Self>) -> std::io::Result<()> {
        let this = Arc::clone(self);
        self.timer
            .add(Task::Promotions, Next::After(Duration::ZERO), move |_| {
                let begun = Instant::now();
                for group in this.replicator.groups() {
                    if group.role != SiteRole::Primary
                        && let Ok(_pool) = this.locks.shared()
                        && let Err(failure) = this.forecast(&group.name)
                    {
                        daemon_process::timer::report(&failure);
                    }
                }
                Next::After((begun.elapsed() * REST).clamp(PAUSE, PAUSE * REST))
            })
    }

    fn forecast(&self, name: &str) -> Result<(), Failure> {
        let name = name.to_owned();
        self.replicate(async move |it| {
            it.forecast(&name).await;
            Ok(())
        })
    }

    /// Checks with both sites that the group could be switched to the other site. Returns warnings about what that site lacks,
    /// and about volumes that would stay here.
    pub(super) fn plan_switch(&self, group: &Group) -> Result<Vec<String>, Failure> {
        group.check_primary().map_err(super::failure)?;
        let (name, client) = (group.name.clone(), self.client(&group.name, &group.site)?);
        let lacks = self.replicate(async move |it| {
            let lacks = it.ask_lacks(&name, &WithWayBack(client)).await?;
            it.plan_switch(&*it.group(&name)?)?;
            Ok(lacks)
        })?;
        let warning = |it: &Lack| format!("at site {}: {}", group.site, it.what);
        let left_out = self.replicator.left_out(group).into_iter().map(|it| {
            format!(
                "volume {it} is not in the group, and stays here (add it with '{}')",
                advice::command!("replica set {} --add {}", group.name, it)
            )
        });
        Ok(lacks.iter().map(warning).chain(left_out).collect())
    }

    /// The fence domain of this name, as another site has last sent it.
    pub(in crate::operations) fn received_domain(
        &self,
        name: &str,
    ) -> Option<Arc<fencing::Domain>> {
        let groups = self.replicator.groups().into_iter();
        let mut domains = groups.filter_map(|it| Some(it.domain.as_ref()?.domain.clone()));
        domains.find(|it| it.name == name).map(Arc::new)
    }

    /// Names the members of a group's domain that could not use `fence_ringfence` at this site.
    pub(super) fn certificate_warning(&self, group: &Group) -> Option<String> {
        let domain = &group.domain.as_ref()?.domain;
        let holders = self.domains.holders_in(domain);
        let has_one = |member: &&String| {
            let mut holders = holders.iter();
            holders.any(|it| it.member == **member && !it.certificates.is_empty())
        };
        let lacking = Vec::from_iter(domain.members.keys().filter(|it| !has_one(it)));
        // Do not warn if the daemon was started with its own TLS files, which `can_ask_servers` shows. The operator then uses an
        // external CA, and the pool does not know which members have a certificate.
        let first = lacking
            .first()
            .filter(|_| !self.domains.can_ask_servers())?;
        Some(format!(
            "if the cluster uses fence_ringfence, it cannot fence at this site: {} got no certificate from it (run '{}' here, for each)",
            api::names::first_few(lacking.iter().map(|it| it.as_str())),
            advice::command!("client pacemaker {} --domain {}", first, domain.name)
        ))
    }

    /// Returns a warning if thin volumes of the group share chunks. Replicas share none, so the other site needs more space.
    pub(super) fn sharing_warning(&self, group: &Group) -> Result<Option<String>, Failure> {
        let records = Vec::from_iter(self.replicator.volumes(group).iter().map(|it| it.record()));
        let pool = Arc::clone(&self.pool);
        let (here_bytes, there_bytes) = self.threads.run(move || async move {
            let (mut counted, mut here_bytes, mut there_bytes) = (BTreeSet::new(), 0u64, 0u64);
            for record in &records {
                let Some(thin) = record.thin.filter(|_| !counted.contains(&record.uuid)) else {
                    continue;
                };
                // Skip a family of thin volumes whose tables cannot be read. The health check reports that problem.
                let Ok(family) = thin::map(&pool).usage(thin.branch).await else {
                    continue;
                };
                let readers = records.iter().filter_map(|it| family.readers.get(&it.uuid));
                let mapped_bytes: u64 = readers.map(|it| it.mapped_bytes).sum();
                if mapped_bytes > family.stored_bytes {
                    here_bytes += family.stored_bytes;
                    there_bytes += mapped_bytes;
                }
                counted.extend(family.readers.keys().copied());
            }
            (here_bytes, there_bytes)
        })?;
        Ok((there_bytes > 0).then(|| {
            format!(
                "replicas share no data: clones and their templates take {} here, and will take {} at site {}, for each copy",
                HumanSize(here_bytes),
                HumanSize(there_bytes),
                group.site
            )
        }))
    }
}

/// A client whose requests also ask the other site to test that it can call this site.
struct WithWayBack(sites::Client);

impl Peer for WithWayBack {
    async fn call(&self, mut request: Request, frames: Vec<Frame>) -> Result<Reply, String> {
        request.tests_way_back = true;
        self.0.call(request, frames).await
    }
}

/// Tests whether this site can connect to `site`, which plans to hand a group over to it. A failure is reported only as a note
/// and does not block the switch, because `site` needs an open port only if it is to receive data later.
pub(super) async fn test_way_back(
    client: &sites::Client,
    site: &str,
    probe: Request,
) -> Option<Lack> {
    let called = reactor::timeout(PROBE_PATIENCE, client.call(probe, Vec::new())).await;
    let why = match called {
        Ok(reply) => reply.err()?,
        Err(_) => format!("site {site} does not answer"),
    };
    Some(Lack {
        level: LackLevel::Note,
        what: format!(
            "it can neither replicate nor switch back: {why}. Open the port of site {site} with 'ringfence site listen', and run \
             '{}' at the other site",
            advice::command!("site set {} --address HOST:PORT", site)
        ),
    })
}
