//! The ratios between the systems, and the growth from each size to the next.

use super::report::{Report, Role};
use crate::{measurements::Measurements, systems::Product};

/// Adds the figures of each report, and compares those that two reports have. `reports` are in the
/// order of their sizes.
pub(super) fn publish(measurements: &mut Measurements, reports: &[Report]) {
    let sizes = Vec::from_iter(reports.chunk_by(|a, b| a.nodes == b.nodes));
    for reports in &sizes {
        let mut size = String::new();
        if sizes.len() > 1 {
            size = format!(", {} nodes", reports[0].nodes);
        }
        for report in *reports {
            report.publish(measurements, &size);
        }

        let of = |product| reports.iter().find(|report| report.product == product);
        if let Some((ours, theirs)) = of(Product::Luthier).zip(of(Product::Kubernetes)) {
            divide(
                measurements,
                &format!("ratio{size}"),
                Role::Cost,
                theirs,
                ours,
            );
        }
    }

    for (index, smaller) in reports.iter().enumerate() {
        let Report { product, nodes, .. } = smaller;
        let mut later = reports[index..].iter();
        if let Some(larger) = later.find(|r| r.product == *product && r.nodes > *nodes) {
            let subject = format!("{product}, growth from {nodes} to {} nodes", larger.nodes);
            divide(measurements, &subject, Role::CostOfPod, larger, smaller);
        }
    }
}

fn divide(
    measurements: &mut Measurements,
    subject: &str,
    role: Role,
    dividend: &Report,
    divisor: &Report,
) {
    for base in &divisor.figures {
        if base.role == role
            && base.value > 0.0
            && let Some(other) = dividend.figures.iter().find(|f| f.what == base.what)
        {
            measurements.ratio(
                format!("{subject}: {}", base.what),
                other.value / base.value,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        phases::{Finding, Phase},
        report::Usage,
    };
    use std::time::Duration;

    /// Returns the report of a system of 50 MB that creates ten pods for each node.
    fn created(product: Product, nodes: usize, seconds: u64, peak_megabytes: f64) -> Report {
        let usage = Usage {
            time: Duration::from_secs(seconds),
            cpu: Duration::from_secs(seconds),
            initial_megabytes: 50.0,
            peak_megabytes,
        };
        let mut report = Report::new(product, nodes, 10 * nodes);
        report.record(Phase::Create, &usage, Finding::ChangedPods(10 * nodes));
        report
    }

    fn published(reports: &[Report]) -> String {
        let mut measurements = Measurements::default();
        publish(&mut measurements, reports);
        Vec::from_iter(measurements.to_string().split_whitespace()).join(" ")
    }

    #[test]
    fn unfinished_run_is_reported_and_has_ratios_only_of_its_finished_phases() {
        let mut ours = created(Product::Luthier, 100, 2, 100.0);
        ours.finish();
        let mut theirs = created(Product::Kubernetes, 100, 24, 100.0);
        theirs.unfinished = Some(Phase::Delete);

        let text = published(&[ours, theirs]);
        for figure in [
            "luthier: create: CPU time for a pod 2 ms",
            "ratio: create: CPU time 12 x",
            "kubernetes: delete: DID NOT FINISH",
        ] {
            assert!(text.contains(figure), "no `{figure}` in {text}");
        }
        assert!(!text.contains("ratio: peak memory"), "{text}");
    }

    #[test]
    fn growth_compares_each_size_with_the_one_before() {
        let text = published(&[
            created(Product::Luthier, 100, 2, 70.0),
            created(Product::Luthier, 1000, 30, 450.0),
            created(Product::Luthier, 10_000, 300, 4050.0),
        ]);
        for figure in [
            "luthier, 1000 nodes: create: CPU time for a pod 3 ms",
            "from 100 to 1000 nodes: create: CPU time for a pod 1.50 x",
            "from 100 to 1000 nodes: create: added memory for a pod 2 x",
            "from 1000 to 10000 nodes: create: CPU time for a pod 1 x",
        ] {
            assert!(text.contains(figure), "no `{figure}` in {text}");
        }
        assert!(!text.contains("from 100 to 10000"), "{text}");
    }
}
