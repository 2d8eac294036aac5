//! The life of one pod on both nodes, in lockstep.

use super::{
    compare::{self, Facts},
    generate::{self, Random},
    known::{self, Case, Known},
    nodes::Side,
    observation::Observation,
    steps::{self, Step},
};
use luthier_lab::Outcome;
use serde_json::{Value, json};
use std::{collections::BTreeSet, fs, path::Path, thread, time::Duration};

const TICK: Duration = Duration::from_millis(250);
/// The time for which the nodes must agree without a change. It exceeds the period with which the
/// kubelet polls its runtime.
const QUIET_TICKS: u32 = 6;
/// The time for which a known difference must last to end a comparison. One node may only be late.
const PARTED_TICKS: u32 = 48;
/// The time without a change after which nothing more is expected. It exceeds every back-off that
/// the steps cause.
const STALL_TICKS: u32 = 200;
/// The times without a change at which an update makes the kubelet sync the pod.
const NUDGE_TICKS: [u32; 4] = [8, 20, 60, 140];
/// A time that outlasts the first back-off.
const BACK_OFF_MARGIN: Duration = Duration::from_secs(12);

pub(super) struct Report {
    pub(super) steps: Vec<Step>,
    /// The names of the known differences that the pod has shown.
    pub(super) known: BTreeSet<&'static str>,
    pub(super) result: Outcome,
}

pub(super) struct Session<'a> {
    sides: &'a [Side; 2],
    minor: u64,
    name: String,
    random: Random,
    steps: Vec<Step>,
    known: BTreeSet<&'static str>,
    /// The facts of both nodes after each step.
    checkpoints: Vec<[Facts; 2]>,
    nudges: u32,
}

impl<'a> Session<'a> {
    pub(super) fn new(sides: &'a [Side; 2], minor: u64, seed: u64, index: u64) -> Self {
        Self {
            sides,
            minor,
            name: format!("pod-{index}"),
            random: Random::new(seed, index),
            steps: Vec::new(),
            known: BTreeSet::new(),
            checkpoints: Vec::new(),
            nudges: 0,
        }
    }

    /// Runs the pod to its end or its first difference, and writes its history into `directory`.
    pub(super) fn run(mut self, directory: &Path) -> Report {
        let compared = self.compare();
        let saved = self.save(directory);
        let removed = self.sides.iter().try_for_each(|side| self.remove(side));
        Report {
            steps: self.steps,
            known: self.known,
            result: compared.and(saved).and(removed),
        }
    }

    fn compare(&mut self) -> Outcome {
        let mut pod = generate::pod(&mut self.random, &self.name, self.minor);
        for side in self.sides {
            pod["spec"]["nodeName"] = json!(side.node);
            side.processes.add_pod(&self.name);
            side.api.send("POST", &side.api.path("pods"), &pod)?;
        }

        while let Some(seen) = self.await_agreement()?
            && let Some(step) = steps::next(&mut self.random, &seen, self.steps.len())
        {
            // Whether a killed container backs off depends on the time since its previous exit.
            if step.kills_restarted_container(&seen) {
                #[expect(clippy::disallowed_methods, reason = "the nodes use real time")]
                thread::sleep(BACK_OFF_MARGIN);
            }
            for side in self.sides {
                step.apply(side, &self.name)
                    .map_err(|why| format!("{step:?} on {}: {why}", side.node))?;
            }
            self.steps.push(step);
        }
        Ok(())
    }

    /// Waits until the last step has had its effect, and both nodes show the same. Returns Luthier's
    /// observation, or `None` if a known difference ends the comparison.
    fn await_agreement(&mut self) -> Outcome<Option<Observation>> {
        let before = self.checkpoints.last().cloned().unwrap_or_default();
        let mut last = before.clone();
        let mut seen = None;
        let mut unchanged_ticks = 0;
        loop {
            #[expect(clippy::disallowed_methods, reason = "polls real nodes")]
            thread::sleep(TICK);
            let pair = self.observe();
            unchanged_ticks += 1;
            if seen.as_ref() != Some(&pair) {
                let facts = compare::facts(&pair);
                if facts != last {
                    unchanged_ticks = 0;
                }
                last = facts;
                seen = Some(pair.clone());
            }
            if unchanged_ticks < QUIET_TICKS {
                continue;
            }

            let (known, unknown) = self.classify(&pair[0], &last);
            let is_final = known.iter().any(|known| known.is_final);
            let is_at_rest = last != before && !pair.iter().any(Observation::is_in_motion);
            let is_parted = is_final && unchanged_ticks >= PARTED_TICKS;
            let is_settled = unknown.is_empty() && if is_final { is_parted } else { is_at_rest };
            if is_settled || unchanged_ticks >= STALL_TICKS {
                self.checkpoints.push(last);
                self.known.extend(known.iter().map(|known| known.name));
                if !unknown.is_empty() {
                    let steps = self.steps.len();
                    let list = unknown.join("\n  ");
                    return Err(format!("after {steps} steps:\n  {list}").into());
                }
                let [_, ours] = pair;
                return Ok((!is_final).then_some(ours));
            }

            if NUDGE_TICKS.contains(&unchanged_ticks) && !pair[0].is_blocked() {
                self.nudge()?;
            }
        }
    }

    /// Returns the entries that explain differences, and the other differences.
    fn classify(
        &self,
        theirs: &Observation,
        facts: &[Facts; 2],
    ) -> (Vec<&'static Known>, Vec<String>) {
        let mut explained = Vec::new();
        let mut unknown = Vec::new();
        for difference in &compare::differences(&facts[0], &facts[1]) {
            let case = Case {
                difference,
                theirs,
                steps: &self.steps,
            };
            match known::find(&case, self.minor) {
                Some(known) => explained.push(known),
                None => unknown.push(difference.to_string()),
            }
        }
        (explained, unknown)
    }

    /// Makes the kubelet sync the pod. It reports what a sync has found, such as a back-off, only
    /// in the next one. Luthier gets no such help.
    fn nudge(&mut self) -> Outcome {
        self.nudges += 1;
        let patch = json!({"metadata": {"annotations": {"nudges": self.nudges.to_string()}}});
        let api = &self.sides[0].api;
        api.send("PATCH", &api.path(&format!("pods/{}", self.name)), &patch)
    }

    fn observe(&self) -> [Observation; 2] {
        self.sides.each_ref().map(|side| Observation {
            versions: side.api.versions(&self.name),
            processes: side.processes.of(&self.name),
        })
    }

    fn save(&self, directory: &Path) -> Outcome {
        let pair = self.observe();
        let steps = Vec::from_iter(self.steps.iter().map(|step| format!("{step:?}")));
        let [kubelet, luthier] = [0, 1].map(|side| {
            let checkpoints = self.checkpoints.iter().map(|facts| {
                let facts = facts[side].iter();
                Value::from_iter(
                    facts.map(|(key, v)| (format!("{} {}", key.0, key.1), v.join(", "))),
                )
            });
            let watch = pair[side].versions.iter().map(|pod| pod["status"].clone());
            json!({"checkpoints": Value::from_iter(checkpoints), "watch": Value::from_iter(watch)})
        });

        let spec = &pair[0].pod()["spec"];
        let history = json!({"spec": spec, "steps": steps, "kubelet": kubelet, "luthier": luthier});
        let path = directory.join(format!("{}.json", self.name));
        Ok(fs::write(path, format!("{history:#}"))?)
    }

    fn remove(&self, side: &Side) -> Outcome {
        let path = side.api.path(&format!("pods/{}", self.name));
        let deleted = side
            .api
            .send("DELETE", &path, &json!({"gracePeriodSeconds": 0}));
        side.processes.remove_pod(&self.name);
        deleted?;
        let patch = json!({"metadata": {"finalizers": null}});
        side.api.send("PATCH", &path, &patch)
    }
}
