//! Finds the results of Luthier's run that none of Kubernetes' runs has.

use super::history::StepResult;
use std::{collections::BTreeSet, time::Duration};

/// The fields that are not compared because the reference is 1.34, each with the reason.
pub(super) const KNOWN_DIFFERENCES: &[(&str, &str)] = &[(
    "terminatingReplicas",
    "The gate DeploymentReplicaSetTerminatingReplicas is off in 1.34, and on from 1.35.",
)];

/// The time by which a reaction may follow Kubernetes' slowest.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// The least gap at which two reactions have an order. They arrive on separate watches.
const MIN_ORDERED_GAP: Duration = Duration::from_millis(300);

/// The ends of the facts by which a workload reports success.
const SUCCESSES: [&str; 5] = [
    " Available=True(MinimumReplicasAvailable)",
    " Complete=True(CompletionsReached)",
    " Progressing=True(NewReplicaSetAvailable)",
    " availableReplicas",
    " numberAvailable",
];

#[derive(Debug)]
pub(super) struct Finding {
    pub(super) step: usize,
    pub(super) aspect: Aspect,
    pub(super) description: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Aspect {
    Response,
    State,
    Order,
    Time,
}

impl Aspect {
    pub(super) fn is_timing(self) -> bool {
        matches!(self, Self::Order | Self::Time)
    }
}

/// Returns the findings of a second run, without late reactions in steps that were in time before.
pub(super) fn confirmed(first: &[Finding], mut second: Vec<Finding>) -> Vec<Finding> {
    second.retain(|found| {
        !found.aspect.is_timing() || first.iter().any(|former| former.step == found.step)
    });
    second
}

/// Compares the steps of a history, up to the first whose end state differs.
pub(super) fn findings(run: &[StepResult], references: &[Vec<StepResult>]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (step, ours) in run.iter().enumerate() {
        let theirs = Vec::from_iter(references.iter().map(|reference| &reference[step]));
        for (aspect, descriptions) in [
            (Aspect::Response, responses(ours, &theirs)),
            (Aspect::State, states(ours, &theirs)),
            (Aspect::Order, inversions(ours, &theirs)),
            (Aspect::Time, delays(ours, &theirs)),
        ] {
            for description in descriptions {
                findings.push(Finding {
                    step,
                    aspect,
                    description,
                });
            }
        }

        if findings.iter().any(|found| found.aspect == Aspect::State) {
            break;
        }
    }
    findings
}

fn responses(ours: &StepResult, theirs: &[&StepResult]) -> Vec<String> {
    let mut found = Vec::new();
    for (call, code) in ours.codes.iter().enumerate() {
        let codes = BTreeSet::from_iter(theirs.iter().map(|run| run.codes[call]));
        if !codes.contains(code) {
            found.push(format!("call {call} got {code:?}; Kubernetes: {codes:?}"));
        }
    }
    found
}

fn states(ours: &StepResult, theirs: &[&StepResult]) -> Vec<String> {
    let mut facts = BTreeSet::from_iter(ours.after.keys());
    facts.extend(theirs.iter().flat_map(|run| run.after.keys()));

    let mut found = Vec::new();
    for fact in facts.into_iter().filter(|fact| is_compared(fact)) {
        let value = ours.value(fact);
        let values = BTreeSet::from_iter(theirs.iter().map(|run| run.value(fact)));
        if !values.contains(&value) {
            found.push(format!("`{fact}` is {value}; Kubernetes: {values:?}"));
        }
    }
    found
}

fn delays(ours: &StepResult, theirs: &[&StepResult]) -> Vec<String> {
    let mut found = Vec::new();
    for (fact, &time) in ours.reactions.iter().filter(|(fact, _)| is_compared(fact)) {
        // Whether a passing value is ever published is chance, but it must pass within the step.
        let times = theirs
            .iter()
            .map(|run| run.reached_at(fact).unwrap_or_else(|| run.last_reaction()));
        let slowest = times.max().unwrap_or_default();
        if time > slowest + MAX_DELAY {
            let value = ours.value(fact);
            found.push(format!(
                "`{fact}` is {value} after {time:.2?}; Kubernetes: {slowest:.2?}"
            ));
        }
    }
    found
}

/// Returns each reaction that an awaited one has overtaken, unlike on Kubernetes.
fn inversions(ours: &StepResult, theirs: &[&StepResult]) -> Vec<String> {
    let facts = ours.reactions.keys().filter(|fact| is_compared(fact));
    let reached = Vec::from_iter(facts.filter_map(|fact| Some((fact, ours.reached_at(fact)?))));
    let mut awaited = reached.clone();
    awaited.retain(|(fact, _)| is_awaited(fact, ours.value(fact)));
    // The contents of a namespace are deleted in no particular order.
    if awaited
        .iter()
        .any(|(fact, _)| fact.starts_with("namespaces/"))
    {
        awaited.retain(|(fact, _)| fact.starts_with("namespaces/"));
    }

    let mut found = Vec::new();
    for &(late, late_at) in &reached {
        for &(early, early_at) in &awaited {
            let gap = late_at.saturating_sub(early_at);
            if gap >= MIN_ORDERED_GAP && are_related(early, late) && precedes(late, early, theirs) {
                found.push(format!("`{late}` follows `{early}` by {gap:.2?}"));
                break;
            }
        }
    }
    found
}

/// Returns whether a client would go on after this value: a success, or the end of a deletion.
/// Interim values have no order, because a controller may publish or skip each of them.
fn is_awaited(fact: &str, value: i64) -> bool {
    if value == 0 {
        return fact.ends_with(" count");
    }
    SUCCESSES.iter().any(|&success| fact.ends_with(success))
}

/// Returns whether `first` comes first in some run, and clearly second in none.
fn precedes(first: &str, second: &str, runs: &[&StepResult]) -> bool {
    let lags = Vec::from_iter(runs.iter().filter_map(|run| {
        Some(
            run.reached_at(first)?
                .saturating_sub(run.reached_at(second)?),
        )
    }));
    // With the same bound for both systems, nearly equal gaps could fall on either side of it.
    lags.contains(&Duration::ZERO) && lags.iter().all(|lag| *lag < MIN_ORDERED_GAP / 2)
}

/// Returns whether two facts concern one application, or one of them the whole namespace.
fn are_related(first: &str, second: &str) -> bool {
    let is_shared =
        |fact: &str| fact.starts_with("namespaces/") || fact.starts_with("resourcequotas/");
    is_shared(first) || is_shared(second) || object_name(first) == object_name(second)
}

fn object_name(fact: &str) -> Option<&str> {
    fact.split(['/', ' ']).nth(1)
}

fn is_compared(fact: &str) -> bool {
    !KNOWN_DIFFERENCES
        .iter()
        .any(|&(field, _)| fact.ends_with(field))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AVAILABLE: &str = "deployments/web availableReplicas";
    const ENDPOINT: &str = "endpointslices/web ready";

    /// Returns a run of one step, in which each fact becomes 1 after its milliseconds.
    fn run(code: u16, reactions: &[(&str, u64)]) -> Vec<StepResult> {
        let mut step = StepResult {
            codes: vec![Some(code)],
            ..Default::default()
        };
        for &(fact, millis) in reactions {
            step.after.insert(fact.to_owned(), 1);
            step.reactions
                .insert(fact.to_owned(), Duration::from_millis(millis));
        }
        vec![step]
    }

    fn aspects(ours: &[StepResult], references: &[Vec<StepResult>]) -> Vec<Aspect> {
        findings(ours, references)
            .iter()
            .map(|found| found.aspect)
            .collect()
    }

    #[test]
    fn refusal_counts_only_if_no_run_of_kubernetes_has_it() {
        let ours = run(403, &[]);
        assert_eq!(aspects(&ours, &[run(201, &[])]), [Aspect::Response]);
        assert!(aspects(&ours, &[run(201, &[]), run(403, &[])]).is_empty());
    }

    #[test]
    fn second_run_confirms_any_wrong_result_but_a_delay_only_in_the_same_step() {
        let finding = |step, aspect| Finding {
            step,
            aspect,
            description: String::new(),
        };
        let first = [finding(1, Aspect::Time)];
        for (step, aspect, count) in [
            (1, Aspect::Order, 1),
            (2, Aspect::Time, 0),
            (2, Aspect::State, 1),
        ] {
            assert_eq!(confirmed(&first, vec![finding(step, aspect)]).len(), count);
        }
    }

    #[test]
    fn interim_status_that_comes_sooner_than_on_kubernetes_is_no_inversion() {
        let interim_at = |millis| {
            run(
                201,
                &[("deployments/web replicas", millis), (ENDPOINT, 500)],
            )
        };
        assert!(aspects(&interim_at(10), &[interim_at(510)]).is_empty());
    }

    #[test]
    fn fact_on_only_one_system_is_a_difference_of_state() {
        let with = || run(201, &[(ENDPOINT, 10)]);
        assert_eq!(aspects(&with(), &[run(201, &[])]), [Aspect::State]);
        assert_eq!(aspects(&run(201, &[]), &[with()]), [Aspect::State]);
    }

    #[test]
    fn reaction_is_late_from_a_second_after_the_slowest_reference() {
        let after = |millis| run(201, &[(ENDPOINT, millis)]);
        let references = [after(100), after(400)];
        assert!(aspects(&after(1400), &references).is_empty());
        assert_eq!(aspects(&after(1401), &references), [Aspect::Time]);
    }

    #[test]
    fn endpoint_long_after_availability_is_not_excused_by_a_close_race() {
        let endpoint_at = |millis| run(201, &[(AVAILABLE, 100), (ENDPOINT, millis)]);
        let close_race = [endpoint_at(90), endpoint_at(120)];
        assert_eq!(aspects(&endpoint_at(600), &close_race), [Aspect::Order]);
        assert!(aspects(&endpoint_at(130), &close_race).is_empty());
        assert!(aspects(&endpoint_at(600), &[endpoint_at(90), endpoint_at(500)]).is_empty());
    }
}
