use crate::Outcome;
use serde_json::json;
use std::{fmt, time::Duration};

/// What was measured, in the order in which it was.
#[derive(Debug, Default)]
pub(crate) struct Figures(Vec<Figure>);

#[derive(Debug)]
struct Figure {
    what: String,
    value: f64,
    unit: &'static str,
    /// It has to be below this.
    bar: Option<f64>,
    /// It has to reach this.
    floor: Option<f64>,
}

impl Figures {
    pub(crate) fn add(
        &mut self,
        what: impl Into<String>,
        value: f64,
        unit: &'static str,
        bar: Option<f64>,
    ) {
        self.0.push(Figure {
            what: what.into(),
            value,
            unit,
            bar,
            floor: None,
        });
    }

    /// So many a second, and how many it has to be at least.
    pub(crate) fn rate(&mut self, what: String, value: f64, floor: Option<f64>) {
        self.0.push(Figure {
            what,
            value,
            unit: "/s",
            bar: None,
            floor,
        });
    }

    /// In milliseconds, as its bar.
    pub(crate) fn time(&mut self, what: impl Into<String>, time: Duration, bar: Option<f64>) {
        self.add(what, time.as_secs_f64() * 1e3, "ms", bar);
    }

    /// How often something happened that never may.
    pub(crate) fn never(&mut self, what: impl Into<String>, count: usize) {
        self.add(what, count as f64, "", Some(1.0));
    }

    /// Takes over figures that are claims, and fails if one of them misses its bar.
    pub(crate) fn require(&mut self, claims: Self) -> Outcome {
        let misses = |f: &&Figure| {
            f.bar.is_some_and(|bar| f.value >= bar) || f.floor.is_some_and(|floor| f.value < floor)
        };
        let missed: Vec<_> = claims
            .0
            .iter()
            .filter(misses)
            .map(|f| f.what.clone())
            .collect();
        self.0.extend(claims.0);
        match missed.is_empty() {
            true => Ok(()),
            false => Err(format!("missed: {}", missed.join("; ")).into()),
        }
    }

    pub(crate) fn json(&self) -> String {
        let each = self.0.iter();
        let each = each
            .map(|f| json!({ "what": f.what, "value": f.value, "unit": f.unit, "below": f.bar, "atLeast": f.floor }));
        format!("{:#}\n", each.collect::<serde_json::Value>())
    }
}

/// Three digits that count, and no more after the point than that.
fn digits(value: f64) -> String {
    match value.abs() {
        v if v >= 100.0 || v.fract() == 0.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let widest = self.0.iter().map(|f| f.what.len()).max().unwrap_or(0);
        for figure in &self.0 {
            let Figure {
                what,
                value,
                unit,
                bar,
                floor,
            } = figure;
            write!(f, "{what:widest$}  {:>8} {unit:8}", digits(*value))?;
            match bar {
                Some(bar) if value < bar => write!(f, "  below {bar}: yes")?,
                Some(bar) => write!(f, "  below {bar}: NO")?,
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

/// The one in the middle.
pub(crate) fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}
