//! Encodes metric families whose values are read at the time of the scrape.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_resources::histogram::{BOUNDS, HistogramSnapshot};
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, MetricEncoder, NoLabelSet,
};
use prometheus_client::metrics::MetricType;

/// The names and values of one series' labels.
pub type Labels<const N: usize> = [(&'static str, String); N];

/// The page of one scrape. A method in the singular writes a family with one series and no labels.
pub struct Page<'a>(DescriptorEncoder<'a>);

impl<'a> Page<'a> {
    pub fn new(encoder: DescriptorEncoder<'a>) -> Self {
        Self(encoder)
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.gauges(name, help, [([], value)])
    }

    pub fn gauges<const N: usize, V: EncodeGaugeValue>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<N>, V)>,
    ) -> fmt::Result {
        self.family(name, help, MetricType::Gauge, series, |encoder, value| encoder.encode_gauge(&value))
    }

    /// `name` must end in `_total`.
    pub fn counter(&mut self, name: &str, help: &str, value: impl EncodeCounterValue) -> fmt::Result {
        self.counters(name, help, [([], value)])
    }

    /// `name` must end in `_total`.
    pub fn counters<const N: usize, V: EncodeCounterValue>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<N>, V)>,
    ) -> fmt::Result {
        // The encoder appends the suffix.
        let name = name.strip_suffix("_total").expect("a counter's name ends in _total");
        self.family(name, help, MetricType::Counter, series, |encoder, value| {
            encoder.encode_counter::<NoLabelSet, _, u64>(&value, None)
        })
    }

    pub fn histogram(&mut self, name: &str, help: &str, value: HistogramSnapshot) -> fmt::Result {
        self.histograms(name, help, [([], value)])
    }

    pub fn histograms<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels<N>, HistogramSnapshot)>,
    ) -> fmt::Result {
        self.family(name, help, MetricType::Histogram, series, |encoder, value| {
            let bounds = BOUNDS.into_iter().map(seconds).chain([f64::INFINITY]);
            let buckets: Vec<(f64, u64)> = bounds.zip(value.buckets).collect();
            encoder.encode_histogram::<NoLabelSet>(seconds(value.sum), value.count(), &buckets, None)
        })
    }

    fn family<const N: usize, V>(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        series: impl IntoIterator<Item = (Labels<N>, V)>,
        encode: impl Fn(&mut MetricEncoder<'_>, V) -> fmt::Result,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, kind)?;
        series.into_iter().try_for_each(|(labels, value)| encode(&mut family.encode_family(&labels)?, value))
    }
}

/// Returns a label set with one label.
pub fn label(name: &'static str, value: impl ToString) -> Labels<1> {
    [(name, value.to_string())]
}

/// Converts to Prometheus's unit of time.
pub fn seconds(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1e6
}

/// Converts milliseconds to Prometheus's unit of time.
pub fn ms_to_seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}

/// Reads a counter.
pub fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
