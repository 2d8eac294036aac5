//! A history of requests in one namespace, and the results of playing it.

use serde_json::Value;
use std::{collections::BTreeMap, fmt, time::Duration};

/// The state of a namespace as named numbers, such as `pods/web1 count`. Zeros are left out.
pub(super) type Facts = BTreeMap<String, i64>;

#[derive(Debug, PartialEq)]
pub(super) struct History {
    pub(super) namespace: String,
    pub(super) load: Load,
    /// The calls of each step. The namespace comes to rest between steps, but not between calls.
    pub(super) steps: Vec<Vec<Call>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    AtRest,
    /// The first workloads directly follow many others, as in a large chart.
    AfterBurst,
    /// Another client keeps writing to the namespace.
    SteadyTraffic,
}

#[derive(Debug, PartialEq)]
pub(super) enum Call {
    Create {
        path: String,
        object: Value,
    },
    Patch {
        path: String,
        patch: Value,
    },
    Delete {
        path: String,
        propagation: &'static str,
    },
    /// An eviction of one of a workload's pods, whose names differ between runs.
    Evict {
        workload: String,
    },
    Pause(Duration),
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { path, object } => {
                // These are long, and nearly the same in all objects.
                let mut spec = object["spec"].as_object().cloned().unwrap_or_default();
                spec.retain(|field, _| field != "template" && field != "containers");
                let name = &object["metadata"]["name"];
                write!(f, "create {path} {name} {}", Value::Object(spec))
            }
            Self::Patch { path, patch } => write!(f, "patch {path} {patch}"),
            Self::Delete { path, propagation } => write!(f, "delete {path} ({propagation})"),
            Self::Evict { workload } => write!(f, "evict a pod of {workload}"),
            Self::Pause(time) => write!(f, "pause for {time:?}"),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct StepResult {
    /// The status code of each call, or `None` if it sent no request.
    pub(super) codes: Vec<Option<u16>>,
    pub(super) before: Facts,
    pub(super) after: Facts,
    /// The time from the start of the step to the last change of each fact that has changed.
    pub(super) reactions: BTreeMap<String, Duration>,
}

impl StepResult {
    pub(super) fn value(&self, fact: &str) -> i64 {
        self.after.get(fact).copied().unwrap_or(0)
    }

    /// Returns when a fact reached a new value, or `None` if it ends the step as it began.
    pub(super) fn reached_at(&self, fact: &str) -> Option<Duration> {
        let is_new = self.before.get(fact) != self.after.get(fact);
        self.reactions.get(fact).copied().filter(|_| is_new)
    }

    pub(super) fn last_reaction(&self) -> Duration {
        self.reactions.values().max().copied().unwrap_or_default()
    }
}

impl fmt::Display for StepResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", Vec::from_iter(self.codes.iter().flatten()))?;

        let mut reactions = Vec::from_iter(&self.reactions);
        reactions.sort_by_key(|(_, time)| **time);
        for (fact, time) in reactions {
            let seconds = time.as_secs_f64();
            let before = self.before.get(fact).unwrap_or(&0);
            write!(
                f,
                "\n  {seconds:6.3} s  {fact}: {before} -> {}",
                self.value(fact)
            )?;
        }
        Ok(())
    }
}
