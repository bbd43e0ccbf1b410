//! Families of metrics, each with its name, type and help.

use std::fmt;

use figures::{Latency, bucket_end};
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeLabelSet, NoLabelSet,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

/// The range of [`Latency`] buckets whose upper bounds are exported. Only every second bucket is used, which yields the powers of
/// two from 32 µs to 17 s. That halves the series that a monitoring system stores for each volume.
const ENDS: std::ops::RangeInclusive<usize> = 9..=47;

/// The name, unit and help text of a family of metrics.
pub struct Name {
    /// The base name, without the prefix, the unit, and the type's suffix such as `_total`.
    pub name: &'static str,
    /// The unit of the values.
    pub unit: Option<Unit>,
    /// The help text.
    pub help: &'static str,
}

/// A name without a unit.
pub fn name(name: &'static str, help: &'static str) -> Name {
    Name {
        name,
        unit: None,
        help,
    }
}

/// A name with a unit.
pub fn name_in(unit: Unit, name: &'static str, help: &'static str) -> Name {
    Name {
        name,
        unit: Some(unit),
        help,
    }
}

/// Writes families of metrics. A family without any value is left out.
pub struct Families<'a> {
    /// The encoder to which the families are written.
    pub encoder: DescriptorEncoder<'a>,
    /// If false, a histogram has only the bucket `+Inf`, which the formats require.
    pub has_buckets: bool,
}

macro_rules! write_family {
    ($self:ident, $name:ident, $kind:ident, $values:ident, |$encoder:ident, $value:ident| $encode:expr) => {{
        let mut values = $values.into_iter().peekable();
        if values.peek().is_none() {
            return Ok(());
        }
        let Name { name, unit, help } = $name;
        let kind = MetricType::$kind;
        let mut family = $self
            .encoder
            .encode_descriptor(name, help, unit.as_ref(), kind)?;
        for (labels, $value) in values {
            let mut $encoder = family.encode_family(&labels)?;
            $encode?;
        }
        Ok(())
    }};
}

impl Families<'_> {
    /// Writes a family of gauges: values that can rise and fall.
    pub fn gauge<L: EncodeLabelSet, V: EncodeGaugeValue>(
        &mut self,
        name: Name,
        values: impl IntoIterator<Item = (L, V)>,
    ) -> fmt::Result {
        write_family!(self, name, Gauge, values, |encoder, value| encoder
            .encode_gauge(&value))
    }

    /// Writes a family of counters: values that only grow.
    pub fn counter<L: EncodeLabelSet, V: EncodeCounterValue>(
        &mut self,
        name: Name,
        values: impl IntoIterator<Item = (L, V)>,
    ) -> fmt::Result {
        write_family!(self, name, Counter, values, |encoder, value| encoder
            .encode_counter::<NoLabelSet, V, f64>(
            &value, None
        ))
    }

    /// Writes a family of latency histograms.
    pub fn histogram<L: EncodeLabelSet>(
        &mut self,
        name: Name,
        values: impl IntoIterator<Item = (L, Latency)>,
    ) -> fmt::Result {
        let has_buckets = self.has_buckets;
        let buckets = |latency: &Latency| match has_buckets {
            true => buckets(latency),
            false => vec![(f64::INFINITY, latency.count())],
        };
        write_family!(self, name, Histogram, values, |encoder, value| encoder
            .encode_histogram::<NoLabelSet>(
            seconds(value.sum_ns),
            value.count(),
            &buckets(&value),
            None
        ))
    }
}

/// Nanoseconds as seconds.
pub fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

/// The exported buckets. Each has its upper bound in seconds, and the number of operations between the previous bound and this
/// one.
fn buckets(latency: &Latency) -> Vec<(f64, u64)> {
    let mut buckets = Vec::new();
    let mut count = 0;
    for (index, in_this) in latency.buckets.iter().enumerate() {
        count += in_this;
        if let Some(end) = bucket_end(index).filter(|_| index % 2 == 1 && ENDS.contains(&index)) {
            buckets.push((end.as_secs_f64(), std::mem::take(&mut count)));
        }
    }
    buckets.push((f64::INFINITY, count));
    buckets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_end_at_powers_of_two_and_hold_everything() {
        let mut latency = Latency::default();
        for (index, count) in latency.buckets.iter_mut().enumerate() {
            *count = 1 << index.min(40);
        }
        let buckets = buckets(&latency);
        assert_eq!(buckets.len(), 21);
        assert_eq!(buckets[0], (32e-6, (1 << 10) - 1));
        assert_eq!(buckets[1], (64e-6, 3 << 10));
        assert_eq!(buckets[19].0, 16.777216);
        assert_eq!(buckets[20].0, f64::INFINITY);
        let sum: u64 = buckets.iter().map(|(_, count)| count).sum();
        assert_eq!(sum, latency.count());
    }
}
