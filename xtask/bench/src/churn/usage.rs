//! The memory, descriptors and threads of the node's process.

use crate::{Outcome, measurements::Measurements, process::Up};
use std::fmt;

#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    resident_megabytes: f64,
    anonymous_megabytes: f64,
    descriptors: f64,
    threads: f64,
}

impl Usage {
    pub(super) fn read(node: &Up) -> Outcome<Self> {
        Ok(Self {
            resident_megabytes: node.memory("VmRSS")?,
            anonymous_megabytes: node.memory("RssAnon")?,
            descriptors: node.count("fd")? as f64,
            threads: node.count("task")? as f64,
        })
    }

    /// Returns the mean of each figure. There must be a sample.
    pub(super) fn mean(samples: &[Self]) -> Self {
        let mean_of = |figure: fn(&Self) -> f64| {
            samples.iter().map(figure).sum::<f64>() / samples.len() as f64
        };
        Self {
            resident_megabytes: mean_of(|sample| sample.resident_megabytes),
            anonymous_megabytes: mean_of(|sample| sample.anonymous_megabytes),
            descriptors: mean_of(|sample| sample.descriptors),
            threads: mean_of(|sample| sample.threads),
        }
    }

    pub(super) fn publish(&self, measurements: &mut Measurements, subject: &str) {
        for (what, value, unit) in self.figures() {
            measurements.add(format!("{subject}: {what}"), value, unit);
        }
    }

    /// Adds each figure divided by that of `base`.
    pub(super) fn publish_ratios(
        &self,
        measurements: &mut Measurements,
        subject: &str,
        base: &Self,
    ) {
        for ((what, value, _), (_, base, _)) in self.figures().into_iter().zip(base.figures()) {
            measurements.ratio(format!("{subject}: {what}"), value / base);
        }
    }

    /// Returns the name, value and unit of each figure.
    fn figures(&self) -> [(&'static str, f64, &'static str); 4] {
        [
            ("resident memory", self.resident_megabytes, "MB"),
            ("anonymous memory", self.anonymous_megabytes, "MB"),
            ("descriptors", self.descriptors, ""),
            ("threads", self.threads, ""),
        ]
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.1} MB, {:.1} MB anonymous, {} descriptors, {} threads",
            self.resident_megabytes, self.anonymous_megabytes, self.descriptors, self.threads
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_divides_the_means_of_each_figure() {
        let usage = |anonymous_megabytes| Usage {
            resident_megabytes: 60.0 + anonymous_megabytes,
            anonymous_megabytes,
            descriptors: 30.0,
            threads: 10.0,
        };
        let second = Usage::mean(&[usage(10.0), usage(30.0)]);
        let last = Usage::mean(&[usage(40.0)]);

        let mut measurements = Measurements::default();
        last.publish_ratios(&mut measurements, "a", &second);
        assert_eq!(
            Vec::from_iter(measurements.to_string().split_whitespace()).join(" "),
            "a: resident memory 1.25 x a: anonymous memory 2 x a: descriptors 1 x a: threads 1 x"
        );
    }
}
