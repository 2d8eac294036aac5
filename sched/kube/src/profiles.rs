use crate::{Configuration, Metrics, extender::Extenders};
use luthier_sched::{Backoff, Scheduler};
use std::{fmt, sync::Arc, time::Duration};

/// The `schedulerName` of pods that name none.
pub const DEFAULT_SCHEDULER: &str = "default-scheduler";

/// The schedulers of one [`Scheduling`](crate::Scheduling) loop, each under the `schedulerName` of its pods, and what they share.
///
/// All see one cluster and one queue, so no two of them give away the same room. [`Configuration::profiles`] makes them from a file.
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
    /// Never empty.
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
    /// Claims that have no volume by then have their pod placed anew.
    pub(crate) volume_timeout: Duration,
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
        }
    }
}

impl fmt::Debug for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

impl Default for Profiles {
    /// The `default-scheduler`, as kube-scheduler is without a file.
    fn default() -> Self {
        let profiles = Configuration::default().profiles();
        profiles.expect("the default names only plugins that are there")
    }
}

impl Profiles {
    /// One scheduler, for the pods whose `schedulerName` is `name`.
    ///
    /// `make` is called for each term of leadership, and to replace a scheduler that panicked or hangs. What a scheduler must not forget
    /// therefore belongs into the [`Snapshot`](luthier_sched::Snapshot).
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

    /// Adds a scheduler as [`only`](Self::only) describes it, in place of one of the same name.
    pub fn with<S: Scheduler>(
        mut self,
        name: &str,
        make: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        self.each.retain(|profile| profile.name != name);
        self.each.push(Profile::new(name, make));
        self
    }

    /// Places the pods of a PodGroup (`scheduling.k8s.io/v1alpha2`, KEP-4671) as a gang. Off by default: `spec.schedulingGroup` is then ignored.
    pub fn with_pod_groups(self, pod_groups: bool) -> Self {
        Self { pod_groups, ..self }
    }

    /// How long one decision may take, 5 s by default and 10 s at most. One that takes longer is given up before twice that has passed.
    pub fn with_time_limit(self, limit: Duration) -> Self {
        let time_limit = limit.min(Duration::from_secs(10));
        Self { time_limit, ..self }
    }

    /// The `schedulerName`s that are served.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.each.iter().map(|profile| &*profile.name)
    }

    /// Whether PodGroups are honoured.
    pub fn pod_groups(&self) -> bool {
        self.pod_groups
    }

    /// What every loop over these profiles, or a clone of them, has done so far.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The index of a profile.
    pub(crate) fn find(&self, name: &str) -> Option<usize> {
        self.names().position(|own| own == name)
    }
}
