//! [`Page`], a thin wrapper around the Prometheus encoder for writing metrics whose values are read at scrape time.
//!
//! Metric names have the form `covey_<subsystem>_<noun>_<unit>`, and the encoder appends `_total` to counters. To bound
//! the cardinality, label values must be enum variants or the names of peers, workers, zones, tenants and known models.
//! The encoder escapes label values, so callers must pass them unescaped.

use std::collections::BTreeSet;
use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, MetricEncoder, NoLabelSet, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// A metric that stores its own values.
pub(super) trait Series {
    const TYPE: MetricType;

    /// Writes the metric's samples. `labels` precede any labels that the metric adds itself.
    fn write(&self, labels: &[(&str, &str)], encoder: &mut MetricEncoder<'_>) -> fmt::Result;
}

/// Adapts a closure to the client library's [`Collector`] trait.
struct FnCollector<F>(F);

impl<F> fmt::Debug for FnCollector<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FnCollector")
    }
}

impl<F: Fn(&mut Page<'_>) -> fmt::Result + Send + Sync + 'static> Collector for FnCollector<F> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        (self.0)(&mut Page {
            encoder,
            names: BTreeSet::new(),
        })
    }
}

/// Runs `write` on an empty page and returns the OpenMetrics text.
pub(super) fn render(
    write: impl Fn(&mut Page<'_>) -> fmt::Result + Send + Sync + 'static,
) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(FnCollector(write)));
    let mut out = String::new();
    text::encode(&mut out, &registry).expect("writing to a string cannot fail");
    out
}

/// Encodes one metric at a time.
pub(super) struct Page<'a> {
    encoder: DescriptorEncoder<'a>,
    /// The names written so far, which debug builds use to detect duplicates.
    names: BTreeSet<String>,
}

impl Page<'_> {
    /// Writes a metric's `HELP` and `TYPE` lines, and returns the encoder for its samples.
    fn describe<'s>(
        &'s mut self,
        name: &'s str,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        debug_assert!(
            self.names.insert(name.to_owned()) && is_valid_name(name),
            "{name}"
        );
        self.encoder.encode_descriptor(name, help, None, kind)
    }

    /// Writes a metric family from stored metrics, such as one histogram per model.
    pub(super) fn family<'v, M: Series + 'v, const N: usize>(
        &mut self,
        name: &'static str,
        help: &str,
        mut members: impl Iterator<Item = ([(&'v str, &'v str); N], &'v M)>,
    ) -> fmt::Result {
        let mut metric = self.describe(name, help, M::TYPE)?;
        members.try_for_each(|(labels, member)| member.write(&labels, &mut metric))
    }

    /// Writes a counter without labels.
    pub(super) fn counter(
        &mut self,
        name: &'static str,
        help: &str,
        value: impl EncodeCounterValue,
    ) -> fmt::Result {
        let mut metric = self.describe(name, help, MetricType::Counter)?;
        metric.encode_counter::<NoLabelSet, _, f64>(&value, None)
    }

    /// Writes a counter with one label, from (label value, count) pairs.
    pub(super) fn counters<'v>(
        &mut self,
        name: &'static str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, u64)>,
    ) -> fmt::Result {
        #[cfg(test)]
        record_labels(name, &[label]);

        let mut metric = self.describe(name, help, MetricType::Counter)?;
        for (value, count) in values {
            metric
                .encode_family(&[(label, value)])?
                .encode_counter::<NoLabelSet, _, f64>(&count, None)?;
        }
        Ok(())
    }

    /// Writes a counter with two labels. Each item holds both label values and the count.
    pub(super) fn counters_by_two<'v>(
        &mut self,
        name: &'static str,
        help: &str,
        labels: [&str; 2],
        values: impl IntoIterator<Item = (&'v str, &'v str, u64)>,
    ) -> fmt::Result {
        #[cfg(test)]
        record_labels(name, &labels);

        let mut metric = self.describe(name, help, MetricType::Counter)?;
        for (first, second, count) in values {
            let labels = [(labels[0], first), (labels[1], second)];
            metric
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, _, f64>(&count, None)?;
        }
        Ok(())
    }

    /// Writes a gauge without labels.
    pub(super) fn gauge(&mut self, name: &'static str, help: &str, value: f64) -> fmt::Result {
        self.describe(name, help, MetricType::Gauge)?
            .encode_gauge(&value)
    }

    /// Writes a gauge with one label, from (label value, number) pairs.
    pub(super) fn gauges<'v>(
        &mut self,
        name: &'static str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, f64)>,
    ) -> fmt::Result {
        #[cfg(test)]
        record_labels(name, &[label]);

        let mut metric = self.describe(name, help, MetricType::Gauge)?;
        for (value, number) in values {
            metric
                .encode_family(&[(label, value)])?
                .encode_gauge(&number)?;
        }
        Ok(())
    }

    /// Writes a gauge with two labels. Each item holds both label values and the number.
    pub(super) fn gauges_by_two<'v>(
        &mut self,
        name: &'static str,
        help: &str,
        labels: [&str; 2],
        values: impl IntoIterator<Item = (&'v str, &'v str, f64)>,
    ) -> fmt::Result {
        let values = values.into_iter();
        self.gauges_by(
            name,
            help,
            labels,
            values.map(|(first, second, number)| ([first, second], number)),
        )
    }

    /// Writes a gauge with `N` labels. Each item holds the label values, in the order of `labels`, and the number.
    pub(super) fn gauges_by<'v, const N: usize>(
        &mut self,
        name: &'static str,
        help: &str,
        labels: [&str; N],
        values: impl IntoIterator<Item = ([&'v str; N], f64)>,
    ) -> fmt::Result {
        #[cfg(test)]
        record_labels(name, &labels);

        let mut metric = self.describe(name, help, MetricType::Gauge)?;
        for (values, number) in values {
            let pairs: [_; N] = std::array::from_fn(|index| (labels[index], values[index]));
            metric.encode_family(&pairs)?.encode_gauge(&number)?;
        }
        Ok(())
    }

    /// Writes a gauge with arbitrary (name, value) labels.
    pub(super) fn labeled_gauges<'v>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Vec<(&'v str, &'v str)>, f64)>,
    ) -> fmt::Result {
        let mut metric = self.describe(name, help, MetricType::Gauge)?;
        for (labels, number) in values {
            metric.encode_family(&labels)?.encode_gauge(&number)?;
        }
        Ok(())
    }

    /// Writes an enum as one series per state: 1 for the current state and 0 for the others.
    pub(super) fn state_set(
        &mut self,
        name: &'static str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'static str, bool)>,
    ) -> fmt::Result {
        self.gauges(
            name,
            help,
            label,
            values
                .into_iter()
                .map(|(value, is_current)| (value, flag(is_current))),
        )
    }

    /// Writes a histogram. Each bucket is an upper bound and a non-cumulative count.
    pub(super) fn histogram(
        &mut self,
        name: &'static str,
        help: &str,
        sum: f64,
        count: u64,
        buckets: &[(f64, u64)],
    ) -> fmt::Result {
        let mut metric = self.describe(name, help, MetricType::Histogram)?;
        metric.encode_histogram::<NoLabelSet>(sum, count, buckets, None)
    }
}

#[cfg(test)]
thread_local! {
    /// Each metric's label names, for the reference page. A scrape does not reveal them if the metric has no samples.
    pub(super) static LABELS: std::cell::RefCell<std::collections::BTreeMap<&'static str, Vec<String>>> = Default::default();
}

#[cfg(test)]
fn record_labels(name: &'static str, labels: &[&str]) {
    let labels = labels.iter().map(ToString::to_string).collect();
    LABELS.with_borrow_mut(|all| all.insert(name, labels));
}

fn is_valid_name(name: &str) -> bool {
    let is_snake_case = name
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    is_snake_case && name.split('_').count() >= 3 && !name.ends_with("_total")
}

/// Converts a Boolean to a gauge value of 0 or 1.
pub(super) fn flag(set: bool) -> f64 {
    f64::from(u8::from(set))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped_exactly_once() {
        const TENANT: &str = "a\"b\\c\n";
        let scrape = render(|page| {
            page.gauges("covey_test_first", "Help", "tenant", [(TENANT, 1.0)])?;
            page.labeled_gauges(
                "covey_test_second",
                "Help",
                [(vec![("tenant", TENANT)], 1.0)],
            )
        });

        let escaped = r#"{tenant="a\"b\\c\n"}"#;
        assert_eq!(scrape.matches(escaped).count(), 2, "{scrape}");
    }
}
