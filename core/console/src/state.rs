//! The state of an object in a list.
//!
//! The kinds that `luthier status` judges get its rules, which need the object's status. Any other
//! kind is judged from the cells of its row in a Table.

use crate::view;
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
        batch::v1::Job,
        core::v1::{Node, PersistentVolumeClaim, Pod, ReplicationController},
    },
    jiff::Timestamp,
};
use luthier_kube::rules::diagnosis::{Fault, Judged, Severity, Standing, node_problems};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

/// The states, each as its CSS class and its name in a query.
pub(crate) const STATES: [(&str, &str); 4] = [
    ("good", "ready"),
    ("warn", "waiting"),
    ("bad", "failing"),
    ("idle", "finished"),
];

/// The name in a query for both `waiting` and `failing`.
pub(crate) const UNHEALTHY: &str = "unhealthy";

/// A function that judges an object. It returns `None` if the object cannot be decoded.
pub(crate) type Rule = fn(&Value, Timestamp) -> Option<(State, Option<Fault>)>;

/// The beginning and the end of a collection's path, and the rule for its objects.
const RULES: [(&str, &str, Rule); 9] = [
    ("/api/", "/nodes", judge_node),
    ("/api/", "/pods", judge::<Pod>),
    (
        "/api/",
        "/persistentvolumeclaims",
        judge::<PersistentVolumeClaim>,
    ),
    (
        "/api/",
        "/replicationcontrollers",
        judge::<ReplicationController>,
    ),
    ("/apis/apps/", "/daemonsets", judge::<DaemonSet>),
    ("/apis/apps/", "/deployments", judge::<Deployment>),
    ("/apis/apps/", "/replicasets", judge::<ReplicaSet>),
    ("/apis/apps/", "/statefulsets", judge::<StatefulSet>),
    ("/apis/batch/", "/jobs", judge::<Job>),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    Ready,
    /// A Node that counts as ready, but has a warning or is cordoned.
    Limited,
    Waiting,
    Failing,
    #[default]
    Finished,
}

impl State {
    pub(crate) fn of(standing: &Standing) -> Self {
        match standing {
            Standing::Ready => Self::Ready,
            Standing::Starting | Standing::Terminating | Standing::Degraded(_) => Self::Waiting,
            Standing::Failing(_) => Self::Failing,
            Standing::Finished => Self::Finished,
        }
    }

    pub(crate) fn of_node(node: &Node) -> Self {
        let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
        match node_problems(node).first().map(|problem| problem.severity) {
            Some(Severity::Failure) => Self::Failing,
            Some(Severity::Warning) => Self::Limited,
            _ if is_cordoned => Self::Limited,
            _ => Self::Ready,
        }
    }

    /// Judges an object without a [`Rule`] by the cells `Status`, `Ready` and `Desired`.
    pub(crate) fn of_cells(status: &str, ready: &str, desired: &str) -> Self {
        let (count, wanted) = ready.split_once('/').unwrap_or((ready, desired));
        if let (Ok(count), Ok(wanted)) = (count.parse(), wanted.parse()) {
            return Self::of(&Standing::of_replicas(Some(count), Some(wanted)));
        }
        match view::tone(status) {
            _ if ready.eq_ignore_ascii_case("true") => Self::Ready,
            _ if ready.eq_ignore_ascii_case("false") => Self::Failing,
            "good" => Self::Ready,
            "warn" => Self::Waiting,
            "bad" => Self::Failing,
            _ => Self::Finished,
        }
    }

    /// Returns the CSS class.
    pub(crate) fn tone(self) -> &'static str {
        match self {
            Self::Ready => "good",
            Self::Limited | Self::Waiting => "warn",
            Self::Failing => "bad",
            Self::Finished => "idle",
        }
    }

    /// Returns whether a query for the state `name` selects this one.
    pub(crate) fn is_in(self, name: &str) -> bool {
        match name {
            "ready" => matches!(self, Self::Ready | Self::Limited),
            UNHEALTHY => matches!(self, Self::Limited | Self::Waiting | Self::Failing),
            _ => STATES.contains(&(self.tone(), name)),
        }
    }
}

/// Returns the rule for the objects at the URL of a collection.
pub(crate) fn rule_of(collection: &str) -> Option<Rule> {
    let path = collection.split('?').next()?;
    let mut rules = RULES.into_iter();
    let found =
        rules.find(|(group, plural, _)| path.starts_with(*group) && path.ends_with(*plural));
    found.map(|(.., rule)| rule)
}

fn judge<K>(object: &Value, now: Timestamp) -> Option<(State, Option<Fault>)>
where
    K: Judged + DeserializeOwned,
{
    let standing = K::deserialize(object).ok()?.standing(now);
    let state = State::of(&standing);
    match standing {
        Standing::Degraded(fault) | Standing::Failing(fault) => Some((state, Some(fault))),
        _ => Some((state, None)),
    }
}

/// Returns no fault, because a Node's page lists all its problems.
fn judge_node(object: &Value, _: Timestamp) -> Option<(State, Option<Fault>)> {
    Some((State::of_node(&Node::deserialize(object).ok()?), None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_without_a_rule_is_judged_by_its_cells() {
        for (status, ready, desired, state) in [
            ("", "0/1", "", State::Failing),
            ("", "3/2", "", State::Ready),
            ("", "0/0", "", State::Finished),
            ("", "2", "3", State::Waiting),
            ("Issuing", "False", "", State::Failing),
            ("Terminating", "", "", State::Waiting),
        ] {
            assert_eq!(State::of_cells(status, ready, desired), state, "{ready}");
        }
    }

    #[test]
    fn custom_kind_does_not_get_the_rule_of_a_built_in_kind_of_its_name() {
        assert!(rule_of("/apis/batch/v1/namespaces/a/jobs?labelSelector=b").is_some());
        assert!(rule_of("/apis/batch.volcano.sh/v1alpha1/jobs").is_none());
        assert!(rule_of("/apis/batch/v1/cronjobs").is_none());
    }
}
