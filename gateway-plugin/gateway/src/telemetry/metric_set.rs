//! The `metric_set!` macro, which declares, names and documents a struct of metrics in one place, and its field types.
//!
//! Each model and tenant owns one such struct. A Prometheus `Family` per metric would instead hash the labels on every
//! update, and removing a model would mean removing it from every family.

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use super::page::Series;

/// Defines a struct of metrics. Each field's doc comment becomes its help text. Fields without an initializer use
/// `Default`.
macro_rules! metric_set {
    (@initial) => { Default::default() };
    (@initial $initial:expr) => { $initial };
    ($(#[$doc:meta])* $vis:vis struct $set:ident {
        $($(#[doc = $help:literal])+ #[name = $name:literal] $field:ident: $kind:ty $(= $initial:expr)?,)*
    }) => {
        $(#[$doc])*
        #[derive(Debug)]
        $vis struct $set {
            $($(#[doc = $help])+ $vis $field: $kind,)*
        }

        impl Default for $set {
            fn default() -> Self {
                Self { $($field: metric_set!(@initial $($initial)?),)* }
            }
        }

        impl $set {
            /// Writes the metrics of these sets, each with its labels.
            pub(super) fn write<'a, const N: usize>(
                page: &mut $crate::telemetry::page::Page<'_>,
                sets: impl Iterator<Item = ([(&'a str, &'a str); N], &'a Self)> + Clone,
            ) -> std::fmt::Result {
                $(page.family($name, concat!($($help),+).trim(), sets.clone().map(|(labels, set)| (labels, &set.$field)))?;)*
                Ok(())
            }
        }
    };
}
pub(super) use metric_set;

impl Series for Counter {
    const TYPE: MetricType = MetricType::Counter;

    fn write(&self, labels: &[(&str, &str)], encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        self.encode(encoder.encode_family(&labels)?)
    }
}

impl Series for Gauge {
    const TYPE: MetricType = MetricType::Gauge;

    fn write(&self, labels: &[(&str, &str)], encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        // Encode as a float, for consistency with all other gauges.
        encoder
            .encode_family(&labels)?
            .encode_gauge(&(self.get() as f64))
    }
}

impl Series for Histogram {
    const TYPE: MetricType = MetricType::Histogram;

    fn write(&self, labels: &[(&str, &str)], encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        self.encode(encoder.encode_family(&labels)?)
    }
}

/// One counter for each value of a label.
#[derive(Debug)]
pub struct CounterBy<V = &'static str> {
    label: &'static str,
    counts: Mutex<BTreeMap<V, u64>>,
}

impl<V: Ord> CounterBy<V> {
    /// Creates the counters. The series for `values` start at 0, so that PromQL's `rate()` sees their first increment.
    pub(super) fn new(label: &'static str, values: impl IntoIterator<Item = V>) -> Self {
        let counts = Mutex::new(values.into_iter().map(|value| (value, 0)).collect());
        Self { label, counts }
    }

    pub(crate) fn inc(&self, value: V) {
        self.inc_by(value, 1);
    }

    pub(super) fn inc_by(&self, value: V, amount: u64) {
        let mut counts = self.counts.lock();
        let count = counts.entry(value).or_default();
        *count = count.saturating_add(amount);
    }

    /// Returns whether `value` already has a series, or there are fewer than `series_max`.
    pub(super) fn has_room_for(&self, value: &V, series_max: usize) -> bool {
        let counts = self.counts.lock();
        counts.len() < series_max || counts.contains_key(value)
    }

    /// Returns the count for one label value.
    pub fn get(&self, value: V) -> u64 {
        self.counts.lock().get(&value).copied().unwrap_or_default()
    }
}

impl<V: Clone + ToString> Series for CounterBy<V> {
    const TYPE: MetricType = MetricType::Counter;

    fn write(&self, labels: &[(&str, &str)], encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        let counts = self.counts.lock().clone();
        counts.into_iter().try_for_each(|(value, count)| {
            let value = value.to_string();
            let labels = [labels, &[(self.label, &value)]].concat();
            ConstCounter::new(count).encode(encoder.encode_family(&labels)?)
        })
    }
}

/// A Prometheus latency histogram, paired with an HDR histogram that provides precise quantiles for `covey status`.
#[derive(Debug)]
pub struct Latency {
    seconds: Histogram,
    microseconds: Mutex<hdrhistogram::Histogram<u64>>,
}

impl Latency {
    pub(super) fn new(bounds: impl IntoIterator<Item = f64>) -> Self {
        let microseconds = hdrhistogram::Histogram::new(3)
            .expect("the histogram should support three significant digits");
        Self {
            seconds: Histogram::new(bounds),
            microseconds: Mutex::new(microseconds),
        }
    }

    pub(super) fn record_us(&self, us: u64) {
        self.seconds.observe(us as f64 / 1e6);
        // The histogram grows as needed, so this cannot fail.
        let _ = self.microseconds.lock().record(us);
    }

    /// Returns the sample count, and the latency in microseconds at each quantile.
    pub fn quantiles<const N: usize>(&self, quantiles: [f64; N]) -> (u64, [u64; N]) {
        let histogram = self.microseconds.lock();
        (
            histogram.len(),
            quantiles.map(|quantile| histogram.value_at_quantile(quantile)),
        )
    }
}

impl Series for Latency {
    const TYPE: MetricType = MetricType::Histogram;

    fn write(&self, labels: &[(&str, &str)], encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        self.seconds.write(labels, encoder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_match_the_recorded_durations() {
        let latency = Latency::new([]);
        assert_eq!(latency.quantiles([0.5]), (0, [0]));
        for us in [1, 5, 10, 11, 100, 999, 600_000_000] {
            latency.record_us(us);
        }
        let (count, [half, max]) = latency.quantiles([0.5, 1.0]);
        assert_eq!((count, half, max / 1_000_000), (7, 11, 600));
        latency.record_us(u64::MAX / 2);
        assert_eq!(latency.quantiles([0.5]), (8, [11]));
    }
}
