//! The measurement of each phase, and the figures of a run.

use super::{
    driver::Driver,
    latencies::Latencies,
    phases::{Finding, Phase},
};
use crate::{Outcome, measurements::Measurements, process::cpu_time, systems::Product};
use futures::future::{Either, select};
use luthier::core::error_chain;
use std::{error::Error, mem, pin::pin, time::Duration};

const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
const SHOWN_CHANGED_OBJECTS: usize = 20;

/// The results of one system.
pub(super) struct Report {
    pub(super) product: Product,
    pub(super) nodes: usize,
    /// The number of pods in the full cluster.
    pods: usize,
    pub(super) figures: Vec<Figure>,
    /// The requests of all phases but `restart`.
    latencies: Latencies,
    peak_megabytes: f64,
    not_ready_nodes: usize,
    pub(super) unfinished: Option<Phase>,
}

pub(super) struct Figure {
    pub(super) what: String,
    pub(super) value: f64,
    unit: &'static str,
    pub(super) role: Role,
}

/// The comparison in which a figure takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    None,
    /// It is compared between the systems.
    Cost,
    /// It is compared between the sizes.
    CostOfPod,
}

/// The resources that the system used in one phase.
pub(super) struct Usage {
    pub(super) time: Duration,
    pub(super) cpu: Duration,
    pub(super) initial_megabytes: f64,
    pub(super) peak_megabytes: f64,
}

impl Report {
    pub(super) fn new(product: Product, nodes: usize, pods: usize) -> Self {
        Self {
            product,
            nodes,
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
        self.unfinished = Some(phase);
        let started = driver.env.now();
        let cpu_before = driver.system.borrow().cpu()?;
        let own_cpu_before = cpu_time(std::process::id(), false)?;
        let initial_megabytes = driver.system.borrow_mut().memory()?;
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
        let slowest = [
            ("p99 of requests for one object", latencies.slowest_single()),
            ("p99 of lists", latencies.slowest_list()),
        ];
        if phase != Phase::Restart {
            self.latencies.merge(latencies);
        }
        self.not_ready_nodes = driver.observed.lock().ever_not_ready_nodes.len();
        self.peak_megabytes = self.peak_megabytes.max(peak_megabytes);
        let finding = finding.map_err(|why| format!("{phase}: {}", error_chain(&*why)))?;

        let final_megabytes = driver.system.borrow_mut().peak_memory()?;
        let usage = Usage {
            time: driver.env.now() - started,
            cpu: driver.system.borrow().cpu()? - cpu_before,
            initial_megabytes,
            peak_megabytes: peak_megabytes.max(final_megabytes),
        };
        let own_cpu = cpu_time(std::process::id(), false)? - own_cpu_before;
        eprintln!(
            "  {subject}: {:.1?}, CPU {:.1?} (driver {own_cpu:.1?}), {:.0} MB, {summary}",
            usage.time, usage.cpu, usage.peak_megabytes
        );
        self.unfinished = None;

        let is_under_load = matches!(finding, Finding::ChangedPods(_));
        self.record(phase, &usage, finding);
        // In the p99 of the whole run, the heartbeats of quiet phases hide a slow phase.
        for (what, group) in slowest {
            if is_under_load && let Some(group) = group {
                self.add(phase, what, 1e3 * group.p99.as_secs_f64(), "ms");
            }
        }
        Ok(())
    }

    pub(super) fn record(&mut self, phase: Phase, usage: &Usage, finding: Finding) {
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
                    let millis = 1e3 * cpu / pods as f64;
                    self.add(phase, "CPU time for a pod", millis, "ms").role = Role::CostOfPod;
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

        // The memory of an empty server would hide the growth from a small size.
        if phase == Phase::Create {
            let added = 1e3 * (usage.peak_megabytes - usage.initial_megabytes) / self.pods as f64;
            self.add(phase, "added memory for a pod", added, "KB").role = Role::CostOfPod;
        }
    }

    /// Adds the figures that only a run with all its phases has.
    pub(super) fn finish(&mut self) {
        let kilobytes = 1e3 * self.peak_megabytes / self.pods as f64;
        for (what, value, unit, role) in [
            ("peak memory", self.peak_megabytes, "MB", Role::Cost),
            ("peak memory for a pod", kilobytes, "KB", Role::CostOfPod),
        ] {
            let what = what.to_owned();
            self.figures.push(Figure {
                what,
                value,
                unit,
                role,
            });
        }
    }

    fn add(&mut self, phase: Phase, what: &str, value: f64, unit: &'static str) -> &mut Figure {
        self.figures.push_mut(Figure {
            what: format!("{phase}: {what}"),
            value,
            unit,
            role: Role::None,
        })
    }

    fn add_cost(&mut self, phase: Phase, what: &str, value: f64, unit: &'static str) {
        self.add(phase, what, value, unit).role = Role::Cost;
    }

    /// Adds the figures. `size` follows the system's name in each.
    pub(super) fn publish(&self, measurements: &mut Measurements, size: &str) {
        let named = |what: &str| format!("{}{size}: {what}", self.product);
        for figure in &self.figures {
            measurements.add(named(&figure.what), figure.value, figure.unit);
        }
        if let Some(phase) = self.unfinished {
            measurements.add(named(&format!("{phase}: DID NOT FINISH")), 1.0, "");
            measurements.add(named("peak memory until then"), self.peak_megabytes, "MB");
        } else if self.figures.is_empty() {
            // The system did not start.
            return;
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
        let megabytes = match driver.system.borrow_mut().peak_memory() {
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
