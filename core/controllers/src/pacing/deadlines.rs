//! The rules by which held statuses leave a Deployment's progress deadline where it would be.
//!
//! Progress passes two statuses, and each may be held. It is therefore dated when the ReplicaSet
//! controller counts it, and neither status is held when the deadline is near.

use super::MAX_HOLD;
use crate::{
    conditions::{self, Condition},
    progress::Progress,
    time::{add_seconds, api_time, until},
};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus};
use luthier_env::lock;
use luthier_kube::{ObjectKey, VersionedField};
use std::{collections::BTreeMap, sync::Mutex, time::Duration};

/// The time for both holds, and for the queues between them.
const MAX_LAG: Duration = MAX_HOLD.saturating_mul(3);

/// Returns whether the progress deadline of `d` could pass while a status is held, or has passed.
pub(crate) fn is_deadline_near(d: &Deployment, now: Timestamp) -> bool {
    let Some(seconds) = d.spec.optional().and_then(|s| s.progress_deadline_seconds) else {
        return false;
    };
    let all = d.status.as_ref().and_then(|s| s.conditions.as_deref());
    let start = match conditions::find(all.unwrap_or_default(), "Progressing") {
        Some(c) if c.status() == "False" => return true,
        Some(c) if c.reason() != "NewReplicaSetAvailable" => c.last_update_time.as_ref(),
        _ => None,
    };

    let end = add_seconds(start.map_or(now, |time| time.0), seconds.into());
    until(end, now).is_none_or(|left| left <= MAX_LAG)
}

/// The latest counts of each ReplicaSet, and the time at which they last showed progress.
#[derive(Debug, Default)]
pub(crate) struct ProgressDates(Mutex<BTreeMap<ObjectKey, (Progress, Timestamp)>>);

impl ProgressDates {
    /// Records the `new` counts of a set whose status has the `stored` ones.
    pub(crate) fn record(&self, set: &ObjectKey, stored: &Progress, new: Progress, now: Timestamp) {
        let mut all = lock(&self.0);
        let old = all.get(set).map_or(stored, |(counts, _)| counts);
        if new.replicas != old.replicas || new.ready > old.ready || new.available > old.available {
            all.insert(set.clone(), (new, now));
        } else if let Some((counts, _)) = all.get_mut(set) {
            *counts = new;
        }
    }

    pub(crate) fn forget(&self, set: &ObjectKey) {
        lock(&self.0).remove(set);
    }

    /// Returns the time of the latest progress of `sets`.
    pub(crate) fn latest(&self, sets: impl Iterator<Item = ObjectKey>) -> Option<Timestamp> {
        let all = lock(&self.0);
        sets.filter_map(|set| Some(all.get(&set)?.1)).max()
    }
}

/// Moves the progress that `new` reports to `date`, at which it was counted.
pub(crate) fn backdate(
    d: &Deployment,
    new: &mut DeploymentStatus,
    date: Timestamp,
    now: Timestamp,
) {
    let Some(old) = &d.status else {
        return;
    };
    // In these cases the progress was not held, and may have another cause than the counts.
    if old.observed_generation != new.observed_generation
        || is_deadline_near(d, now)
        || until(now, date).is_some_and(|age| age > MAX_LAG)
    {
        return;
    }

    let stored = conditions::find(old.conditions.as_deref().unwrap_or_default(), "Progressing");
    let earliest = stored.and_then(|c| c.last_update_time.as_ref());
    let date = earliest.map_or(date, |time| date.max(time.0));
    for condition in new.conditions.iter_mut().flatten() {
        if condition.reason() == "ReplicaSetUpdated"
            && let Some(time) = &mut condition.last_update_time
        {
            *time = api_time(date.min(time.0));
        }
    }
}
