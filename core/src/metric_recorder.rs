//! Counters and histograms that the parts of one component record as events happen.

use crate::{Histogram, MetricSet};
use luthier_env::lock;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

const MAX_SERIES_PER_FAMILY: usize = 1000;

/// The definition of a counter with `N` labels.
#[derive(Debug)]
pub struct CounterFamily<const N: usize> {
    name: &'static str,
    help: &'static str,
    labels: [&'static str; N],
}

impl<const N: usize> CounterFamily<N> {
    /// Defines a counter. `name` includes the suffix `_total`, and `help` has no final period.
    pub const fn new(name: &'static str, help: &'static str, labels: [&'static str; N]) -> Self {
        Self { name, help, labels }
    }
}

/// The definition of a histogram of durations with `N` labels.
#[derive(Debug)]
pub struct DurationFamily<const N: usize> {
    name: &'static str,
    help: &'static str,
    labels: [&'static str; N],
    bounds_seconds: &'static [f64],
}

impl<const N: usize> DurationFamily<N> {
    /// Defines a histogram with these ascending upper bounds. `help` has no final period.
    pub const fn new(
        name: &'static str,
        help: &'static str,
        labels: [&'static str; N],
        bounds_seconds: &'static [f64],
    ) -> Self {
        Self {
            name,
            help,
            labels,
            bounds_seconds,
        }
    }
}

/// The recorded metrics of one component. Clones share them, and [`Display`](fmt::Display) writes
/// them in the Prometheus text format.
///
/// A series exists from its first value on and is never removed, so a label must not name an
/// object. A family keeps 1,000 series, and ignores further ones. Each name needs one definition.
///
/// The default recorder is disabled: it keeps nothing and allocates nothing.
///
/// ```
/// use luthier_core::{DurationFamily, MetricRecorder};
/// use std::time::Duration;
///
/// const JOBS: DurationFamily<1> =
///     DurationFamily::new("job_duration_seconds", "Duration of a job", ["queue"], &[1.0, 10.0]);
///
/// let recorder = MetricRecorder::enabled();
/// recorder.observe(&JOBS, ["mail"], Duration::from_secs(3));
/// assert!(recorder.to_string().contains("job_duration_seconds_count{queue=\"mail\"} 1\n"));
/// ```
#[derive(Clone, Default)]
pub struct MetricRecorder(Option<Arc<Mutex<Recorded>>>);

#[derive(Default)]
struct Recorded {
    counters: BTreeMap<&'static str, Family<u64>>,
    histograms: BTreeMap<&'static str, Family<Histogram>>,
    sources: Vec<Arc<dyn Fn(MetricSet) -> MetricSet + Send + Sync>>,
}

struct Family<T> {
    help: &'static str,
    /// Sorted by labels, so that a lookup allocates nothing.
    series: Vec<(Vec<(&'static str, String)>, T)>,
}

impl MetricRecorder {
    /// Creates a recorder that keeps what it is given.
    pub fn enabled() -> Self {
        Self(Some(Arc::default()))
    }

    /// Returns whether the recorder keeps anything.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Adds `amount` to the series with these label values. Zero only creates the series.
    pub fn add<const N: usize>(&self, family: &CounterFamily<N>, values: [&str; N], amount: u64) {
        let Some(recorded) = &self.0 else {
            return;
        };

        let mut recorded = lock(recorded);
        let stored = recorded.counters.entry(family.name);
        let stored = stored.or_insert_with(|| Family::new(family.help));
        if let Some(count) = stored.find(&family.labels, &values, &|| 0) {
            *count += amount;
        }
    }

    /// Adds a duration to the series with these label values.
    pub fn observe<const N: usize>(
        &self,
        family: &DurationFamily<N>,
        values: [&str; N],
        duration: Duration,
    ) {
        let Some(recorded) = &self.0 else {
            return;
        };

        let mut recorded = lock(recorded);
        let stored = recorded.histograms.entry(family.name);
        let stored = stored.or_insert_with(|| Family::new(family.help));
        let empty = || Histogram::new(family.bounds_seconds);
        if let Some(histogram) = stored.find(&family.labels, &values, &empty) {
            histogram.observe(duration.as_secs_f64());
        }
    }

    /// Calls `source` at each scrape, to add metrics that are read then, such as gauges. It must
    /// not block, and lives as long as the recorder.
    pub fn add_source(&self, source: impl Fn(MetricSet) -> MetricSet + Send + Sync + 'static) {
        if let Some(recorded) = &self.0 {
            lock(recorded).sources.push(Arc::new(source));
        }
    }
}

impl fmt::Display for MetricRecorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(recorded) = &self.0 else {
            return Ok(());
        };

        let mut set = MetricSet::default();
        let recorded = lock(recorded);
        for (name, family) in &recorded.counters {
            set = set.with_counter_series(name, family.help, &family.series);
        }
        for (name, family) in &recorded.histograms {
            set = set.with_histogram_series(name, family.help, &family.series);
        }

        // A source may take a lock whose holder records.
        let sources = recorded.sources.clone();
        drop(recorded);
        for source in sources {
            set = source(set);
        }
        write!(f, "{set}")
    }
}

impl fmt::Debug for MetricRecorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetricRecorder")
            .field("is_enabled", &self.is_enabled())
            .finish()
    }
}

impl<T> Family<T> {
    fn new(help: &'static str) -> Self {
        Self {
            help,
            series: Vec::new(),
        }
    }

    /// Returns a series, which is created if it is missing and the family has room.
    fn find(
        &mut self,
        names: &[&'static str],
        values: &[&str],
        empty: &dyn Fn() -> T,
    ) -> Option<&mut T> {
        let found = self.series.binary_search_by(|(labels, _)| {
            let stored = labels.iter().map(|(_, value)| value.as_str());
            stored.cmp(values.iter().copied())
        });
        let index = match found {
            Ok(index) => index,
            Err(_) if self.series.len() >= MAX_SERIES_PER_FAMILY => return None,
            Err(index) => {
                let values = values.iter().map(|value| (*value).to_owned());
                let labels = names.iter().copied().zip(values).collect();
                self.series.insert(index, (labels, empty()));
                index
            }
        };
        Some(&mut self.series[index].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALLS: CounterFamily<1> = CounterFamily::new("calls_total", "Calls", ["method"]);

    #[test]
    fn recorder_adds_up_the_counts_of_its_clones_and_reads_its_sources() {
        let recorder = MetricRecorder::enabled();
        recorder.add(&CALLS, ["put"], 1);
        recorder.add(&CALLS, ["get"], 0);
        recorder.clone().add(&CALLS, ["put"], 2);
        recorder.add_source(|set| set.with_gauge("load", "Load", [([], 7.0)]));

        let text = recorder.to_string();
        let samples = Vec::from_iter(text.lines().filter(|line| !line.starts_with('#')));
        let expected = [
            r#"calls_total{method="get"} 0"#,
            r#"calls_total{method="put"} 3"#,
            "load 7",
        ];
        assert_eq!(samples, expected);
    }

    #[test]
    fn full_family_ignores_new_series_and_keeps_counting_the_others() {
        let recorder = MetricRecorder::enabled();
        for method in (0..=MAX_SERIES_PER_FAMILY).chain([0]) {
            recorder.add(&CALLS, [&method.to_string()], 1);
        }

        let text = recorder.to_string();
        assert_eq!(text.matches("calls_total{").count(), MAX_SERIES_PER_FAMILY);
        assert!(text.contains("calls_total{method=\"0\"} 2\n"));
    }

    #[test]
    fn default_recorder_keeps_nothing() {
        let recorder = MetricRecorder::default();
        recorder.add(&CALLS, ["get"], 1);
        assert_eq!(recorder.to_string(), "");
    }
}
