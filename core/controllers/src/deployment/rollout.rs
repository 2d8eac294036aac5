//! The arithmetic of a rollout: the size of each of a Deployment's ReplicaSets.
//!
//! Sources: `pkg/controller/deployment/rolling.go` and `pkg/controller/deployment/sync.go`.

use crate::int_or_percent::{Round, scaled_value};
use jiff::Timestamp;
use k8s_openapi::{api::apps::v1::Deployment, apimachinery::pkg::util::intstr::IntOrString};
use luthier_kube::VersionedField;
use std::cmp::Reverse;

/// A Deployment's replica count and strategy, with percentages resolved.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The desired number of pods.
    pub(crate) replicas: i32,
    /// The number of extra pods allowed during a rollout (`maxSurge`).
    pub(crate) surge: i32,
    /// The number of desired pods that may be unavailable (`maxUnavailable`).
    pub(crate) unavailable: i32,
    /// Whether the strategy is `Recreate`: old pods terminate before new ones are created.
    pub(crate) recreate: bool,
}

impl Limits {
    pub(crate) fn of(d: &Deployment) -> Self {
        let spec = d.spec.optional();
        let replicas = spec.and_then(|s| s.replicas).unwrap_or(1);
        let strategy = spec.and_then(|s| s.strategy.as_ref());
        if strategy.and_then(|s| s.type_.as_deref()) == Some("Recreate") {
            return Self {
                replicas,
                surge: 0,
                unavailable: 0,
                recreate: true,
            };
        }
        let rolling = strategy.and_then(|s| s.rolling_update.as_ref());
        let part = |p: Option<&IntOrString>, round| {
            p.and_then(|p| scaled_value(p, replicas, round))
                .unwrap_or(0)
                .max(0)
        };
        let surge = part(rolling.and_then(|r| r.max_surge.as_ref()), Round::Up);
        let mut unavailable = part(
            rolling.and_then(|r| r.max_unavailable.as_ref()),
            Round::Down,
        );
        if surge == 0 && unavailable == 0 {
            unavailable = 1; // Otherwise the rollout could never progress.
        }
        Self {
            replicas,
            surge,
            unavailable: unavailable.min(replicas),
            recreate: false,
        }
    }

    /// Returns the maximum number of pods at any time.
    pub(crate) fn max_replicas(&self) -> i32 {
        self.replicas.saturating_add(self.surge)
    }

    /// Returns the minimum number of available pods.
    pub(crate) fn min_available(&self) -> i32 {
        self.replicas - self.unavailable
    }
}

/// Adds numbers of pods, each of which may be as large as `i32::MAX`.
pub(crate) fn total(numbers: impl IntoIterator<Item = i32>) -> i32 {
    numbers.into_iter().fold(0, i32::saturating_add)
}

/// The fields of a ReplicaSet that determine its next size.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SetSize {
    /// The desired number of pods (`spec.replicas`).
    pub(crate) replicas: i32,
    pub(crate) available: i32,
    /// The value of [`Limits::max_replicas`] when `replicas` was set, if it was recorded.
    pub(crate) max_replicas: Option<i32>,
    pub(crate) created: Option<Timestamp>,
}

/// Returns the next size of the new ReplicaSet during a rollout. `new` is its current size, and
/// `others` the total size of all other ReplicaSets.
pub(crate) fn scale_up_new(limits: Limits, new: i32, others: i32) -> i32 {
    if limits.recreate || new > limits.replicas {
        return limits.replicas;
    }
    let headroom = (limits.max_replicas() - new).saturating_sub(others).max(0);
    new + headroom.min(limits.replicas - new)
}

/// Scales old ReplicaSets down, oldest first: unavailable pods at once, the others as new pods
/// become available. `sizes` holds the sizes of `old` and is updated in place.
pub(crate) fn scale_down_old(limits: Limits, new: &SetSize, old: &[SetSize], sizes: &mut [i32]) {
    let usable = total(old.iter().map(|s| s.replicas)).saturating_add(new.available);
    let mut max_removed = usable - limits.min_available();
    if max_removed <= 0 {
        return;
    }
    let mut oldest_first: Vec<usize> = (0..old.len()).collect();
    oldest_first.sort_by_key(|i| (old[*i].created, *i));
    for i in &oldest_first {
        let unavailable = (sizes[*i] - old[*i].available).clamp(0, max_removed);
        sizes[*i] -= unavailable;
        max_removed -= unavailable;
    }
    let available = total(old.iter().chain([new]).map(|s| s.available));
    let mut spare = (available - limits.min_available()).max(0);
    for i in oldest_first {
        let removed = sizes[i].min(spare);
        sizes[i] -= removed;
        spare -= removed;
    }
}

/// Distributes a scaling of the Deployment during a rollout over its ReplicaSets, in proportion to
/// their sizes. The largest gets the remainder. `previous_total` is the Deployment's previous
/// number of pods, used for ReplicaSets without the `max-replicas` annotation.
pub(crate) fn scale_proportionally(
    limits: Limits,
    sets: &[SetSize],
    previous_total: i32,
) -> Vec<i32> {
    let total = total(sets.iter().map(|s| s.replicas));
    let allowed = if limits.replicas > 0 {
        limits.max_replicas()
    } else {
        0
    };
    let change = allowed - total;
    let mut sizes: Vec<i32> = sets.iter().map(|s| s.replicas).collect();
    if change == 0 {
        return sizes;
    }
    let mut order: Vec<usize> = (0..sets.len()).collect();
    if change > 0 {
        order.sort_by_key(|i| (Reverse(sets[*i].replicas), Reverse(sets[*i].created)));
    } else {
        order.sort_by_key(|i| (Reverse(sets[*i].replicas), sets[*i].created));
    }
    let mut done = 0i32;
    for i in &order {
        let set = &sets[*i];
        let left = change.saturating_sub(done);
        let part = match (
            limits.replicas,
            set.max_replicas
                .filter(|m| *m > 0)
                .unwrap_or(previous_total),
        ) {
            (0, _) => -set.replicas,
            (_, 0) => 0,
            (_, was) => {
                let proportional =
                    f64::from(set.replicas) * f64::from(limits.max_replicas()) / f64::from(was);
                proportional.round() as i32 - set.replicas
            }
        };
        let part = if change > 0 {
            part.min(left)
        } else {
            part.max(left)
        };
        sizes[*i] = sizes[*i].saturating_add(part);
        done = done.saturating_add(part);
    }
    if let Some(first) = order.first() {
        sizes[*first] = sizes[*first]
            .saturating_add(change.saturating_sub(done))
            .max(0);
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::at;
    use proptest::prelude::*;

    fn limits(replicas: i32, surge: i32, unavailable: i32) -> Limits {
        Limits {
            replicas,
            surge,
            unavailable,
            recreate: false,
        }
    }

    fn set(replicas: i32, available: i32, created: i64) -> SetSize {
        SetSize {
            replicas,
            available,
            max_replicas: None,
            created: Some(at(created)),
        }
    }

    #[test]
    fn new_replica_set_scales_up_within_max_surge() {
        assert_eq!(scale_up_new(limits(10, 3, 2), 0, 10), 3);
        assert_eq!(scale_up_new(limits(10, 3, 2), 3, 10), 3);
        assert_eq!(scale_up_new(limits(10, 3, 2), 8, 0), 10);
        assert_eq!(scale_up_new(limits(10, 3, 2), 12, 0), 10);
    }

    #[test]
    fn unavailable_old_pods_are_scaled_down_first() {
        let new = set(3, 0, 9);
        let old = [set(4, 4, 1), set(6, 2, 2)];
        let mut sizes = [4, 6];
        scale_down_old(limits(10, 3, 2), &new, &old, &mut sizes);
        assert_eq!(sizes, [4, 4]);
    }

    #[test]
    fn scaling_during_a_rollout_is_proportional() {
        let mut sets = [set(5, 5, 1), set(8, 8, 2)];
        for s in &mut sets {
            s.max_replicas = Some(13);
        }
        assert_eq!(scale_proportionally(limits(20, 6, 5), &sets, 13), [10, 16]);
        assert_eq!(scale_proportionally(limits(0, 0, 0), &sets, 13), [0, 0]);
    }

    #[test]
    fn largest_sizes_do_not_overflow() {
        let limits = limits(i32::MAX, i32::MAX, 0);
        let sets = [set(i32::MAX, 0, 1), set(i32::MAX, 0, 2)];
        assert_eq!(scale_up_new(limits, 0, i32::MAX), 0);
        scale_down_old(limits, &sets[0], &sets, &mut [i32::MAX; 2]);
        assert!(
            scale_proportionally(
                Limits {
                    replicas: 1,
                    ..limits
                },
                &sets,
                1
            )
            .iter()
            .all(|n| *n >= 0)
        );
    }

    proptest! {
        /// A rollout never exceeds the maximum number of pods, never drops below the minimum of
        /// available pods, and finishes if all requested pods become available.
        #[test]
        fn rollout_respects_its_limits_and_finishes(
            replicas in 0..40i32, surge in 0..10i32, unavailable in 0..10i32, share in 0..=100i32,
        ) {
            prop_assume!(surge + unavailable > 0);
            let l = limits(replicas, surge, unavailable.min(replicas));
            prop_assume!(replicas == 0 || l.surge + l.unavailable > 0);
            let first = replicas * share / 100;
            let mut old = [set(first, first, 1), set(replicas - first, replicas - first, 2)];
            let mut new = set(0, 0, 3);
            let mut steps = 0;
            while new.available != replicas || old.iter().any(|s| s.replicas > 0) {
                steps += 1;
                prop_assert!(steps < 200, "the rollout does not finish: {new:?} {old:?}");
                let others = old.iter().map(|s| s.replicas).sum();
                let size = scale_up_new(l, new.replicas, others);
                if size == new.replicas {
                    let mut sizes = [old[0].replicas, old[1].replicas];
                    scale_down_old(l, &new, &old, &mut sizes);
                    for (s, n) in old.iter_mut().zip(sizes) {
                        (s.replicas, s.available) = (n, s.available.min(n));
                    }
                } else {
                    new.replicas = size;
                }
                let total = new.replicas + old[0].replicas + old[1].replicas;
                let available = new.available + old[0].available + old[1].available;
                prop_assert!(total <= l.max_replicas() && available >= l.min_available());
                new.available = (new.available + 1).min(new.replicas);
            }
        }

        #[test]
        fn proportional_sizes_add_up_to_the_allowed_total(a in 1..50i32, b in 1..50i32, replicas in 0..120i32, surge in 0..20i32) {
            let sets = [SetSize { max_replicas: Some(a + b), ..set(a, a, 1) }, SetSize { max_replicas: Some(a + b), ..set(b, b, 2) }];
            let l = limits(replicas, surge, 1);
            let sizes = scale_proportionally(l, &sets, a + b);
            let want = if replicas == 0 { 0 } else { l.max_replicas() };
            prop_assert_eq!(sizes.iter().sum::<i32>(), want);
            prop_assert!(sizes.iter().all(|s| *s >= 0));
        }
    }
}
