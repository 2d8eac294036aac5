//! The loop's own reasons to let work wait that a scheduler would place, for the simulation's audit.

use super::{
    affinity::{Hidden, resolve_namespaces},
    notes::Notes,
};
use luthier_sched::{Decision, PodInfo, Scheduler, Snapshot};
use luthier_store::Store;
use std::{collections::BTreeMap, sync::Arc};

/// Returns whether the store shows that room is reserved for an overdue work.
pub(crate) async fn is_room_reserved(store: &dyn Store) -> bool {
    let notes = Notes::load(store).await;
    notes.is_ok_and(|notes| notes.timers.reservation.is_some())
}

/// Returns whether `pods` fit together on the hosts of `cluster` beside the `runs`, each with its host.
pub(crate) fn fits<'a>(
    scheduler: &mut dyn Scheduler,
    pods: &[&PodInfo],
    mut cluster: Snapshot,
    runs: impl Iterator<Item = (&'a PodInfo, &'a str)>,
) -> bool {
    let resolved = |pod: &PodInfo| Arc::new(resolve_namespaces(pod.clone()));
    for (run, host) in runs {
        scheduler.reserve(&resolved(run), cluster.slot(host), &mut cluster);
    }

    let pods = Vec::from_iter(pods.iter().map(|pod| resolved(pod)));
    let mut hidden = Hidden::default();
    for pod in &pods {
        hidden.merge(Hidden::new(pod, &[], false, &cluster, &BTreeMap::new()));
    }
    let narrowed = hidden.narrow(&cluster);
    let decision = scheduler.schedule(&pods, narrowed.as_ref().unwrap_or(&cluster));
    matches!(decision, Decision::Bind(_) | Decision::Group(_))
}
