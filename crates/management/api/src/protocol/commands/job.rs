//! Commands on jobs.

use crate::model::{self};
use crate::protocol::arguments::{JobAction, JobName};
use crate::protocol::command::commands;

commands! { $
    /// Lists the jobs by LUN.
    JobList {
        /// Which jobs. Without this, the kinds `zero`, `rollback`, `verify`, `send` and `receive` are left out.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        show: Option<crate::protocol::JobScope>,
    } -> Vec<model::Job>,
    route: GET "/jobs", role: Read, runs_on: Serving;

    /// Lists the current jobs, with the work on a device or on the pool as one job.
    JobListCombined {} -> Vec<model::Job>,
    route: GET "/combined-jobs", role: Read, runs_on: Serving, rules: { fn link_version(&self) -> u8 { 4 } };

    /// Shows the job of a volume.
    JobShow {
        /// The volume.
        volume: String,
        /// Which of its jobs: a kind, an ID, or `any`. Without this, the first job that the list has without `show`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        job: Option<String>,
    } -> model::Job,
    route: GET "/jobs/{volume}", role: Read, runs_on: Serving;

    /// Pauses, resumes, cancels or limits the job of a volume.
    JobControl {
        /// The volume.
        volume: String,
        /// The action.
        action: JobAction,
        /// Which of its jobs: a kind, an ID, or `any`. Without this, the first job that the list has without `show`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        job: Option<String>,
    } -> model::Job,
    route: POST "/jobs/{volume}", role: Operate, runs_on: Serving;

    /// Shows how the last job of a volume ended, if none is running. The reply is a list of one.
    JobEnded {
        /// The volume.
        volume: String,
        /// Which of its jobs: a kind, an ID, or `any`. Without this, the first job that the list has without `show`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        job: Option<String>,
    } -> Vec<model::JobEnd>,
    route: GET "/jobs/{volume}/end", role: Read, runs_on: Serving;

    /// Shows how many jobs run at a time.
    JobLimitShow {} -> crate::protocol::JobLimit,
    route: GET "/job-limit", role: Read, runs_on: Serving;

    /// Sets how many jobs run at a time.
    JobLimitSet {
        /// The number of jobs for the whole pool, from 1 to 64.
        limit: u16,
    } -> crate::protocol::JobLimit,
    route: PUT "/job-limit", role: Operate, runs_on: Serving;

    /// Waits until jobs have ended, and reports their progress.
    JobWait {
        /// The jobs to wait for.
        jobs: Vec<JobName>,
    } -> Vec<model::JobEnd>,
    route: POST "/job-ends", role: Read, runs_on: Serving;
}
