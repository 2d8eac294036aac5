//! Running the controllers or the scheduler, with optional leader election.

use crate::election;
use kube::Client;
#[cfg(feature = "controllers")]
use luthier_controllers::ControllerContext;
use luthier_core::{Metrics, Observer, Runner, ShutdownReport};
use luthier_env::{Cancel, Env};
use luthier_kube::{Informers, ObjectKey};
#[cfg(feature = "controllers")]
use luthier_pki::CertificateAuthority;
#[cfg(feature = "scheduler")]
use luthier_sched_kube::{Profiles, Scheduling};
use std::{fmt::Debug, sync::Arc, time::Duration};

/// A control plane component of which one instance is active at a time.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ControlPlaneComponent {
    /// The controllers that the options select, with an optional CA to sign node certificates.
    #[cfg(feature = "controllers")]
    Controllers(
        luthier_controllers::Options,
        Option<Arc<CertificateAuthority>>,
    ),
    /// The scheduler, for pods whose `schedulerName` is one of these profiles.
    #[cfg(feature = "scheduler")]
    Scheduler(Profiles),
}

impl ControlPlaneComponent {
    /// Returns the component's name. Its Lease in `kube-system` has this name, and its user is
    /// `system:<name>`.
    pub fn name(&self) -> &'static str {
        match self {
            #[cfg(feature = "controllers")]
            ControlPlaneComponent::Controllers(..) => "kube-controller-manager",
            #[cfg(feature = "scheduler")]
            ControlPlaneComponent::Scheduler(_) => "kube-scheduler",
        }
    }

    fn add(&self, runner: &mut Runner, env: &Env, client: Client, informers: &Informers) {
        match self {
            #[cfg(feature = "controllers")]
            ControlPlaneComponent::Controllers(options, authority) => {
                let mut context = ControllerContext::new(env.clone(), client, informers.clone())
                    .with_options(options.clone());
                context.authority.clone_from(authority);
                luthier_controllers::register(runner, &context);
            }
            #[cfg(feature = "scheduler")]
            ControlPlaneComponent::Scheduler(profiles) => {
                let scheduling =
                    Scheduling::with_profiles(env, client, informers, profiles.clone());
                runner.add(scheduling, luthier_core::Options::default());
            }
        }
    }
}

/// A runner for a [`ControlPlaneComponent`] against any API server, with optional leader election.
#[derive(Clone)]
pub struct ComponentRunner {
    env: Env,
    component: ControlPlaneComponent,
    client: Client,
    informers: Informers,
    election: Option<(String, Duration)>,
    lease: ObjectKey,
    metrics: Metrics,
    observer: Option<Observer>,
}

impl Debug for ComponentRunner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ComponentRunner")
            .field("component", &self.component)
            .field("election", &self.election)
            .finish_non_exhaustive()
    }
}

impl ComponentRunner {
    /// Creates a runner that writes through `client` and reads from `informers`. Start it with
    /// [`run`](Self::run).
    pub fn new(
        env: Env,
        component: ControlPlaneComponent,
        client: Client,
        informers: Informers,
    ) -> Self {
        Self {
            lease: ObjectKey::new("kube-system", component.name()),
            env,
            component,
            client,
            informers,
            election: None,
            metrics: Metrics::default(),
            observer: None,
        }
    }

    /// Enables leader election and fences all writes. `holder` must be unique among the candidates,
    /// and `term` is the lease duration.
    pub fn with_election(self, holder: impl Into<String>, term: Duration) -> Self {
        Self {
            election: Some((holder.into(), term)),
            ..self
        }
    }

    /// Sets the election's Lease, to run alongside instances that use the component's default
    /// Lease.
    pub fn with_lease(self, lease: ObjectKey) -> Self {
        Self { lease, ..self }
    }

    /// Records metrics in `metrics`.
    pub fn with_metrics(self, metrics: Metrics) -> Self {
        Self { metrics, ..self }
    }

    /// Calls `observer` after every reconcile.
    pub fn with_observer(self, observer: Option<Observer>) -> Self {
        Self { observer, ..self }
    }

    /// Runs the component until `cancel` is cancelled, then shuts down gracefully.
    pub async fn run(self, cancel: Cancel) -> ShutdownReport {
        let (env, client) = (self.env.clone(), self.client.clone());
        let (lease, candidacy) = (self.lease.clone(), self.election.clone());
        let runner = |client| self.runner(client);
        election::run(env, client, lease, candidacy, cancel, runner).await
    }

    fn runner(&self, client: Client) -> Runner {
        let mut runner = Runner::new(self.env.clone());
        self.component
            .add(&mut runner, &self.env, client, &self.informers);
        runner.count_into(self.metrics.clone());
        if let Some(observer) = &self.observer {
            runner.observe(Arc::clone(observer));
        }
        runner
    }
}
