//! Status conditions, with the rules of apimachinery's `meta.SetStatusCondition`.
//!
//! ```
//! use k8s_openapi::api::apps::v1::Deployment;
//! use luthier_env::Env;
//! use luthier_kube::conditions;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time()
//! #     .start_paused(true).build().unwrap().block_on(async {
//! let (env, object, mut all) = (Env::simulated(1), Deployment::default(), vec![]);
//! let ready = conditions::new(&env, &object, "Ready", true, "Available", "3 pods are ready");
//! assert!(conditions::set(&mut all, ready.clone()));
//! assert!(!conditions::set(&mut all, ready), "nothing changed, so there is nothing to write");
//! assert!(conditions::is_true(&all, "Ready"));
//! # });
//! ```
//!
//! Source: `k8s.io/apimachinery/pkg/api/meta/conditions.go`.

use crate::time;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::Resource;
use luthier_env::{Env, WallTime};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Creates a condition of `object`, with its generation as `observedGeneration` and the time of
/// `env` as `lastTransitionTime`.
///
/// `status` is `true`, `false`, or `None` for `Unknown`. `reason` is a CamelCase word.
pub fn new(
    env: &Env,
    object: &impl Resource,
    type_: impl Into<String>,
    status: impl Into<Option<bool>>,
    reason: impl Into<String>,
    message: impl Into<String>,
) -> Condition {
    let status = match status.into() {
        Some(true) => "True",
        Some(false) => "False",
        None => "Unknown",
    };
    // The API keeps whole seconds, and the condition must equal its stored form.
    let now = env.wall().0;
    Condition {
        last_transition_time: time(WallTime(now - now % NANOS_PER_SECOND)),
        message: message.into(),
        observed_generation: object.meta().generation,
        reason: reason.into(),
        status: status.to_owned(),
        type_: type_.into(),
    }
}

/// Adds `condition` or replaces the one of its type, and returns whether anything changed.
///
/// `lastTransitionTime` is kept unless the status changes.
pub fn set(conditions: &mut Vec<Condition>, mut condition: Condition) -> bool {
    let Some(old) = conditions.iter_mut().find(|c| c.type_ == condition.type_) else {
        conditions.push(condition);
        return true;
    };
    if old.status == condition.status {
        condition.last_transition_time = old.last_transition_time.clone();
    }
    let changed = *old != condition;
    *old = condition;
    changed
}

/// Returns the condition of type `type_`, if any.
pub fn find<'a>(conditions: &'a [Condition], type_: &str) -> Option<&'a Condition> {
    conditions.iter().find(|c| c.type_ == type_)
}

/// Returns whether the condition of type `type_` is present and `True`.
pub fn is_true(conditions: &[Condition], type_: &str) -> bool {
    find(conditions, type_).is_some_and(|c| c.status == "True")
}

/// Returns whether the condition of type `type_` is present and `False`.
pub fn is_false(conditions: &[Condition], type_: &str) -> bool {
    find(conditions, type_).is_some_and(|c| c.status == "False")
}

/// Removes the condition of type `type_`, and returns whether it was present.
pub fn remove(conditions: &mut Vec<Condition>, type_: &str) -> bool {
    let before = conditions.len();
    conditions.retain(|c| c.type_ != type_);
    conditions.len() != before
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::apps::v1::Deployment;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn transition_time_moves_only_with_the_status() {
        let env = Env::simulated(1);
        let mut object = Deployment::default();
        let mut all = vec![];
        for (status, reason, message, generation, changed, moved) in [
            (Some(false), "A", "a", 1, true, true),
            (Some(false), "A", "a", 1, false, false),
            (Some(false), "B", "a", 1, true, false),
            (Some(false), "B", "b", 1, true, false),
            (Some(false), "B", "b", 2, true, false),
            (None, "B", "b", 2, true, true),
            (Some(true), "B", "b", 2, true, true),
        ] {
            env.sleep(Duration::from_millis(1300)).await;
            object.metadata.generation = Some(generation);
            let next = new(&env, &object, "Ready", status, reason, message);
            let now = next.last_transition_time.clone();
            assert_eq!(set(&mut all, next), changed);
            assert_eq!(all[0].last_transition_time == now, moved);
            assert_eq!(all[0].observed_generation, Some(generation));
            assert_eq!(is_true(&all, "Ready"), status == Some(true));
            assert_eq!(is_false(&all, "Ready"), status == Some(false));
            let stored = serde_json::to_string(&all).unwrap();
            assert_eq!(all, serde_json::from_str::<Vec<_>>(&stored).unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn removal_keeps_other_types() {
        let env = Env::simulated(1);
        let object = Deployment::default();
        let mut all = vec![];
        for type_ in ["A", "B"] {
            set(&mut all, new(&env, &object, type_, true, "Done", ""));
        }
        assert!(remove(&mut all, "A") && !remove(&mut all, "A"));
        assert!(find(&all, "A").is_none() && is_true(&all, "B"));
    }
}
