//! Keeps the files that a running pod has from the API current.

use super::{PodFiles, Refreshed, Scope, refresh};
use crate::{
    agent::{
        fetch,
        watches::{VolumeWatches, Watch},
    },
    pods::worker::{Activity, TaskLink, failing_check},
    spec::environment::namespace,
};
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Check, WallTime};
use std::{sync::Arc, time::Duration};

/// The interval at which files are updated while they are not known to be current.
const REFRESH_PERIOD: Duration = Duration::from_secs(60);
/// The longest sleep of a pod whose files are current.
const MAX_REST: Duration = Duration::from_secs(24 * 3600);
const REFRESH_RETRY: Duration = Duration::from_secs(10);
/// The minimum interval between two updates of one pod's files.
const MIN_REFRESH_GAP: Duration = Duration::from_millis(200);

/// Returns the watches of the objects that the pod mounts.
pub(in crate::pods) fn subscribe(
    watches: &VolumeWatches,
    link: &TaskLink,
    pod: &Pod,
) -> Vec<Arc<Watch>> {
    let sources = fetch::sources(pod).into_iter();
    sources
        .map(|source| watches.subscribe(namespace(pod), source, &link.files_changed))
        .collect()
}

/// The state of the task that updates a pod's mounted files.
///
/// Nearly every pod has this task for all its life, so it holds neither a version of the pod nor
/// the services, and its updates are boxed.
pub(in crate::pods) struct Follower {
    uid: String,
    watches: Vec<Arc<Watch>>,
    /// `None` until this agent has written the files.
    last: Option<Box<Refreshed>>,
    /// The health check, while updates fail.
    failing: Option<Box<Check>>,
}

impl Follower {
    pub(in crate::pods) fn new(
        uid: String,
        watches: Vec<Arc<Watch>>,
        last: Option<Box<Refreshed>>,
    ) -> Self {
        Self {
            uid,
            watches,
            last,
            failing: None,
        }
    }

    /// Keeps the files current for as long as it is polled.
    pub(in crate::pods) async fn run<'a>(
        &mut self,
        pod_files: impl Fn() -> PodFiles<'a>,
        link: &TaskLink,
    ) {
        let env = pod_files().env;
        let mut due = env.now() + REFRESH_PERIOD;
        let mut was_current = false;
        link.files_changed.notify_one();
        loop {
            let hinted = luthier_env::select! {
                () = env.sleep_until(due) => false,
                () = link.files_changed.notified() => true,
            };

            // An update reads the pod after this, so that is at least as new.
            let revision = link.handle.snapshot().files_revision;
            if self.is_current(revision, env.wall()) {
                was_current = true;
                due = env.now() + self.rest(env.wall());
                continue;
            }
            if hinted && !was_current && !self.is_stale(revision) {
                continue;
            }

            was_current = false;
            let wait = Box::pin(self.update(pod_files(), revision)).await;
            due = env.now() + wait;
            env.sleep(MIN_REFRESH_GAP).await;
        }
    }

    /// Returns the time for which current files need no check, unless a watch asks for one.
    fn rest(&self, now: WallTime) -> Duration {
        let tokens = self.last.iter().flat_map(|last| &last.tokens);
        let Some(renew) = tokens.map(|(_, token)| token.renew.0).min() else {
            return MAX_REST;
        };

        // Only a watch reports that the wall clock has jumped.
        if self.watches.is_empty() {
            return REFRESH_PERIOD;
        }
        Duration::from_nanos(renew.saturating_sub(now.0)).clamp(MIN_REFRESH_GAP, MAX_REST)
    }

    /// Returns whether the files are known to be out of date.
    fn is_stale(&self, revision: u64) -> bool {
        self.last.as_deref().is_none_or(|last| {
            let has_changed = |watch: &Arc<Watch>| watch.differs_from(written_version(last, watch));
            last.revision != revision || self.watches.iter().any(has_changed)
        })
    }

    /// Returns whether the files are known to be up to date.
    fn is_current(&self, revision: u64, now: WallTime) -> bool {
        self.last.as_deref().is_some_and(|last| {
            let is_confirmed = |watch: &Arc<Watch>| watch.confirms(written_version(last, watch));
            last.revision == revision
                && self.failing.is_none()
                && self.watches.iter().all(is_confirmed)
                && last.tokens.iter().all(|(_, token)| token.renew > now)
        })
    }

    /// Updates the files. Returns the time until they are checked again.
    async fn update(&mut self, pod_files: PodFiles<'_>, revision: u64) -> Duration {
        let Some(pod) = pod_files.storage.pods.last_synced(&self.uid) else {
            return MIN_REFRESH_GAP;
        };

        let scope = Scope::ApiFiles(self.last.as_deref());
        let (wait, failure) = match refresh(pod_files, &pod, revision, scope).await {
            Ok((written, stale)) => {
                self.last = written;
                (REFRESH_PERIOD, stale)
            }
            Err(e) => {
                let note = format!("Unable to update volumes: {e}");
                pod_files.events.about_pod(&pod, true, "FailedMount", note);
                (REFRESH_RETRY, Some(e))
            }
        };

        if let Some(cause) = failure {
            let new = || {
                Box::new(failing_check(
                    pod_files.env,
                    Some(&pod),
                    Activity::VolumeRefresh,
                ))
            };
            self.failing.get_or_insert_with(new).failed(cause);
        } else if let Some(check) = self.failing.take() {
            check.passed();
        }
        wait
    }
}

/// Returns the resourceVersion of a watched object in the files, empty if it did not exist.
fn written_version<'a>(written: &'a Refreshed, watch: &Watch) -> &'a str {
    let found = written
        .versions
        .iter()
        .find(|(source, _)| source == watch.source());
    found.map_or("", |(_, version)| version)
}
