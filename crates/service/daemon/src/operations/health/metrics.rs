//! Figures for a monitoring system.

use api::failure::Failure;
use api::protocol::{MetricsDetail, MetricsFormat};
use monitoring::metrics::Metrics;

use super::HealthOps;
use crate::operations::Operations;

api::handles! { Operations (self, operator, sink):
    Metrics { format, without } => self.health.metrics(format, without),
}

impl HealthOps {
    pub(super) fn metrics(
        &self,
        format: MetricsFormat,
        without: Vec<MetricsDetail>,
    ) -> Result<String, Failure> {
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
        metrics.text_without(format, without)
    }
}
