//! An agent's copy of its assignments.

use super::sweep::Sweep;
use crate::fleet::protocol::{Assignments, Extent};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Assigned {
    /// Whether each run is wanted, as of the last heartbeat.
    pub(super) runs: BTreeMap<String, bool>,
    /// Those of the runs on which a server has asked for a report since the last list.
    pub(super) prompted: BTreeSet<String>,
    /// Those whose report is not urgent.
    pub(super) deferred: Vec<String>,
    /// The store's last restore, as of the last complete set.
    restored: u64,
    /// Whether the server is of an earlier release, which never asks for reports that it has lost.
    pub(super) is_sessionless: bool,
    pub(super) sweep: Sweep,
}

impl Assigned {
    pub(super) fn apply(&mut self, message: Assignments) {
        self.sweep.restored = message.restored;
        let was_sessionless = self.is_sessionless;
        self.is_sessionless = message.extent == Extent::Sessionless;
        let repeats_runs = was_sessionless && self.is_sessionless;
        if message.extent == Extent::Complete {
            let was_restored =
                std::mem::replace(&mut self.restored, message.restored) != message.restored;
            let known = message
                .settled
                .iter()
                .filter(|id| !was_restored && self.runs.contains_key(*id));
            self.deferred = known.cloned().collect();
        }
        for (id, is_wanted) in &message.runs {
            if message.extent == Extent::Complete && self.deferred.binary_search(id).is_ok() {
                continue;
            }
            if !repeats_runs || self.runs.get(id) != Some(is_wanted) {
                self.prompted.insert(id.clone());
            }
        }

        if message.extent == Extent::Delta {
            for id in &message.removed {
                self.runs.remove(id);
                self.prompted.remove(id);
            }
            self.runs.extend(message.runs);
        } else {
            self.runs = message.runs;
            self.prompted.retain(|id| self.runs.contains_key(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn new_session_defers_settled_runs_unless_they_are_new_or_restored() {
        let runs = BTreeMap::from_iter((0..10).map(|n| (n.to_string(), true)));
        let mut assigned = Assigned::default();
        for (restored, prompted) in [(0, 10), (0, 1), (7, 10)] {
            assigned.apply(Assignments {
                runs: runs.clone(),
                settled: runs.keys().take(9).cloned().collect(),
                extent: Extent::Complete,
                restored,
                ..Assignments::default()
            });
            assert_eq!(std::mem::take(&mut assigned.prompted).len(), prompted);
            assert_eq!(assigned.deferred.len(), 10 - prompted);
        }
    }

    #[test]
    fn earlier_server_prompts_only_changed_runs_and_a_new_session_all() {
        let mut assigned = Assigned::default();
        for (mut message, prompted, count) in [
            (json!({"runs": {"a": true, "b": true}}), "ab", 2),
            (json!({"runs": {"a": true, "c": true}}), "c", 2),
            (
                json!({"runs": {"a": true, "c": true}, "extent": "Complete"}),
                "ac",
                2,
            ),
            (json!({"runs": {"d": true}, "extent": "Delta"}), "d", 3),
            (
                json!({"runs": {"d": true}, "removed": ["a"], "extent": "Delta"}),
                "d",
                2,
            ),
        ] {
            message["digest"] = json!([]);
            assigned.apply(serde_json::from_value(message).unwrap());
            assert_eq!(
                String::from_iter(std::mem::take(&mut assigned.prompted)),
                prompted
            );
            assert_eq!(assigned.runs.len(), count);
        }
    }
}
