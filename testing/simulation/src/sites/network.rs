//! The network between the sites. It loses requests and replies, and delivers some requests long after their sender has given up.

use std::rc::Rc;

use block::simulation::spawn;
use replication::{Caller, Frame, Peer, Reply, Request};

use super::Plant;
use super::life::Life;

/// The longest time for which a request is held up.
const LATE_US: u64 = 120_000_000;

/// The way to the site with this number.
pub struct Way(pub Rc<Life>, pub usize);

impl Peer for Way {
    async fn call(&self, request: Request, mut frames: Vec<Frame>) -> Result<Reply, String> {
        let Way(life, to) = self;
        let trouble = (!life.is_calm.get() && life.rarely(life.plan.trouble_one_in))
            .then(|| life.chance(0..3));
        let (is_lost, is_late) = (trouble == Some(0), trouble == Some(1));
        if life.plan.plant == Some(Plant::LostFrame) && life.rarely(4) {
            frames.pop();
        }
        let (carrier, to) = (life.clone(), *to);
        let delivery = spawn(async move {
            carrier
                .doze(if is_late {
                    LATE_US
                } else {
                    carrier.plan.latency_us
                })
                .await;
            let (site, caller) = (
                carrier.site(to),
                Caller {
                    site: "other".to_owned(),
                    quota_bytes: None,
                },
            );
            let kind = request.kind();
            let answering = async {
                match site.replicator.answer(&caller, request, frames).await {
                    Reply::Busy(why) => Err(Refusal(Reply::Busy(why))),
                    refusal @ Reply::RefusedFor(..) => Err(Refusal(refusal)),
                    reply => Ok(reply),
                }
            };
            let answered = if is_lost {
                None
            } else {
                site.until_crash(carrier.attempt(&site, kind, answering))
                    .await
            };
            answered.map(|reply| reply.unwrap_or_else(|refusal| refusal.0))
        });
        let reply = if is_late { None } else { delivery.await };
        life.doze(life.plan.latency_us).await;
        reply
            .filter(|_| trouble.is_none())
            .ok_or_else(|| "the connection has failed".to_owned())
    }
}

struct Refusal(Reply);

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.0)
    }
}
