//! [`Page`]: a collector that writes metrics from values that it reads at the time of a scrape.
//!
//! Names have the form `covey_<subsystem>_<noun>_<unit>`. The encoder adds `_total` to counters. Labels are closed
//! enums, or names of peers, workers, keys and known models.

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

    /// Writes its samples, with these labels before its own.
    fn write(&self, labels: &[(&str, &str)], encoder: &mut MetricEncoder<'_>) -> fmt::Result;
}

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

/// Returns the text of the metrics that `write` writes.
pub(super) fn written(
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
    names: BTreeSet<String>,
}

impl Page<'_> {
    fn describe<'s>(
        &'s mut self,
        name: &'s str,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        debug_assert!(
            self.names.insert(name.to_owned()) && follows_the_rule(name),
            "{name}"
        );
        self.encoder.encode_descriptor(name, help, None, kind)
    }

    /// Writes one field of several sets of metrics.
    pub(super) fn family<'v, M: Series + 'v, const N: usize>(
        &mut self,
        name: &'static str,
        help: &str,
        mut members: impl Iterator<Item = ([(&'v str, &'v str); N], &'v M)>,
    ) -> fmt::Result {
        let mut metric = self.describe(name, help, M::TYPE)?;
        members.try_for_each(|(labels, member)| member.write(&labels, &mut metric))
    }

    pub(super) fn counter(
        &mut self,
        name: &'static str,
        help: &str,
        value: impl EncodeCounterValue,
    ) -> fmt::Result {
        let mut metric = self.describe(name, help, MetricType::Counter)?;
        metric.encode_counter::<NoLabelSet, _, f64>(&value, None)
    }

    pub(super) fn counters<'v>(
        &mut self,
        name: &'static str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, u64)>,
    ) -> fmt::Result {
        #[cfg(test)]
        declare(name, &[label]);
        let mut metric = self.describe(name, help, MetricType::Counter)?;
        for (value, count) in values {
            metric
                .encode_family(&[(label, value)])?
                .encode_counter::<NoLabelSet, _, f64>(&count, None)?;
        }
        Ok(())
    }

    pub(super) fn counters_by_two<'v>(
        &mut self,
        name: &'static str,
        help: &str,
        labels: [&str; 2],
        values: impl IntoIterator<Item = (&'v str, &'v str, u64)>,
    ) -> fmt::Result {
        #[cfg(test)]
        declare(name, &labels);
        let mut metric = self.describe(name, help, MetricType::Counter)?;
        for (first, second, count) in values {
            let labels = [(labels[0], first), (labels[1], second)];
            metric
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, _, f64>(&count, None)?;
        }
        Ok(())
    }

    pub(super) fn gauge(&mut self, name: &'static str, help: &str, value: f64) -> fmt::Result {
        self.describe(name, help, MetricType::Gauge)?
            .encode_gauge(&value)
    }

    pub(super) fn gauges<'v>(
        &mut self,
        name: &'static str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, f64)>,
    ) -> fmt::Result {
        #[cfg(test)]
        declare(name, &[label]);
        let mut metric = self.describe(name, help, MetricType::Gauge)?;
        for (value, number) in values {
            metric
                .encode_family(&[(label, value)])?
                .encode_gauge(&number)?;
        }
        Ok(())
    }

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

    /// Writes one gauge for each combination of values of the labels.
    pub(super) fn gauges_by<'v, const N: usize>(
        &mut self,
        name: &'static str,
        help: &str,
        labels: [&str; N],
        values: impl IntoIterator<Item = ([&'v str; N], f64)>,
    ) -> fmt::Result {
        #[cfg(test)]
        declare(name, &labels);
        let mut metric = self.describe(name, help, MetricType::Gauge)?;
        for (values, number) in values {
            let pairs: [_; N] = std::array::from_fn(|at| (labels[at], values[at]));
            metric.encode_family(&pairs)?.encode_gauge(&number)?;
        }
        Ok(())
    }

    /// Writes gauges with any labels. Their values can come from peers.
    pub(super) fn labelled<'v>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Vec<(&'v str, &'v str)>, f64)>,
    ) -> fmt::Result {
        let mut metric = self.describe(name, help, MetricType::Gauge)?;
        for (labels, number) in values {
            // The encoder escapes nothing.
            let escaped = labels
                .into_iter()
                .map(|(label, value)| (label, value.replace('\\', "\\\\").replace('"', "\\\"")));
            metric
                .encode_family(&escaped.collect::<Vec<_>>())?
                .encode_gauge(&number)?;
        }
        Ok(())
    }

    /// Writes one gauge for each value of a label: 1 for the present value, 0 for the others.
    pub(super) fn one_of(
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
                .map(|(value, is_present)| (value, flag(is_present))),
        )
    }

    /// Writes a histogram. Buckets are pairs of an upper bound and a count that does not include smaller buckets.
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
    /// Labels by metric, for the reference. A scrape does not show those of a metric without samples.
    pub(super) static LABELS: std::cell::RefCell<std::collections::BTreeMap<&'static str, Vec<String>>> = Default::default();
}

#[cfg(test)]
fn declare(name: &'static str, labels: &[&str]) {
    let labels = labels.iter().map(ToString::to_string).collect();
    LABELS.with_borrow_mut(|all| all.insert(name, labels));
}

fn follows_the_rule(name: &str) -> bool {
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    is_plain && name.split('_').count() >= 3 && !name.ends_with("_total")
}

pub(super) fn flag(set: bool) -> f64 {
    f64::from(u8::from(set))
}

/// Converts microseconds to seconds.
pub(super) fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}
