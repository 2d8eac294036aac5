//! A bound on the pods that terminate at once because their namespaces are deleted.
//!
//! Marking a pod is one cheap write, and finishing it takes several requests of its node. Without a
//! bound, those of a whole cluster arrive together and time out.

use super::content::PAGE_OBJECTS;
use crate::source_index::SourceIndex;
use futures::stream::BoxStream;
use luthier_core::Delta;
use luthier_env::{MonotonicTime, lock};
use luthier_kube::{Objects, ObjectsExt, TrimmedPod};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

/// The only value in the index of terminating pods.
const TERMINATING: &str = "terminating";

/// The limit for a namespace's first page of pods.
const FIRST_PAGE: Limit = Limit {
    terminating_pods: 1000,
    max_pause: Duration::from_secs(4),
};
/// The limit for its later pages. It is looser, so namespaces that have begun are finished first.
const LATER_PAGE: Limit = Limit {
    terminating_pods: 2000,
    max_pause: Duration::from_secs(3),
};

struct Limit {
    /// A page waits while this many pods of the cluster are terminating.
    terminating_pods: usize,
    /// The time after the latest page of any namespace at which the wait ends regardless. Pods with
    /// finalizers or on dead nodes may never go.
    max_pause: Duration,
}

/// The admission of requests that delete a page of pods.
#[derive(Debug)]
pub(super) struct Throttle {
    pods: SourceIndex<TrimmedPod>,
    /// Each [`Permit`] holds a clone.
    in_flight: Arc<()>,
    last_page_at: Mutex<MonotonicTime>,
}

/// A page whose pods count as terminating until this is dropped.
pub(super) struct Permit {
    _in_flight: Arc<()>,
}

impl Throttle {
    pub(super) fn new(pods: &Objects<TrimmedPod>) -> Self {
        let index = SourceIndex::new(pods.when(|_, _| false), |pod: &TrimmedPod| {
            let is_terminating = pod.metadata.deletion_timestamp.is_some();
            Vec::from_iter(is_terminating.then(|| TERMINATING.to_owned()))
        });
        Self {
            pods: index,
            in_flight: Arc::default(),
            last_page_at: Mutex::default(),
        }
    }

    /// Returns the creations and deletions of pods, and counts them. Call it once.
    pub(super) fn subscribe(&self) -> BoxStream<'static, Delta<TrimmedPod>> {
        self.pods.subscribe()
    }

    /// Returns whether a page may be deleted now. `is_continued` is false for a namespace's first.
    pub(super) fn is_open(&self, now: MonotonicTime, is_continued: bool) -> bool {
        let limit = if is_continued { LATER_PAGE } else { FIRST_PAGE };
        let pages = Arc::strong_count(&self.in_flight) - 1;
        let terminating = self.pods.count(TERMINATING) + pages * PAGE_OBJECTS as usize;
        terminating < limit.terminating_pods || now - *lock(&self.last_page_at) >= limit.max_pause
    }

    /// Starts a page, if the throttle [is open](Self::is_open).
    pub(super) fn admit(&self, now: MonotonicTime, is_continued: bool) -> Option<Permit> {
        if !self.is_open(now, is_continued) {
            return None;
        }

        *lock(&self.last_page_at) = now;
        let _in_flight = self.in_flight.clone();
        Some(Permit { _in_flight })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pod_status::test_pods::pod, time};
    use futures::{FutureExt, StreamExt};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use luthier_core::MemoryCache;
    use luthier_kube::{ObjectKey, key_of};

    fn at(second: u64) -> MonotonicTime {
        MonotonicTime(Duration::from_secs(second))
    }

    #[test]
    fn pages_in_flight_count_and_a_namespace_that_has_begun_goes_first() {
        let pods: Objects<TrimmedPod> = Arc::new(MemoryCache::<ObjectKey, TrimmedPod>::synced());
        let throttle = Throttle::new(&pods);
        let admit_all = |is_continued| {
            let permits = std::iter::from_fn(|| throttle.admit(at(0), is_continued));
            Vec::from_iter(permits.take(9))
        };

        let first = admit_all(false);
        let later = admit_all(true);
        assert_eq!((first.len(), later.len()), (2, 2));

        drop(later);
        assert!(throttle.is_open(at(0), true));
        assert!(!throttle.is_open(at(0), false));
    }

    #[test]
    fn pods_that_stay_slow_the_deletion_down_and_do_not_stop_it() {
        let cache = Arc::new(MemoryCache::<ObjectKey, TrimmedPod>::synced());
        for number in 0..FIRST_PAGE.terminating_pods {
            let mut pod = pod(&format!("p{number}"), "dead", None);
            pod.metadata.deletion_timestamp = Some(Time(time::at(0)));
            cache.put(key_of(&pod), pod);
        }
        let pods: Objects<TrimmedPod> = cache.clone();
        let throttle = Throttle::new(&pods);
        let mut events = throttle.subscribe();
        let mut receive = || while events.next().now_or_never().is_some() {};
        receive();

        let admitted = (0..10).filter(|second| throttle.admit(at(*second), false).is_some());
        assert_eq!(Vec::from_iter(admitted), [4, 8]);

        cache.remove(&ObjectKey::new("default", "p0"));
        receive();
        assert!(throttle.is_open(at(9), false));
    }
}
