//! How large each ReplicaSet of a Deployment should be: numbers in, numbers out.

use crate::share::{Round, of};
use jiff::Timestamp;
use k8s_openapi::{api::apps::v1::Deployment, apimachinery::pkg::util::intstr::IntOrString};
use std::cmp::Reverse;

/// What a Deployment allows.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Pods wanted.
    pub(crate) replicas: i32,
    /// Pods beyond that while it rolls.
    pub(crate) surge: i32,
    /// Pods below that that may be unavailable.
    pub(crate) unavailable: i32,
    /// Old pods go before new ones come.
    pub(crate) recreate: bool,
}

impl Limits {
    pub(crate) fn of(d: &Deployment) -> Self {
        let spec = d.spec.as_ref();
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
            p.and_then(|p| of(p, replicas, round)).unwrap_or(0).max(0)
        };
        let surge = part(rolling.and_then(|r| r.max_surge.as_ref()), Round::Up);
        let mut unavailable = part(
            rolling.and_then(|r| r.max_unavailable.as_ref()),
            Round::Down,
        );
        if surge == 0 && unavailable == 0 {
            unavailable = 1; // or nothing would ever move
        }
        Self {
            replicas,
            surge,
            unavailable: unavailable.min(replicas),
            recreate: false,
        }
    }

    /// The most pods at any time.
    pub(crate) fn most(&self) -> i32 {
        self.replicas.saturating_add(self.surge)
    }

    /// The fewest available pods.
    pub(crate) fn fewest(&self) -> i32 {
        self.replicas - self.unavailable
    }
}

/// Adds numbers of pods, each of which may be as large as `i32::MAX`.
pub(crate) fn total(numbers: impl IntoIterator<Item = i32>) -> i32 {
    numbers.into_iter().fold(0, i32::saturating_add)
}

/// A ReplicaSet, as far as its size goes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Set {
    /// Pods asked for.
    pub(crate) replicas: i32,
    pub(crate) available: i32,
    /// [`Limits::most`] when `replicas` was chosen, if noted.
    pub(crate) most: Option<i32>,
    pub(crate) created: Option<Timestamp>,
}

/// How large the set of the present template should be while it rolls; `others` is the size of all others together.
pub(crate) fn grow(limits: Limits, new: i32, others: i32) -> i32 {
    if limits.recreate || new > limits.replicas {
        return limits.replicas;
    }
    let room = (limits.most() - new).saturating_sub(others).max(0);
    new + room.min(limits.replicas - new)
}

/// Shrinks old sets, oldest first: pods that do not work at once, others as new ones become available.
/// `sizes` are those of `old`, and are changed.
pub(crate) fn shrink(limits: Limits, new: &Set, old: &[Set], sizes: &mut [i32]) {
    let usable = total(old.iter().map(|s| s.replicas)).saturating_add(new.available);
    let mut most = usable - limits.fewest();
    if most <= 0 {
        return;
    }
    let mut oldest_first: Vec<usize> = (0..old.len()).collect();
    oldest_first.sort_by_key(|i| (old[*i].created, *i));
    for i in &oldest_first {
        let broken = (sizes[*i] - old[*i].available).clamp(0, most);
        sizes[*i] -= broken;
        most -= broken;
    }
    let available = total(old.iter().chain([new]).map(|s| s.available));
    let mut spare = (available - limits.fewest()).max(0);
    for i in oldest_first {
        let go = sizes[i].min(spare);
        sizes[i] -= go;
        spare -= go;
    }
}

/// Shares a change of the Deployment's size among its sets in the midst of a rollout, in proportion to their sizes, and
/// the remainder to the largest. `known` is how many pods the Deployment had, for sets without a note.
pub(crate) fn spread(limits: Limits, sets: &[Set], known: i32) -> Vec<i32> {
    let total = total(sets.iter().map(|s| s.replicas));
    let allowed = if limits.replicas > 0 {
        limits.most()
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
            set.most.filter(|m| *m > 0).unwrap_or(known),
        ) {
            (0, _) => -set.replicas,
            (_, 0) => 0,
            (_, was) => {
                let fair = f64::from(set.replicas) * f64::from(limits.most()) / f64::from(was);
                fair.round() as i32 - set.replicas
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

    fn set(replicas: i32, available: i32, created: i64) -> Set {
        Set {
            replicas,
            available,
            most: None,
            created: Some(at(created)),
        }
    }

    #[test]
    fn new_pods_come_as_far_as_the_surge_allows() {
        assert_eq!(grow(limits(10, 3, 2), 0, 10), 3);
        assert_eq!(grow(limits(10, 3, 2), 3, 10), 3);
        assert_eq!(grow(limits(10, 3, 2), 8, 0), 10);
        assert_eq!(grow(limits(10, 3, 2), 12, 0), 10);
    }

    #[test]
    fn old_pods_that_do_not_work_go_first() {
        let (new, old) = (set(3, 0, 9), [set(4, 4, 1), set(6, 2, 2)]);
        let mut sizes = [4, 6];
        shrink(limits(10, 3, 2), &new, &old, &mut sizes);
        assert_eq!(sizes, [4, 4]);
    }

    #[test]
    fn a_change_of_size_is_shared_in_proportion() {
        let mut sets = [set(5, 5, 1), set(8, 8, 2)];
        for s in &mut sets {
            s.most = Some(13);
        }
        assert_eq!(spread(limits(20, 6, 5), &sets, 13), [10, 16]);
        assert_eq!(spread(limits(0, 0, 0), &sets, 13), [0, 0]);
    }

    #[test]
    fn largest_sizes_do_not_overflow() {
        let limits = limits(i32::MAX, i32::MAX, 0);
        let sets = [set(i32::MAX, 0, 1), set(i32::MAX, 0, 2)];
        assert_eq!(grow(limits, 0, i32::MAX), 0);
        shrink(limits, &sets[0], &sets, &mut [i32::MAX; 2]);
        assert!(
            spread(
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
        /// Whatever the sets report, a rollout asks for no more than the most, never takes available pods below the
        /// fewest, and comes to its end when all pods it asks for become available.
        #[test]
        fn a_rollout_keeps_its_limits_and_ends(
            replicas in 0..40i32, surge in 0..10i32, unavailable in 0..10i32, share in 0..=100i32,
        ) {
            prop_assume!(surge + unavailable > 0);
            let l = limits(replicas, surge, unavailable.min(replicas));
            prop_assume!(replicas == 0 || l.surge + l.unavailable > 0);
            let first = replicas * share / 100;
            let mut old = [set(first, first, 1), set(replicas - first, replicas - first, 2)];
            let mut new = set(0, 0, 3);
            let mut turns = 0;
            while new.available != replicas || old.iter().any(|s| s.replicas > 0) {
                turns += 1;
                prop_assert!(turns < 200, "it does not end: {new:?} {old:?}");
                let others = old.iter().map(|s| s.replicas).sum();
                let size = grow(l, new.replicas, others);
                if size == new.replicas {
                    let mut sizes = [old[0].replicas, old[1].replicas];
                    shrink(l, &new, &old, &mut sizes);
                    for (s, n) in old.iter_mut().zip(sizes) {
                        (s.replicas, s.available) = (n, s.available.min(n));
                    }
                } else {
                    new.replicas = size;
                }
                let total = new.replicas + old[0].replicas + old[1].replicas;
                let available = new.available + old[0].available + old[1].available;
                prop_assert!(total <= l.most() && available >= l.fewest());
                new.available = (new.available + 1).min(new.replicas);
            }
        }

        #[test]
        fn a_spread_gives_exactly_what_is_allowed(a in 1..50i32, b in 1..50i32, replicas in 0..120i32, surge in 0..20i32) {
            let sets = [Set { most: Some(a + b), ..set(a, a, 1) }, Set { most: Some(a + b), ..set(b, b, 2) }];
            let l = limits(replicas, surge, 1);
            let sizes = spread(l, &sets, a + b);
            let want = if replicas == 0 { 0 } else { l.most() };
            prop_assert_eq!(sizes.iter().sum::<i32>(), want);
            prop_assert!(sizes.iter().all(|s| *s >= 0));
        }
    }
}
