//! A takeover first reads each device's label, and leaves out a device whose label is wrong. A standby repeats that check
//! periodically, so that its proof predicts the result.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use reactor::Handle;
use volume_manager::standby;

use super::OpenDevice;

const EVERY: Duration = Duration::from_secs(20);
const AFTER_PROBLEM: Duration = Duration::from_secs(2);

/// The state of the periodic label check of one device.
pub(super) struct LabelCheck {
    due: Instant,
    running: Option<mpsc::Receiver<Option<String>>>,
    /// What the latest check found wrong.
    pub(super) problem: Option<String>,
}

impl LabelCheck {
    /// The state after a check that found `problem`.
    pub(super) fn after(problem: Option<String>) -> Self {
        let pause = if problem.is_some() {
            AFTER_PROBLEM
        } else {
            EVERY
        };
        Self {
            due: Instant::now() + pause,
            running: None,
            problem,
        }
    }
}

impl OpenDevice {
    /// Starts a check that is due, or takes its result. It never waits for the device.
    pub(super) fn check_label(&mut self, control: &Handle) {
        let check = &mut self.label_check;
        if let Some(running) = &check.running {
            if let Ok(problem) = running.try_recv() {
                *check = LabelCheck::after(problem);
            }
        } else if self.is_answering && Instant::now() >= check.due {
            let (report, running) = mpsc::channel();
            check.running = Some(running);
            let (path, disk) = (
                self.entry.path.display().to_string(),
                Arc::clone(&self.disk),
            );
            let known = (self.label.pool, self.uuid);
            drop(control.spawn(move || async move {
                let problem = match standby::identify(path, disk, reactor::clock()).await {
                    Ok(label) if (label.pool, label.device) == known => None,
                    Ok(_) => Some("it has the label of another device".to_owned()),
                    Err(error) => Some(error.to_string()),
                };
                // The send fails if the device was closed meanwhile. Nobody needs the result then.
                drop(report.send(problem));
            }));
        }
    }
}
