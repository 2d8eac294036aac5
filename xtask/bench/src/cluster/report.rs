//! The measurement of each phase, and the figures of a run.

use super::{
    driver::Driver,
    latencies::Latencies,
    phases::{Finding, Phase},
};
use crate::{Outcome, measurements::Measurements, process::cpu_time, systems::Product};
use futures::future::{Either, select};
use std::{error::Error, mem, pin::pin, time::Duration};

const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
const SHOWN_CHANGED_OBJECTS: usize = 20;

/// The results of one system.
pub(super) struct Report {
    pub(super) product: Product,
    /// The number of pods in the full cluster.
    pods: usize,
    figures: Vec<Figure>,
    /// The requests of all phases but `restart`.
    latencies: Latencies,
    peak_megabytes: f64,
    not_ready_nodes: usize,
    unfinished: Option<Phase>,
}

struct Figure {
    what: String,
    value: f64,
    unit: &'static str,
    /// Whether it is a cost, of which the ratio between the systems is shown.
    is_compared: bool,
}

/// The resources that the system used in one phase.
struct Usage {
    time: Duration,
    cpu: Duration,
    peak_megabytes: f64,
}

impl Report {
    pub(super) fn new(product: Product, pods: usize) -> Self {
        Self {
            product,
            pods,
            figures: Vec::new(),
            latencies: Latencies::default(),
            peak_megabytes: 0.0,
            not_ready_nodes: 0,
            unfinished: None,
        }
    }

    /// Runs a phase for at most `limit`, and records its figures.
    pub(super) async fn measure(
        &mut self,
        driver: &Driver,
        phase: Phase,
        limit: Duration,
    ) -> Outcome {
        let subject = format!("{}: {phase}", self.product);
        let started = driver.env.now();
        let cpu_before = driver.system.borrow().cpu()?;
        let own_cpu_before = cpu_time(std::process::id(), false)?;
        driver.observed.lock().latencies = Latencies::default();

        let mut peak_megabytes = 0.0;
        let finding = {
            let monitor = monitor(driver, &subject, limit, &mut peak_megabytes);
            match select(pin!(phase.run(driver)), pin!(monitor)).await {
                Either::Left((finding, _)) => finding,
                Either::Right((why, _)) => Err(why),
            }
        };

        let latencies = mem::take(&mut driver.observed.lock().latencies);
        let summary = summarize(&latencies);
        if phase != Phase::Restart {
            self.latencies.merge(latencies);
        }
        self.not_ready_nodes = driver.observed.lock().ever_not_ready_nodes.len();
        self.peak_megabytes = self.peak_megabytes.max(peak_megabytes);
        let finding = finding.map_err(|why| {
            self.unfinished = Some(phase);
            format!("{phase}: {}", luthier::core::error_chain(&*why))
        })?;

        let final_megabytes = driver.system.borrow_mut().memory()?;
        let usage = Usage {
            time: driver.env.now() - started,
            cpu: driver.system.borrow().cpu()? - cpu_before,
            peak_megabytes: peak_megabytes.max(final_megabytes),
        };
        let own_cpu = cpu_time(std::process::id(), false)? - own_cpu_before;
        eprintln!(
            "  {subject}: {:.1?}, CPU {:.1?} (driver {own_cpu:.1?}), {:.0} MB, {summary}",
            usage.time, usage.cpu, usage.peak_megabytes
        );
        self.record(phase, &usage, finding);
        Ok(())
    }

    fn record(&mut self, phase: Phase, usage: &Usage, finding: Finding) {
        self.peak_megabytes = self.peak_megabytes.max(usage.peak_megabytes);
        let cpu = usage.cpu.as_secs_f64();
        match finding {
            Finding::None if phase == Phase::Rest => {
                let percent = 100.0 * usage.cpu.div_duration_f64(usage.time);
                self.add_cost(phase, "CPU", percent, "% a core");
            }
            Finding::None | Finding::ChangedPods(_) => {
                self.add_cost(phase, "time", usage.time.as_secs_f64(), "s");
                self.add_cost(phase, "CPU time", cpu, "s");
                if let Finding::ChangedPods(pods @ 1..) = finding {
                    self.add(phase, "pods", pods as f64, "");
                    self.add(phase, "CPU time for a pod", 1e3 * cpu / pods as f64, "ms");
                }
            }
            Finding::Binding(p99) => {
                self.add(
                    phase,
                    "p99 from creation to binding",
                    1e3 * p99.as_secs_f64(),
                    "ms",
                );
            }
            Finding::Recovery(recovery) => {
                let controllers = recovery.controllers.as_secs_f64();
                self.add(
                    phase,
                    "until the API responds",
                    recovery.api.as_secs_f64(),
                    "s",
                );
                self.add(phase, "until the controllers work", controllers, "s");
                self.add(phase, "objects changed", recovery.changed.len() as f64, "");
                for change in recovery.changed.iter().take(SHOWN_CHANGED_OBJECTS) {
                    eprintln!("    {change}");
                }
            }
        }
        self.add_cost(phase, "peak memory", usage.peak_megabytes, "MB");
    }

    fn add(&mut self, phase: Phase, what: &str, value: f64, unit: &'static str) -> &mut Figure {
        self.figures.push_mut(Figure {
            what: format!("{phase}: {what}"),
            value,
            unit,
            is_compared: false,
        })
    }

    fn add_cost(&mut self, phase: Phase, what: &str, value: f64, unit: &'static str) {
        self.add(phase, what, value, unit).is_compared = true;
    }

    fn publish(&self, measurements: &mut Measurements) {
        let named = |what: &str| format!("{}: {what}", self.product);
        for figure in &self.figures {
            measurements.add(named(&figure.what), figure.value, figure.unit);
        }
        if let Some(phase) = self.unfinished {
            measurements.add(named(&format!("{phase}: DID NOT FINISH")), 1.0, "");
        } else if self.figures.is_empty() {
            // The system did not start.
            return;
        }

        measurements.add(named("peak memory"), self.peak_megabytes, "MB");
        if self.unfinished.is_none() {
            let kilobytes = 1e3 * self.peak_megabytes / self.pods as f64;
            measurements.add(named("peak memory for a pod"), kilobytes, "KB");
        }
        if let Some(slowest) = self.latencies.slowest_single() {
            measurements.time(named("p99 of requests for one object"), slowest.p99);
        }
        if let Some(slowest) = self.latencies.slowest_list() {
            measurements.time(named("p99 of lists"), slowest.p99);
        }
        measurements.add(named("requests retried"), self.latencies.retries as f64, "");
        measurements.add(
            named("nodes that turned NotReady"),
            self.not_ready_nodes as f64,
            "",
        );
    }
}

/// Adds the figures of each system, and the ratios of the phases that both have finished.
pub(super) fn publish(measurements: &mut Measurements, reports: &[Report]) {
    for report in reports {
        report.publish(measurements);
    }

    let of = |product| reports.iter().find(|report| report.product == product);
    let Some((ours, theirs)) = of(Product::Luthier).zip(of(Product::Kubernetes)) else {
        return;
    };
    for figure in ours
        .figures
        .iter()
        .filter(|f| f.is_compared && f.value > 0.0)
    {
        if let Some(other) = theirs
            .figures
            .iter()
            .find(|other| other.what == figure.what)
        {
            measurements.ratio(
                format!("ratio: {}", figure.what),
                other.value / figure.value,
            );
        }
    }
    if [ours, theirs]
        .iter()
        .all(|r| r.unfinished.is_none() && !r.figures.is_empty())
    {
        measurements.ratio(
            "ratio: peak memory",
            theirs.peak_megabytes / ours.peak_megabytes,
        );
    }
}

/// Samples memory and prints progress. Returns only with the reason why the phase has failed.
async fn monitor(
    driver: &Driver,
    subject: &str,
    limit: Duration,
    peak_megabytes: &mut f64,
) -> Box<dyn Error + Send + Sync> {
    let started = driver.env.now();
    let mut next_progress = PROGRESS_INTERVAL;
    loop {
        let megabytes = match driver.system.borrow_mut().memory() {
            Ok(megabytes) => megabytes,
            Err(why) => return why,
        };
        *peak_megabytes = peak_megabytes.max(megabytes);
        if let Some(failure) = driver.observed.lock().failure.take() {
            return failure.into();
        }

        let elapsed = driver.env.now() - started;
        if elapsed >= limit {
            return format!("did not finish in {limit:?}: {}", driver.progress()).into();
        }
        if elapsed >= next_progress {
            next_progress += PROGRESS_INTERVAL;
            let progress = driver.progress();
            eprintln!("    {subject}, after {elapsed:.0?}: {megabytes:.0} MB, {progress}");
        }
        driver.env.sleep(MEMORY_SAMPLE_INTERVAL).await;
    }
}

/// Describes the slowest requests of a phase.
fn summarize(latencies: &Latencies) -> String {
    let mut text = format!("{} retries", latencies.retries);
    let slowest = [latencies.slowest_single(), latencies.slowest_list()];
    for group in slowest.into_iter().flatten() {
        text += &format!(
            ", p99 {:.0?} ({:?} {})",
            group.p99, group.verb, group.resource
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_phase_is_reported_and_has_no_ratio() {
        let usage = |seconds| Usage {
            time: Duration::from_secs(seconds),
            cpu: Duration::from_secs(seconds),
            peak_megabytes: 100.0,
        };
        let mut ours = Report::new(Product::Luthier, 1000);
        ours.record(Phase::Create, &usage(2), Finding::ChangedPods(1000));
        ours.record(Phase::Delete, &usage(1), Finding::ChangedPods(1000));
        let mut theirs = Report::new(Product::Kubernetes, 1000);
        theirs.record(Phase::Create, &usage(24), Finding::ChangedPods(1000));
        theirs.unfinished = Some(Phase::Delete);

        let mut measurements = Measurements::default();
        publish(&mut measurements, &[ours, theirs]);
        let text = measurements.to_string();
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(
            text.contains("luthier: create: CPU time for a pod 2 ms"),
            "{text}"
        );
        assert!(text.contains("ratio: create: CPU time 12 x"), "{text}");
        assert!(
            text.contains("kubernetes: delete: DID NOT FINISH"),
            "{text}"
        );
        assert!(!text.contains("ratio: delete"), "{text}");
        assert!(!text.contains("ratio: peak memory"), "{text}");
    }
}
