//! Distributions of values in fixed buckets.

/// A histogram for [`MetricSet::with_histogram`](crate::MetricSet::with_histogram). It is plain
/// data, so that several can be updated under one lock.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    bounds: &'static [f64],
    /// Non-cumulative counts. The last is of the values above all bounds.
    counts: Box<[u64]>,
    sum: f64,
}

impl Histogram {
    /// Creates an empty histogram with these inclusive upper bounds, in ascending order.
    pub fn new(bounds: &'static [f64]) -> Self {
        Self::from_counts(bounds, &[], 0.0)
    }

    /// Creates a histogram from the non-cumulative count of each bucket and the sum of all values.
    /// Counts beyond the last bound go to the bucket `+Inf`.
    pub fn from_counts(bounds: &'static [f64], counts: &[u64], sum: f64) -> Self {
        let mut buckets: Box<[u64]> = vec![0; bounds.len() + 1].into();
        for (i, count) in counts.iter().enumerate() {
            buckets[i.min(bounds.len())] += count;
        }
        Self {
            bounds,
            counts: buckets,
            sum,
        }
    }

    /// Adds a value.
    pub fn observe(&mut self, value: f64) {
        self.counts[self.bounds.partition_point(|bound| *bound < value)] += 1;
        self.sum += value;
    }

    /// Returns the number of values.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    pub(crate) fn sum(&self) -> f64 {
        self.sum
    }

    /// Returns the upper bound and the non-cumulative count of each bucket.
    pub(crate) fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = self.bounds.iter().copied().chain([f64::INFINITY]);
        bounds.zip(self.counts.iter().copied()).collect()
    }
}
