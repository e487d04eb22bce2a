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
