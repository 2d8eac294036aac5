//! Benchmark results, as a table or as JSON.

use crate::Outcome;
use serde_json::json;
use std::{fmt, time::Duration};

/// Measurements, in the order in which they were taken.
#[derive(Debug, Default)]
pub(crate) struct Measurements {
    all: Vec<Measurement>,
    /// The names of the violations that occurred since the last check.
    violated: Vec<String>,
}

#[derive(Debug)]
struct Measurement {
    what: String,
    value: f64,
    unit: &'static str,
}

impl Measurements {
    pub(crate) fn add(&mut self, what: impl Into<String>, value: f64, unit: &'static str) {
        let what = what.into();
        self.all.push(Measurement { what, value, unit });
    }

    /// Adds a rate per second.
    pub(crate) fn rate(&mut self, what: String, value: f64) {
        self.add(what, value, "/s");
    }

    pub(crate) fn time(&mut self, what: impl Into<String>, time: Duration) {
        self.add(what, time.as_secs_f64() * 1e3, "ms");
    }

    /// Adds the quotient of two measurements.
    pub(crate) fn ratio(&mut self, what: impl Into<String>, value: f64) {
        self.add(what, value, "x");
    }

    /// Adds a count of violated guarantees, such as lost writes.
    pub(crate) fn violations(&mut self, what: impl Into<String>, count: usize) {
        let what = what.into();
        if count > 0 {
            self.violated.push(what.clone());
        }
        self.add(what, count as f64, "");
    }

    /// Fails if a count of violations since the last call was not zero.
    pub(crate) fn check_violations(&mut self) -> Outcome {
        match &std::mem::take(&mut self.violated)[..] {
            [] => Ok(()),
            violated => Err(format!("guarantees violated: {}", violated.join("; ")).into()),
        }
    }

    pub(crate) fn json(&self) -> String {
        let each = self.all.iter();
        let each = each.map(|m| json!({ "what": m.what, "value": m.value, "unit": m.unit }));
        format!("{:#}\n", each.collect::<serde_json::Value>())
    }
}

/// Formats a value with about three significant digits, and at most two decimals.
fn format_value(value: f64) -> String {
    match value.abs() {
        v if v >= 100.0 || v.fract() == 0.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

impl fmt::Display for Measurements {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let widest = self.all.iter().map(|m| m.what.len()).max().unwrap_or(0);
        for Measurement { what, value, unit } in &self.all {
            writeln!(f, "{what:widest$}  {:>8} {unit}", format_value(*value))?;
        }
        Ok(())
    }
}

/// Returns the median, or the upper of the two middle values.
pub(crate) fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}
