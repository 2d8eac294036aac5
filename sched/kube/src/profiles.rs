use crate::{Metrics, extender::Extenders};
use luthier_sched::{Backoff, Scheduler};
use std::{fmt, sync::Arc, time::Duration};

/// The scheduling profiles of one [`Scheduling`](crate::Scheduling) loop: a scheduler for each
/// `schedulerName`, and the settings that they share.
///
/// All profiles share one snapshot and one queue, so they never allocate the same resources twice.
/// [`Configuration::profiles`](crate::Configuration::profiles) builds them from a configuration file.
///
/// ```
/// use luthier_sched::FirstFit;
/// use luthier_sched_kube::Profiles;
///
/// let profiles = Profiles::default().with("first-fit", || FirstFit);
/// assert!(profiles.names().eq(["default-scheduler", "first-fit"]));
/// ```
#[derive(Clone, Debug)]
pub struct Profiles {
    /// The profiles. Never empty.
    pub(crate) each: Vec<Profile>,
    pub(crate) extenders: Extenders,
    pub(crate) backoff: Backoff,
    pub(crate) time_limit: Duration,
    pod_groups: bool,
    metrics: Metrics,
}

#[derive(Clone)]
pub(crate) struct Profile {
    pub(crate) name: String,
    pub(crate) make: Arc<dyn Fn() -> Box<dyn Scheduler> + Send + Sync>,
    /// The time to wait for a claim to be bound, after which its pod is rescheduled.
    pub(crate) volume_timeout: Duration,
    /// The time from a claim's allocation until its binding conditions must be met.
    pub(crate) device_timeout: Duration,
}

impl Profile {
    pub(crate) fn new<S: Scheduler>(
        name: &str,
        make: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: name.to_owned(),
            make: Arc::new(move || Box::new(make())),
            volume_timeout: Duration::from_secs(600),
            device_timeout: Duration::from_secs(600),
        }
    }
}

impl fmt::Debug for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

impl Profiles {
    /// Creates a single profile, for the pods whose `schedulerName` is `name`.
    ///
    /// `make` is called for each leadership term, and to replace a scheduler that panicked or hung.
    /// State that must survive this belongs in the [`Snapshot`](luthier_sched::Snapshot).
    pub fn only<S: Scheduler>(name: &str, make: impl Fn() -> S + Send + Sync + 'static) -> Self {
        Self::of(vec![Profile::new(name, make)])
    }

    pub(crate) fn of(each: Vec<Profile>) -> Self {
        Self {
            each,
            extenders: Extenders::default(),
            backoff: Backoff::default(),
            time_limit: Duration::from_secs(5),
            pod_groups: false,
            metrics: Metrics::default(),
        }
    }

    /// Adds a profile, replacing any with the same name. See [`only`](Self::only) for `make`.
    pub fn with<S: Scheduler>(
        mut self,
        name: &str,
        make: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        self.each.retain(|profile| profile.name != name);
        self.each.push(Profile::new(name, make));
        self
    }

    /// Enables gang scheduling of PodGroups (`scheduling.k8s.io/v1alpha2`, KEP-4671). It is off by
    /// default, and `spec.schedulingGroup` is then ignored.
    pub fn with_pod_groups(self, pod_groups: bool) -> Self {
        Self { pod_groups, ..self }
    }

    /// Sets the time limit of one decision: 5 s by default, and at most 10 s. A slower decision is
    /// abandoned before twice the limit has passed.
    pub fn with_time_limit(self, limit: Duration) -> Self {
        let time_limit = limit.min(Duration::from_secs(10));
        Self { time_limit, ..self }
    }

    /// Returns the `schedulerName` of each profile.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.each.iter().map(|profile| &*profile.name)
    }

    /// Returns whether gang scheduling is enabled.
    pub fn pod_groups(&self) -> bool {
        self.pod_groups
    }

    /// Returns whether any extender is configured.
    pub fn has_extenders(&self) -> bool {
        !self.extenders.is_empty()
    }

    /// Returns the metrics, shared by every loop that uses these profiles or a clone of them.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns the index of the profile called `name`.
    pub(crate) fn find(&self, name: &str) -> Option<usize> {
        self.names().position(|own| own == name)
    }
}
