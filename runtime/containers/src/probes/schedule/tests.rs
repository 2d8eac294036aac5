//! Compares the schedule with a model of Kubernetes' prober, at each phase of its ticker. Times are
//! milliseconds since the start of the container.

use super::{Age, ProbeType, Schedule, Timing};
use luthier_env::{MonotonicTime, Rng, WallTime};
use luthier_lab::few_or_all;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

/// The resolution of all generated times, and so of the phases that can differ.
const STEP_MILLIS: u64 = 100;

/// The intervals at which a dropped connection attempt is repeated here, and by the kernel.
const REDIAL_MILLIS: u64 = 250;
const RETRANSMIT_MILLIS: u64 = 1000;

/// The fate of a run that begins before the server listens.
#[derive(Copy, Clone, Debug, PartialEq)]
enum Early {
    Refused,
    /// It waits in the backlog of the socket, and is answered if that happens within the timeout.
    Queued,
    /// Its packets are dropped, and a repeated one may get through.
    Dropped,
    /// It times out, whatever happens meanwhile.
    Lost,
}

/// A probe's first verdict that matters, with its time.
#[derive(Copy, Clone, Debug)]
enum Verdict {
    Passed(u64),
    Killed(u64),
}

#[derive(Debug)]
struct Case {
    probe_type: ProbeType,
    probe: Timing,
    is_command: bool,
    /// The fraction of a second that the container's `startedAt` lacks.
    truncated: u64,
    listens_at: u64,
    early: Early,
}

impl Case {
    fn new(rng: &mut Rng, probe_type: ProbeType) -> Self {
        let mut pick = |values: &[u32]| values[rng.below(values.len() as u64) as usize];
        let mut probe = Timing {
            initial_delay: SECOND * pick(&[0, 0, 1, 5, 10, 25]),
            period: SECOND * pick(&[1, 2, 3, 10, 30]),
            timeout: SECOND * pick(&[1, 5]),
            failure_threshold: pick(&[1, 2, 3, 30]),
            success_threshold: pick(&[1, 2, 3, 4]),
        };
        if probe_type != ProbeType::Readiness {
            probe.success_threshold = 1;
        }
        let is_command = pick(&[0, 1]) == 1;
        let fates: &[Early] = if is_command {
            &[Early::Refused, Early::Lost]
        } else {
            &[Early::Refused, Early::Queued, Early::Dropped, Early::Lost]
        };
        let steps = [30, 700, 400, 2000][rng.below(4) as usize];
        Self {
            probe_type,
            truncated: rng.below(10) * STEP_MILLIS,
            listens_at: rng.below(steps) * STEP_MILLIS,
            early: fates[rng.below(fates.len() as u64) as usize],
            probe,
            is_command,
        }
    }

    /// Returns the result and the end of a run that repeats a dropped packet every `repeat` ms.
    fn run(&self, now: u64, repeat: u64) -> (bool, u64) {
        if now >= self.listens_at {
            return (true, now);
        }

        let deadline = now + millis(self.probe.timeout);
        let answered = match self.early {
            Early::Refused => return (false, now),
            Early::Queued => self.listens_at,
            Early::Dropped => now + (self.listens_at - now).next_multiple_of(repeat),
            Early::Lost => deadline,
        };
        (answered < deadline, answered.min(deadline))
    }

    fn ours(&self, begin: u64, startup: Option<&Timing>) -> Verdict {
        let age = age(self.truncated, self.truncated + begin);
        let mut worker = Schedule::new(self.probe_type, &self.probe, startup, at(begin), age);
        worker.is_command = self.is_command;
        let mut now = begin;
        let mut response = None;
        loop {
            let due = worker.next.0.as_millis() as u64;
            let started = now.max(response.take_if(|at| *at <= due).unwrap_or(due));
            assert!(started + self.truncated >= millis(self.probe.initial_delay));
            let (has_passed, ended) = self.run(started, REDIAL_MILLIS);
            now = ended;
            match worker.record(&self.probe, Some(has_passed), at(started), at(ended)) {
                Some(true) => return Verdict::Passed(now),
                Some(false) if self.probe_type != ProbeType::Readiness => {
                    return Verdict::Killed(now);
                }
                _ => {}
            }

            if worker.wants_open_request() {
                response = self.open_request(now);
            } else if !worker.is_unresponsive() {
                response = None;
            }
        }
    }

    /// Returns the time at which a request without a time limit gets its response.
    fn open_request(&self, now: u64) -> Option<u64> {
        let remaining = self.listens_at.saturating_sub(now);
        match self.early {
            Early::Dropped => Some(now + remaining.next_multiple_of(REDIAL_MILLIS)),
            Early::Lost if remaining > 0 => None,
            _ => Some(now + remaining),
        }
    }

    /// Returns Kubernetes' verdict at each phase, for a container that it sees from `seen` on.
    fn upstream(&self, seen: u64) -> Vec<Verdict> {
        // Each sync triggers a readiness probe, but may come before the worker sees the container.
        let first_syncs: &[&[u64]] = if self.probe_type == ProbeType::Readiness {
            &[&[], &[seen], &[seen + 1000], &[seen + 1000, seen]]
        } else {
            &[&[]]
        };

        let mut verdicts = Vec::new();
        for syncs in first_syncs {
            // A sync at the beginning sets the phase.
            let period = millis(self.probe.period);
            let phases = if syncs.contains(&seen) {
                0..1
            } else {
                0..period
            };
            for phase in phases.step_by(STEP_MILLIS as usize) {
                verdicts.push(self.upstream_at(seen, phase, syncs.to_vec()));
            }
        }
        verdicts
    }

    /// Follows `run` in pkg/kubelet/prober/worker.go. The last of `syncs` is the first to happen.
    fn upstream_at(&self, seen: u64, phase: u64, mut syncs: Vec<u64>) -> Verdict {
        let period = millis(self.probe.period);
        let is_readiness = self.probe_type == ProbeType::Readiness;

        // The first periodic sync, at its earliest. For a server that listens later, one may follow
        // any first success at once, and to keep up with that would defeat `successThreshold`.
        if is_readiness && self.listens_at < 60_000 {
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
            if now + self.truncated < millis(self.probe.initial_delay) {
                continue;
            }

            let (has_passed, ended) = self.run(now, RETRANSMIT_MILLIS);
            now = ended;
            successes += u32::from(has_passed);
            failures += u32::from(!has_passed);
            if successes >= self.probe.success_threshold {
                return Verdict::Passed(now);
            }
            if !is_readiness && failures == self.probe.failure_threshold {
                return Verdict::Killed(now);
            }
        }
    }

    /// Returns the time by which a try can miss the moment at which the server listens.
    fn tolerance(&self) -> u64 {
        let timeout = millis(self.probe.timeout);
        let is_late = self.listens_at > 60_000;
        let pause = if is_late { 1000 } else { 250 };

        // Further successes count from the start of the first, which may have waited.
        let confirmation = if self.probe.success_threshold > 1 {
            timeout
        } else {
            0
        };
        match self.early {
            Early::Refused => pause,
            Early::Queued => pause + confirmation,
            Early::Dropped => pause + REDIAL_MILLIS + confirmation,
            // Such a server cannot be told from one that still works on the lost requests.
            Early::Lost if !self.is_command => millis(self.probe.period).max(timeout),
            // A command that hangs for more than a minute is left to its period.
            Early::Lost if is_late => millis(self.probe.period).max(timeout),
            Early::Lost => 1000 + timeout,
        }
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

fn millis(time: Duration) -> u64 {
    time.as_millis() as u64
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
                for theirs in [begin, begin + 1000]
                    .into_iter()
                    .flat_map(|seen| case.upstream(seen))
                {
                    case.assert_no_worse(ours, theirs);
                }
            }
        }
    }
}

#[test]
fn successes_are_a_period_apart_but_for_one_run_each_minute() {
    for seed in 0..few_or_all(500, 20_000) {
        let mut case = Case::new(&mut Rng::new(seed), ProbeType::Readiness);
        case.early = Early::Refused;
        case.listens_at += 5000; // after the first syncs
        let Verdict::Passed(ready) = case.ours(0, None) else {
            unreachable!("a readiness probe kills nothing");
        };

        let syncs = ready / 60_000 - (case.listens_at - 1000) / 60_000;
        let further = case.probe.success_threshold as u64 - 1;
        let span = further.saturating_sub(syncs) * millis(case.probe.period);
        assert!(ready >= case.listens_at + span, "{ready}: {case:?}");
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

        let passes = startup
            .upstream(1000)
            .into_iter()
            .filter_map(|verdict| match verdict {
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
    let probe = Timing::default();
    for (takes, most_at_first, most_later) in [(20, 240, 60), (200, 60, 18), (900, 40, 6)] {
        let mut worker = Schedule::new(ProbeType::Readiness, &probe, None, at(0), age(0, 0));
        worker.is_command = true;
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

#[test]
fn server_that_is_too_slow_for_its_probe_gets_two_more_requests_than_periods() {
    let probe = Timing::default();
    let mut worker = Schedule::new(ProbeType::Readiness, &probe, None, at(0), age(0, 0));
    let mut requests = 0;
    let mut response = None;
    let mut now = at(0);
    while worker.next < at(600_000) {
        let started = now.max(response.take().unwrap_or(worker.next));
        now = started + Duration::from_secs(1);
        worker.record(&probe, Some(false), started, now);
        requests += 1;
        if worker.wants_open_request() {
            response = Some(now + Duration::from_secs(5));
            requests += 1;
        }
    }

    assert!((60..=62).contains(&requests), "{requests}");
}

#[test]
fn probe_result_changes_only_at_its_threshold() {
    let probe = Timing::default()
        .with_initial_delay(5 * SECOND)
        .with_period(2 * SECOND)
        .with_success_threshold(2);
    let mut worker = Schedule::new(
        ProbeType::Readiness,
        &probe,
        None,
        at(12_000),
        age(10_000, 12_000),
    );
    assert_eq!(worker.next, at(15_000));

    let mut reported = String::new();
    for (run, now) in "-++--+---+-++"
        .chars()
        .zip((20_000..).step_by(2000).map(at))
    {
        reported.push(match worker.record(&probe, Some(run == '+'), now, now) {
            Some(true) => '+',
            Some(false) => '-',
            None => '.',
        });
    }
    assert_eq!(reported, "..+.....-...+");
    assert_eq!(worker.next, at(46_000));
}
