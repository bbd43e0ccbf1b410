//! The API as a tenant sees it.
//!
//! A request is refused unless the module `requests` lists it. The names in a request get the tenant's prefix, so the request
//! cannot name another tenant's objects. The daemon carries it out as it would for the provider. Then the module `answers`
//! removes other tenants' objects, the prefix, and all information about devices from the reply.

mod answers;
mod feed;
mod limits;
mod overview;
mod requests;
mod space;

use api::commands::{self, Request};
use api::events::Operator;
use api::failure::{Code, Failure, FailureKind};
use api::model::{Job, JobEnd, JobKind, JobOutcome, Warnings};
use api::protocol::{Answer, Command, Frame, Handler, NoFrames, Reply, Sink};
use api::protocol::{JobChoice, JobScope};

use crate::Tenants;
pub(crate) use feed::TenantFeed;

/// The context in which one request of a tenant is handled.
struct View<'a> {
    tenants: &'a Tenants,
    daemon: &'a dyn Handler,
    name: &'a str,
    operator: &'a Operator,
}

/// Forwards a job's progress to the tenant's client, with the tenant's prefix removed from the volume name. Drops all other
/// frames.
struct Progress<'a>(&'a mut dyn Sink);

impl Sink for Progress<'_> {
    fn send(&mut self, frame: &Frame) -> std::io::Result<()> {
        let Frame::Progress(mut progress) = frame.clone() else {
            return Ok(());
        };
        answers::shorten(&mut progress.volume);
        self.0.send(&Frame::Progress(progress))
    }

    fn is_gone(&self) -> bool {
        self.0.is_gone()
    }
}

impl Tenants {
    /// Has `daemon` carry out a request of the tenant `name`.
    ///
    /// # Errors
    /// The failure, as far as the tenant may know it.
    pub fn carry_out(
        &self,
        daemon: &dyn Handler,
        name: &str,
        request: Request,
        operator: &Operator,
        sink: &mut dyn Sink,
    ) -> Result<Answer, Failure> {
        let is_own_token = matches!(operator, Operator::Token { token, .. } if api::names::tenant::of(token).is_some());
        if self.get(name)?.record.is_suspended
            && is_own_token
            && !requests::is_for_suspended(request.without_key())
        {
            return Err(Failure::refused(
                "the tenant is suspended, so it can only read its state, fence, set a grant to none, and remove grants, tokens and accounts",
            )
            .with_code(Code::NotPermitted)
            .advise("ask your provider"));
        }
        let view = View {
            tenants: self,
            daemon,
            name,
            operator,
        };
        view.carry_out(request, sink)
            .map_err(|failure| answers::failure(name, failure))
    }
}

impl View<'_> {
    /// The tenant's own settings and usage, without the names of its devices.
    fn own_tenant(&self) -> Result<api::model::Tenant, Failure> {
        Ok(api::model::Tenant {
            on: Vec::new(),
            ..self.tenants.show(self.name)?
        })
    }

    /// Runs `command` on the daemon, and returns the unfiltered reply. The names in `command` must have the tenant's prefix.
    fn ask<C: Command>(&self, command: C) -> Result<C::Reply, Failure> {
        Reply::from_answer(
            self.daemon
                .handle(command.into(), self.operator, &mut NoFrames)?,
        )
    }

    /// Runs `command` on the daemon, and returns only what the tenant may see of the reply. The names in `command` must have the
    /// tenant's prefix.
    fn seen<C: Command>(&self, command: C) -> Result<C::Reply, Failure> {
        self.shown(self.ask(command)?)
    }

    /// What the tenant may see of a reply.
    fn shown<T: Reply>(&self, reply: T) -> Result<T, Failure> {
        T::from_answer(self.answer(reply.into_answer())?)
    }

    fn carry_out(&self, mut request: Request, sink: &mut dyn Sink) -> Result<Answer, Failure> {
        let (tenants, name, by) = (self.tenants, self.name, self.operator);
        if requests::takes_room(request.without_key())
            && let Err(no_room) = tenants.check_room()
        {
            // The pool's configuration has no room for a new request. But a retry with a known idempotency key must still get the
            // answer to its first attempt.
            let Request::Keyed(keyed) = &mut request else {
                return Err(no_room);
            };
            keyed.only_if_known = true;
            self.translate(request.without_key_mut())?;
            return match self.daemon.handle(request, by, &mut Progress(sink)) {
                Err(failure) if failure.kind == FailureKind::NotFound => Err(no_room),
                answer => self.answer(answer?),
            };
        }
        Ok(match request {
            Request::Status(_) => self.status()?.into_answer(),
            Request::Health(_) => self
                .health(&self.own_tenant()?, &self.volumes()?)?
                .into_answer(),
            Request::PoolShow(_) => self
                .pool(self.own_tenant()?, &self.volumes()?)?
                .into_answer(),
            Request::PoolSpace(_) => self
                .space(&self.own_tenant()?, &self.volumes()?)?
                .into_answer(),
            Request::Overview(it) => self.overview(it.cursor.as_deref())?.into_answer(),
            Request::History(it) => self.history(it)?.into_answer(),
            Request::Load(_) => self.load().into_answer(),
            Request::Metrics(metrics) => {
                self.metrics(metrics.format, metrics.without)?.into_answer()
            }
            Request::Events(events) => self.events(events, sink)?.into_answer(),
            Request::TenantList(_) => vec![self.own_tenant()?].into_answer(),
            Request::TenantShow(show) if show.name == name => self.own_tenant()?.into_answer(),
            Request::TenantShow(_) | Request::AsTenant(_) => {
                return Err(Failure::not_found("there is no such tenant"));
            }
            Request::TokenList(_) => self.answer(tenants.tokens(name)?.into_answer())?,
            Request::TokenAdd(add) => {
                self.answer(tenants.add_token(name, &add, by)?.into_answer())?
            }
            Request::TokenRemove(remove) => {
                tenants.remove_token(name, &remove.name, by)?.into_answer()
            }
            Request::ChapList(_) => tenants.accounts(name)?.into_answer(),
            Request::ChapAdd(add) => tenants.add_accounts(name, add, by)?.into_answer(),
            Request::ChapRemove(remove) => {
                tenants.remove_account(name, remove.user, by)?.into_answer()
            }
            Request::Warnings(about) => self.warnings(*about.request)?.into_answer(),
            Request::JobShow(show) => self
                .job(&show.volume, JobChoice(show.job.as_deref()))?
                .into_answer(),
            Request::JobEnded(ended) => {
                vec![self.job_end(&ended.volume, JobChoice(ended.job.as_deref()))?].into_answer()
            }
            Request::JobWait(wait) => wait
                .jobs
                .into_iter()
                .map(|job| self.wait(job, sink))
                .collect::<Result<Vec<_>, _>>()?
                .into_answer(),
            Request::GrantsOfAll(all) => {
                let own = self.seen(commands::GrantsOfAll::default())?;
                api::page::page(own, |of| of.volume.clone(), all.after.as_deref(), all.limit)?
                    .into_answer()
            }
            _ => {
                self.translate(request.without_key_mut())?;
                self.pay(request.without_key(), sink)?;
                self.answer(self.daemon.handle(request, by, &mut Progress(sink))?)?
            }
        })
    }

    fn warnings(&self, mut request: Request) -> Result<Warnings, Failure> {
        match request {
            Request::ChapAdd(_) | Request::ChapRemove(_) => {
                request = request.as_tenant(Some(self.name));
            }
            _ => self.translate(&mut request)?,
        }
        let (request, prefix) = (Box::new(request), format!("{}/", self.name));
        let Warnings(all) = self.ask(commands::Warnings { request })?;
        Ok(Warnings(
            all.iter().map(|it| it.replace(&prefix, "")).collect(),
        ))
    }

    /// Finds a current job on a volume of the tenant. Jobs that move or compare copies are hidden, because they are the
    /// provider's.
    fn job(&self, volume: &str, choice: JobChoice<'_>) -> Result<Job, Failure> {
        self.ask(commands::VolumeShow {
            name: self.full(volume)?,
        })?;
        let mut jobs = self.current_jobs()?;
        jobs.retain(|job| job.volume == volume);
        choice.among(jobs, false)?.ok_or_else(|| no_job(volume))
    }

    fn current_jobs(&self) -> Result<Vec<Job>, Failure> {
        let show = Some(JobScope::Current);
        self.seen(commands::JobList { show })
    }

    fn job_end(&self, volume: &str, choice: JobChoice<'_>) -> Result<JobEnd, Failure> {
        if self.job(volume, choice).is_ok() {
            return Err(
                Failure::refused(format!("the job of volume {volume} has not finished"))
                    .with_code(Code::TryAgain),
            );
        }
        let ends = self
            .seen(commands::JobEnded {
                job: choice.0.map(str::to_owned),
                volume: self.full(volume)?,
            })
            .unwrap_or_default();
        ends.into_iter()
            .find(|end| end.job.is_for_tenants())
            .ok_or_else(|| no_job(volume))
    }

    /// Waits for a job of the tenant. The daemon finds a job by its ID alone, so the ID is passed on only if the job is the
    /// tenant's.
    fn wait(
        &self,
        mut job: api::protocol::JobName,
        sink: &mut dyn Sink,
    ) -> Result<JobEnd, Failure> {
        let unknown = JobEnd {
            volume: job.volume.clone(),
            job: JobKind::Unknown,
            outcome: JobOutcome::Unknown,
            reason: Some("there is no such job".to_owned()),
        };
        let choice = JobChoice(Some(&job.id));
        if !self
            .job(&job.volume, choice)
            .is_ok_and(|running| running.id == job.id)
        {
            let ended = self.job_end(&job.volume, choice);
            return Ok(ended
                .or_else(|_| self.job_end(&job.volume, JobChoice(None)))
                .unwrap_or(unknown));
        }
        job.volume = self.full(&job.volume)?;
        let answer = self.daemon.handle(
            commands::JobWait { jobs: vec![job] }.into(),
            self.operator,
            &mut Progress(sink),
        )?;
        Ok(Vec::<JobEnd>::from_answer(self.answer(answer)?)?
            .pop()
            .unwrap_or(unknown))
    }
}

fn no_job(volume: &str) -> Failure {
    Failure::not_found(format!("no job is in progress on volume {volume}"))
}
