//! Figures for a monitoring system.

use api::failure::Failure;
use api::protocol::MetricsFormat;
use monitoring::metrics::Metrics;

use super::HealthOps;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    Metrics { format } => self.health.metrics(format),
}

impl HealthOps {
    pub(super) fn metrics(&self, format: MetricsFormat) -> Result<String, Failure> {
        let (facts, health) = self.look()?;
        let metrics = Metrics {
            sample: self.sample()?,
            facts,
            health,
            fences: Some(self.audit.log().fences()),
            sessions: self.service.sessions().len(),
            forwarded_sessions: self
                .service
                .sessions()
                .iter()
                .filter(|it| it.via.is_some())
                .count(),
        };
        metrics.text(format)
    }
}
