//! The choice of the status changes that a workload controller writes at once.
//!
//! Clients wait for a new generation to be observed, and for all pods to exist, to be ready or to
//! be gone. The counts on the way there may be held by a controller that has a backlog.

/// The counts in the status of a workload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) observed_generation: Option<i64>,
    pub(crate) desired: i32,
    pub(crate) replicas: i32,
    pub(crate) updated: i32,
    pub(crate) ready: i32,
    pub(crate) available: i32,
    /// Pods that have yet to go, and do not count as replicas.
    pub(crate) leaving: i32,
}

impl Progress {
    /// Returns whether the change from `old` must be written at once.
    pub(crate) fn is_urgent_after(&self, old: &Self) -> bool {
        let milestones = self.milestones();
        self.observed_generation != old.observed_generation
            || self.ready < old.ready
            || self.available < old.available
            || milestones != old.milestones()
            || milestones.iter().all(|reached| *reached)
    }

    /// Returns whether the change from `old` is only a step on the way: no pod was lost, and some
    /// have yet to become ready or to go.
    pub(crate) fn is_interim_after(&self, old: &Self) -> bool {
        let [_, all_ready, ..] = self.milestones();
        self.ready >= old.ready
            && self.available >= old.available
            && !(all_ready && self.is_urgent_after(old))
    }

    /// Returns whether the counts are those of `generation`, and nothing is left to wait for.
    pub(crate) fn is_final(&self, generation: Option<i64>) -> bool {
        self.observed_generation == generation && self.milestones() == [true; 4]
    }

    fn milestones(&self) -> [bool; 4] {
        let created = self.replicas == self.desired && self.updated == self.desired;
        [
            created,
            self.replicas == self.desired && self.ready == self.desired,
            created && self.available == self.desired,
            created && self.leaving == 0,
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress([replicas, ready, available, leaving]: [i32; 4]) -> Progress {
        Progress {
            observed_generation: Some(1),
            desired: 9,
            replicas,
            updated: replicas,
            ready,
            available,
            leaving,
        }
    }

    #[test]
    fn only_a_milestone_or_a_lost_pod_is_urgent() {
        for (old, new, is_urgent) in [
            ([1, 0, 0, 0], [8, 0, 0, 0], false),
            ([8, 0, 0, 0], [9, 0, 0, 0], true),
            ([9, 0, 0, 0], [9, 8, 8, 0], false),
            ([9, 8, 0, 0], [9, 9, 0, 0], true),
            ([9, 9, 8, 0], [9, 9, 9, 0], true),
            ([9, 9, 9, 0], [9, 8, 8, 0], true),
            ([9, 8, 8, 0], [9, 7, 7, 0], true),
            ([9, 9, 9, 3], [9, 9, 9, 1], false),
            ([9, 9, 9, 1], [9, 9, 9, 0], true),
        ] {
            let actual = progress(new).is_urgent_after(&progress(old));
            assert_eq!(actual, is_urgent, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn neither_a_loss_nor_a_final_state_is_interim() {
        for (old, new, is_interim) in [
            ([0, 0, 0, 0], [9, 0, 0, 0], true),
            ([9, 0, 0, 0], [9, 8, 8, 0], true),
            ([9, 9, 9, 3], [9, 9, 9, 1], true),
            ([9, 8, 0, 0], [9, 9, 0, 0], false),
            ([9, 9, 8, 0], [9, 9, 9, 0], false),
            ([9, 5, 5, 0], [9, 4, 4, 0], false),
            ([9, 9, 9, 1], [9, 9, 9, 0], false),
        ] {
            let actual = progress(new).is_interim_after(&progress(old));
            assert_eq!(actual, is_interim, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn new_generation_is_urgent() {
        let old = progress([1, 0, 0, 0]);
        let new = Progress {
            observed_generation: Some(2),
            ..old
        };
        assert!(new.is_urgent_after(&old));
    }
}
