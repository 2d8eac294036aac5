//! Benchmark results with their thresholds, as a table or as JSON.

use crate::Outcome;
use serde_json::json;
use std::{fmt, time::Duration};

/// Measurements, in the order in which they were taken.
#[derive(Debug, Default)]
pub(crate) struct Measurements(Vec<Measurement>);

#[derive(Debug)]
struct Measurement {
    what: String,
    value: f64,
    unit: &'static str,
    /// The exclusive upper threshold of the value.
    ceiling: Option<f64>,
    /// The inclusive lower threshold of the value.
    floor: Option<f64>,
}

impl Measurements {
    pub(crate) fn add(
        &mut self,
        what: impl Into<String>,
        value: f64,
        unit: &'static str,
        ceiling: Option<f64>,
    ) {
        self.0.push(Measurement {
            what: what.into(),
            value,
            unit,
            ceiling,
            floor: None,
        });
    }

    /// Adds a rate per second, with an optional minimum.
    pub(crate) fn rate(&mut self, what: String, value: f64, floor: Option<f64>) {
        self.0.push(Measurement {
            what,
            value,
            unit: "/s",
            ceiling: None,
            floor,
        });
    }

    /// Adds a duration, with an optional upper threshold in milliseconds.
    pub(crate) fn time(&mut self, what: impl Into<String>, time: Duration, ceiling: Option<f64>) {
        self.add(what, time.as_secs_f64() * 1e3, "ms", ceiling);
    }

    /// Adds a count of violations, which must be zero.
    pub(crate) fn violations(&mut self, what: impl Into<String>, count: usize) {
        self.add(what, count as f64, "", Some(1.0));
    }

    /// Appends `required`, and fails if any of those measurements misses its threshold.
    pub(crate) fn require(&mut self, required: Self) -> Outcome {
        let misses = |f: &&Measurement| {
            f.ceiling.is_some_and(|ceiling| f.value >= ceiling)
                || f.floor.is_some_and(|floor| f.value < floor)
        };
        let missed: Vec<_> = required
            .0
            .iter()
            .filter(misses)
            .map(|f| f.what.clone())
            .collect();
        self.0.extend(required.0);
        match missed.is_empty() {
            true => Ok(()),
            false => Err(format!("thresholds missed: {}", missed.join("; ")).into()),
        }
    }

    pub(crate) fn json(&self) -> String {
        let each = self.0.iter();
        let each = each
            .map(|f| json!({ "what": f.what, "value": f.value, "unit": f.unit, "below": f.ceiling, "atLeast": f.floor }));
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
        let widest = self.0.iter().map(|f| f.what.len()).max().unwrap_or(0);
        for measurement in &self.0 {
            let Measurement {
                what,
                value,
                unit,
                ceiling,
                floor,
            } = measurement;
            write!(f, "{what:widest$}  {:>8} {unit:8}", format_value(*value))?;
            match ceiling {
                Some(ceiling) if value < ceiling => write!(f, "  below {ceiling}: yes")?,
                Some(ceiling) => write!(f, "  below {ceiling}: NO")?,
                None => {}
            }
            if let Some(floor) = floor {
                write!(
                    f,
                    "  at least {floor}: {}",
                    if value >= floor { "yes" } else { "NO" }
                )?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

/// Returns the median, or the upper of the two middle values.
pub(crate) fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}
