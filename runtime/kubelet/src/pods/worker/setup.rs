//! The results of a pod's setups.

use crate::lifecycle::actions::StartFailure;
use k8s_openapi::api::core::v1::Pod;
use luthier_env::{Backoff, MonotonicTime};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The results of setting up the pod.
#[derive(Debug, Default)]
pub(in crate::pods) struct Setup {
    /// The generation whose spec this agent admitted.
    pub(in crate::pods) admitted_generation: Option<i64>,
    /// The last failed start of each container and the image that it tried, by container name.
    pub(in crate::pods) failures: BTreeMap<String, (StartFailure, Option<String>)>,
    /// The retry time and the current back-off after a sandbox, network or volume failure.
    pub(in crate::pods) back_off: Option<(MonotonicTime, Duration)>,
    /// The addresses of the last sandbox that had a network. They stay in the status after it
    /// stops.
    pub(in crate::pods) addresses: Option<Vec<IpAddr>>,
}

/// The result of an attempt to start a container.
#[derive(Debug)]
pub(in crate::pods) struct StartResult {
    pub(in crate::pods) container: String,
    pub(in crate::pods) image: Option<String>,
    pub(in crate::pods) failure: Option<StartFailure>,
}

impl Setup {
    /// Returns whether this agent has admitted this generation of the pod.
    pub(in crate::pods) fn has_admitted(&self, pod: &Pod) -> bool {
        self.admitted_generation.is_some() && self.admitted_generation == pod.metadata.generation
    }

    /// Returns the last failed start of each container, by name.
    pub(in crate::pods) fn start_failures(&self) -> BTreeMap<String, StartFailure> {
        let all = self.failures.iter();
        all.map(|(name, (failure, _))| (name.clone(), failure.clone()))
            .collect()
    }

    /// Records the end of a setup. The back-off doubles with each failure.
    pub(super) fn finish(&mut self, has_succeeded: bool, at: MonotonicTime) {
        let wait = BACKOFF.after(self.back_off.map(|(_, last)| last));
        self.back_off = (!has_succeeded).then(|| (at + wait, wait));
    }

    pub(super) fn finish_start(&mut self, result: StartResult) {
        if let Some(failure) = result.failure {
            self.failures
                .insert(result.container, (failure, result.image));
        } else {
            self.failures.remove(&result.container);
        }
    }
}
