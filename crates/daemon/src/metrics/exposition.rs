//! Prometheus's text format.

use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};
use std::collections::BTreeMap;

/// Collects metrics into Prometheus's families, sorted by name. A name may occur several times, with different labels.
#[derive(Default)]
pub struct Exposition(BTreeMap<String, MetricFamily>);

impl Exposition {
    /// Adds a value that only grows; its name ends in `_total`.
    pub fn counter(&mut self, name: &str, help: &str, labels: &[(&'static str, &str)], value: f64) {
        let mut counter = Counter::default();
        counter.set_value(value);
        self.add((name, help, MetricType::COUNTER), labels, |metric| metric.set_counter(counter));
    }

    /// Adds a value that goes up and down.
    pub fn gauge(&mut self, name: &str, help: &str, labels: &[(&'static str, &str)], value: f64) {
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        self.add((name, help, MetricType::GAUGE), labels, |metric| metric.set_gauge(gauge));
    }

    /// Adds a
    pub fn histogram(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&'static str, &str)],
        buckets: impl Iterator<Item = (f64, u64)>,
        count: u64,
        sum: f64,
    ) {
        let buckets = buckets.map(|(bound, count)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(count);
            bucket
        });
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(count);
        histogram.set_sample_sum(sum);
        self.add((name, help, MetricType::HISTOGRAM), labels, |metric| metric.set_histogram(histogram));
    }

    fn add(
        &mut self,
        (name, help, kind): (&str, &str, MetricType),
        labels: &[(&'static str, &str)],
        fill: impl FnOnce(&mut Metric),
    ) {
        let pairs = labels.iter().map(|(name, value)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        });
        let mut metric = Metric::from_label(pairs.collect());
        fill(&mut metric);
        let family = self.0.entry(name.to_owned()).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        family.mut_metric().push(metric);
    }

    /// The text in Prometheus's format.
    pub fn text(self) -> String {
        let families: Vec<MetricFamily> = self.0.into_values().collect();
        TextEncoder::new().encode_to_string(&families).expect("every family has a name and a metric")
    }
}
