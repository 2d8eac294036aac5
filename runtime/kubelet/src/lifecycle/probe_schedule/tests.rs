//! Compares the schedule with a model of Kubernetes' prober, at each phase of its ticker. Times are
//! milliseconds since the start of the container.

use super::{Age, ProbeType, ProbeWorker};
use k8s_openapi::api::core::v1::{ExecAction, Probe};
use luthier_env::{MonotonicTime, Rng, WallTime};
use luthier_lab::few_or_all;
use std::time::Duration;

/// The resolution of all generated times, and so of the phases that can differ.
const STEP_MILLIS: u64 = 100;

/// A probe's first verdict that matters, with its time.
#[derive(Copy, Clone, Debug)]
enum Verdict {
    Passed(u64),
    Killed(u64),
}

#[derive(Debug)]
struct Case {
    probe_type: ProbeType,
    probe: Probe,
    /// The fraction of a second that the container's `startedAt` lacks.
    truncated: u64,
    listens_at: u64,
    /// The duration of a failing run: none if it is refused, else the timeout.
    failure_takes: u64,
}

impl Case {
    fn new(rng: &mut Rng, probe_type: ProbeType) -> Self {
        let mut pick = |values: &[i32]| Some(values[rng.below(values.len() as u64) as usize]);
        let probe = Probe {
            initial_delay_seconds: pick(&[0, 0, 1, 5, 10, 25]),
            period_seconds: pick(&[1, 2, 3, 10, 30]),
            timeout_seconds: pick(&[1, 5]),
            failure_threshold: pick(&[1, 2, 3, 30]),
            success_threshold: pick(&[1, 2, 3, 4]).filter(|_| probe_type == ProbeType::Readiness),
            exec: (pick(&[0, 1]) == Some(1)).then(ExecAction::default),
            ..Default::default()
        };
        let steps = [30, 400, 2000][rng.below(3) as usize];
        Self {
            probe_type,
            truncated: rng.below(10) * STEP_MILLIS,
            listens_at: rng.below(steps) * STEP_MILLIS,
            failure_takes: rng.below(2) * millis(probe.timeout_seconds),
            probe,
        }
    }

    /// Returns the result and the end of a run.
    fn run(&self, now: u64) -> (bool, u64) {
        if now >= self.listens_at {
            (true, now)
        } else {
            (false, now + self.failure_takes)
        }
    }

    fn ours(&self, begin: u64, startup: Option<&Probe>) -> Verdict {
        let age = age(self.truncated, self.truncated + begin);
        let mut worker = ProbeWorker::new(self.probe_type, &self.probe, startup, at(begin), age);
        let mut now = begin;
        loop {
            let started = now.max(worker.next.0.as_millis() as u64);
            assert!(started + self.truncated >= millis(self.probe.initial_delay_seconds));
            let (has_passed, ended) = self.run(started);
            now = ended;
            match worker.record(&self.probe, Some(has_passed), at(started), at(ended)) {
                Some(true) => return Verdict::Passed(now),
                Some(false) if self.probe_type != ProbeType::Readiness => {
                    return Verdict::Killed(now);
                }
                _ => {}
            }
        }
    }

    /// Returns Kubernetes' verdict at each phase, for a container that it sees from `seen` on.
    fn upstream(&self, seen: u64) -> impl Iterator<Item = Verdict> {
        let phases = 0..millis(self.probe.period_seconds) / STEP_MILLIS;
        phases.map(move |phase| self.upstream_at(seen, phase * STEP_MILLIS))
    }

    fn upstream_at(&self, seen: u64, phase: u64) -> Verdict {
        let period = millis(self.probe.period_seconds);
        let is_readiness = self.probe_type == ProbeType::Readiness;
        let mut syncs = if is_readiness {
            vec![seen + 1000, seen]
        } else {
            Vec::new()
        };
        // The first periodic sync, at its earliest. Its jitter is beyond any schedule.
        if is_readiness && self.listens_at < 50_000 {
            syncs.insert(0, seen + 61_000);
        }
        let mut tick = seen + phase;
        let mut now = seen;
        let mut successes = 0;
        let mut failures = 0;
        loop {
            // A sync resets the ticker, which keeps one tick while a run is under way.
            if let Some(sync) = syncs.pop_if(|sync| *sync <= tick.max(now)) {
                now = now.max(sync);
                tick = now + period;
            } else {
                now = now.max(tick);
                tick += ((now - tick) / period + 1) * period;
            }
            if now + self.truncated < millis(self.probe.initial_delay_seconds) {
                continue;
            }

            let (has_passed, ended) = self.run(now);
            now = ended;
            successes += i32::from(has_passed);
            failures += i32::from(!has_passed);
            if successes >= self.probe.success_threshold.unwrap_or(1) {
                return Verdict::Passed(now);
            }
            if !is_readiness && Some(failures) == self.probe.failure_threshold {
                return Verdict::Killed(now);
            }
        }
    }

    /// Returns the time by which a try can miss the moment at which the server listens.
    fn tolerance(&self) -> u64 {
        let is_late = self.listens_at + 1000 > 60_000 - self.failure_takes;
        if self.failure_takes == 0 {
            return if is_late { 1000 } else { 250 };
        }

        // After a timeout, Kubernetes' pending tick brings two of its runs closer than a period.
        let is_bunched = self.probe.success_threshold > Some(1);
        let periods = u64::from(is_bunched) + u64::from(is_late);
        let pause = if self.probe.exec.is_some() { 1000 } else { 250 };
        pause + self.failure_takes + periods * millis(self.probe.period_seconds)
    }

    fn assert_no_worse(&self, ours: Verdict, theirs: Verdict) {
        let holds = match (ours, theirs) {
            (Verdict::Killed(ours), Verdict::Killed(theirs)) => ours >= theirs,
            (Verdict::Killed(_), Verdict::Passed(_)) => false,
            (Verdict::Passed(_), Verdict::Killed(_)) => true,
            (Verdict::Passed(ours), Verdict::Passed(theirs)) => {
                self.probe_type == ProbeType::Liveness || ours <= theirs + self.tolerance()
            }
        };
        assert!(holds, "{ours:?}, but {theirs:?} in Kubernetes: {self:?}");
    }
}

fn at(millis: u64) -> MonotonicTime {
    MonotonicTime(Duration::from_millis(millis))
}

fn age(started: u64, now: u64) -> Age {
    Age::new(WallTime(started * 1_000_000), WallTime(now * 1_000_000))
}

fn millis(seconds: Option<i32>) -> u64 {
    seconds.unwrap() as u64 * 1000
}

#[test]
fn probe_fails_no_sooner_and_passes_at_most_one_try_later_than_at_any_phase() {
    for seed in 0..few_or_all(500, 20_000) {
        let rng = &mut Rng::new(seed);
        for probe_type in ProbeType::ALL {
            let case = Case::new(rng, probe_type);
            // The worker begins with the container, or with a restarted agent.
            for begin in [0, rng.below(300) * STEP_MILLIS] {
                let ours = case.ours(begin, None);
                for theirs in case.upstream(begin).chain(case.upstream(begin + 1000)) {
                    case.assert_no_worse(ours, theirs);
                }
            }
        }
    }
}

#[test]
fn early_success_of_the_startup_probe_neither_advances_liveness_nor_delays_readiness() {
    for seed in 0..few_or_all(500, 20_000) {
        let rng = &mut Rng::new(seed);
        let startup = Case::new(rng, ProbeType::Startup);
        let probe_type = [ProbeType::Liveness, ProbeType::Readiness][rng.below(2) as usize];
        let mut later = Case::new(rng, probe_type);
        later.truncated = startup.truncated;
        later.listens_at += startup.listens_at;

        let passes = startup.upstream(1000).filter_map(|verdict| match verdict {
            Verdict::Passed(time) => Some(time),
            Verdict::Killed(_) => None,
        });
        if let Some(latest) = passes.max()
            && let Verdict::Passed(started) = startup.ours(0, None)
        {
            let ours = later.ours(started, Some(&startup.probe));
            for theirs in later.upstream(latest.max(started)) {
                later.assert_no_worse(ours, theirs);
            }
        }
    }
}

#[test]
fn command_that_never_passes_is_tried_less_often_the_longer_it_takes() {
    let probe = Probe {
        exec: Some(ExecAction::default()),
        ..Default::default()
    };
    for (takes, most_at_first, most_later) in [(20, 240, 60), (200, 60, 18), (900, 40, 6)] {
        let mut worker = ProbeWorker::new(ProbeType::Readiness, &probe, None, at(0), age(0, 0));
        let mut runs_by_minute = [0; 3];
        let mut now = at(0);
        while let Some(runs) = runs_by_minute.get_mut(now.0.as_secs() as usize / 60) {
            *runs += 1;
            let ended = now + Duration::from_millis(takes);
            worker.record(&probe, Some(false), now, ended);
            now = worker.next.max(ended);
        }
        assert!(runs_by_minute[0] <= most_at_first, "{runs_by_minute:?}");
        assert!(
            (6..=most_later).contains(&runs_by_minute[2]),
            "{runs_by_minute:?}"
        );
    }
}
