//! Writes metrics as OpenMetrics text: counters, gauges, families with one or two labels, histograms.
//!
//! Not here: the metrics (the other files of this folder), their names (`names`).

use std::fmt::{self, Error};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, NoLabelSet, text::encode,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::telemetry::Latency;
use crate::telemetry::metrics::names::Named;
use crate::telemetry::model_counters::Buckets;

struct Writer<F>(F);

impl<F> fmt::Debug for Writer<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Writer")
    }
}

impl<F: Fn(&mut Page<'_>) -> Result<(), Error> + Send + Sync + 'static> Collector for Writer<F> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        (self.0)(&mut Page { encoder })
    }
}

/// Returns the text of the metrics that `write` writes.
pub(super) fn written(
    write: impl Fn(&mut Page<'_>) -> Result<(), Error> + Send + Sync + 'static,
) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Writer(write)));
    let mut out = String::new();
    encode(&mut out, &registry).expect("writing to a string cannot fail");
    out
}

/// Encodes one metric at a time.
pub(super) struct Page<'a> {
    encoder: DescriptorEncoder<'a>,
}

impl Page<'_> {
    pub(super) fn counter(
        &mut self,
        named: Named,
        value: impl EncodeCounterValue,
    ) -> Result<(), Error> {
        let (name, help) = named;
        let mut metric = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Counter)?;
        metric.encode_counter::<NoLabelSet, _, f64>(&value, None)
    }

    pub(super) fn counters<'v>(
        &mut self,
        named: Named,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, u64)>,
    ) -> Result<(), Error> {
        let (name, help) = named;
        let mut metric = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Counter)?;
        for (value, count) in values {
            metric
                .encode_family(&[(label, value)])?
                .encode_counter::<NoLabelSet, _, f64>(&count, None)?;
        }
        Ok(())
    }

    pub(super) fn counters_by_two<'v>(
        &mut self,
        named: Named,
        labels: [&str; 2],
        values: impl IntoIterator<Item = (&'v str, &'v str, u64)>,
    ) -> Result<(), Error> {
        let (name, help) = named;
        let mut metric = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Counter)?;
        for (first, second, count) in values {
            let labels = [(labels[0], first), (labels[1], second)];
            metric
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, _, f64>(&count, None)?;
        }
        Ok(())
    }

    pub(super) fn gauge(&mut self, named: Named, value: f64) -> Result<(), Error> {
        let (name, help) = named;
        self.encoder
            .encode_descriptor(name, help, None, MetricType::Gauge)?
            .encode_gauge(&value)
    }

    pub(super) fn gauges<'v>(
        &mut self,
        named: Named,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, f64)>,
    ) -> Result<(), Error> {
        let (name, help) = named;
        let mut metric = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (value, number) in values {
            metric
                .encode_family(&[(label, value)])?
                .encode_gauge(&number)?;
        }
        Ok(())
    }

    pub(super) fn gauges_by_two<'v>(
        &mut self,
        named: Named,
        labels: [&str; 2],
        values: impl IntoIterator<Item = (&'v str, &'v str, f64)>,
    ) -> Result<(), Error> {
        let values = values.into_iter();
        self.gauges_by(
            named,
            labels,
            values.map(|(first, second, number)| ([first, second], number)),
        )
    }

    /// Writes one gauge for each combination of values of the labels.
    pub(super) fn gauges_by<'v, const N: usize>(
        &mut self,
        named: Named,
        labels: [&str; N],
        values: impl IntoIterator<Item = ([&'v str; N], f64)>,
    ) -> Result<(), Error> {
        let (name, help) = named;
        let mut metric = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (values, number) in values {
            let pairs: [_; N] = std::array::from_fn(|at| (labels[at], values[at]));
            metric.encode_family(&pairs)?.encode_gauge(&number)?;
        }
        Ok(())
    }

    /// Writes one gauge for each value of a label: 1 for the present value, 0 for the others.
    pub(super) fn one_of(
        &mut self,
        named: Named,
        label: &str,
        values: impl IntoIterator<Item = (&'static str, bool)>,
    ) -> Result<(), Error> {
        self.gauges(
            named,
            label,
            values
                .into_iter()
                .map(|(value, is_present)| (value, flag(is_present))),
        )
    }

    pub(super) fn latency<const N: usize>(
        &mut self,
        named: Named,
        latency: &Latency,
        upper_us: [u64; N],
    ) -> Result<(), Error> {
        let (count, sum, []) = latency.quantiles([]);
        let counts = latency.buckets(upper_us);
        let mut buckets: Vec<(f64, u64)> = upper_us.map(seconds).into_iter().zip(counts).collect();
        buckets.push((f64::INFINITY, count - counts.iter().sum::<u64>().min(count)));
        self.histogram(named, seconds(sum), count, &buckets)
    }

    /// Writes one histogram for each value of a label.
    pub(super) fn histograms<'v>(
        &mut self,
        named: Named,
        label: &str,
        values: impl IntoIterator<Item = (&'v str, &'v Buckets)>,
    ) -> Result<(), Error> {
        let (name, help) = named;
        let mut metric = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (value, buckets) in values {
            let count = buckets.counts.iter().map(|(_, count)| count).sum();
            metric
                .encode_family(&[(label, value)])?
                .encode_histogram::<NoLabelSet>(
                    buckets.sum_seconds,
                    count,
                    &buckets.counts,
                    None,
                )?;
        }
        Ok(())
    }

    /// Writes a histogram. Buckets are pairs of an upper bound and a count that does not include smaller buckets.
    pub(super) fn histogram(
        &mut self,
        named: Named,
        sum: f64,
        count: u64,
        buckets: &[(f64, u64)],
    ) -> Result<(), Error> {
        let (name, help) = named;
        let mut metric = self
            .encoder
            .encode_descriptor(name, help, None, MetricType::Histogram)?;
        metric.encode_histogram::<NoLabelSet>(sum, count, buckets, None)
    }
}

pub(super) fn flag(set: bool) -> f64 {
    f64::from(u8::from(set))
}

/// Converts microseconds to seconds.
pub(super) fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}
