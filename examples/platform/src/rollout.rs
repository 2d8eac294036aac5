//! Decides the next step towards a release, without any I/O.
//!
//! Scaling, updates, rollbacks and drains are all one rule, the order `start-first` of SwarmKit's
//! updater: start a replacement, and delete the outdated replica once the new one is healthy.

use crate::deployment::Release;
use std::{cmp::Reverse, collections::BTreeSet};

/// The facts about an existing replica that a step depends on.
#[derive(Debug)]
pub(crate) struct Observed {
    pub(crate) name: String,
    pub(crate) standing: Standing,
    pub(crate) health: Health,
}

#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) enum Standing {
    Current,
    /// It is of another release, or its agent is being drained.
    Outdated,
    Deleted,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    Unready,
    /// It gets requests, but has not been ready for long.
    Ready,
    Healthy,
}

#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) create: Vec<String>,
    pub(crate) delete: Vec<String>,
    /// The number of current replicas that are healthy, up to the wanted number.
    pub(crate) healthy: usize,
}

/// Plans a step. The same replicas give the same names, so repeating a step before the cache shows
/// its effect does no harm.
pub(crate) fn plan(release: &Release, replicas: &[Observed]) -> Step {
    let wanted = release.app.replicas;
    let current = healthiest_first(replicas, Standing::Current);
    let outdated = healthiest_first(replicas, Standing::Outdated);

    // Outdated replicas stand in for the current ones that are not healthy yet.
    let healthy = current.iter().filter(|it| it.health == Health::Healthy);
    let healthy = healthy.count().min(wanted);
    let stand_ins = outdated.len().min(wanted - healthy);
    let surplus = current.iter().skip(wanted).chain(&outdated[stand_ins..]);

    let in_replacement = stand_ins.min(release.app.update.parallelism.get());
    let missing = (wanted - stand_ins + in_replacement).saturating_sub(current.len());
    let taken = BTreeSet::from_iter(replicas.iter().map(|it| &it.name));
    let free_names = (1..)
        .map(|number| format!("{}-v{}-{number}", release.app.name, release.version))
        .filter(|name| !taken.contains(name));

    Step {
        create: free_names.take(missing).collect(),
        delete: surplus.map(|it| it.name.clone()).collect(),
        healthy,
    }
}

fn healthiest_first(replicas: &[Observed], standing: Standing) -> Vec<&Observed> {
    let mut chosen = Vec::from_iter(replicas.iter().filter(|it| it.standing == standing));
    chosen.sort_by_key(|it| (Reverse(it.health), &it.name));
    chosen
}

#[cfg(test)]
mod tests;
