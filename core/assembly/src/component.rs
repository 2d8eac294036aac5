//! Running the controllers or the scheduler, with optional leader election.

use crate::election;
use kube::Client;
#[cfg(feature = "controllers")]
use luthier_controllers::ControllerContext;
use luthier_core::{Leadership, Metrics, Observer, Runner, ShutdownReport};
use luthier_env::{Cancel, Env};
use luthier_kube::{Informers, ObjectKey};
use luthier_macros::compiled_once;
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
}

#[cfg(feature = "controllers")]
type AccountClients = Arc<dyn Fn(&str) -> Client + Send + Sync>;

/// A runner for a [`ControlPlaneComponent`] against any API server, with optional leader election.
#[derive(Clone)]
pub struct ComponentRunner {
    env: Env,
    component: ControlPlaneComponent,
    client: Client,
    informers: Informers,
    election: Option<(String, Duration)>,
    /// Set if the component runs in the process of the API server.
    pub(crate) server: Option<election::OwnServer>,
    lease: ObjectKey,
    metrics: Metrics,
    observer: Option<Observer>,
    #[cfg(feature = "controllers")]
    accounts: Option<AccountClients>,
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
            server: None,
            metrics: Metrics::default(),
            observer: None,
            #[cfg(feature = "controllers")]
            accounts: None,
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

    /// Runs each controller as its service account: see
    /// [`ControllerContext::with_service_accounts`]. With an election, the clients are fenced.
    #[cfg(feature = "controllers")]
    pub fn with_service_accounts(
        mut self,
        client_of: impl Fn(&str) -> Client + Send + Sync + 'static,
    ) -> Self {
        self.accounts = Some(Arc::new(client_of));
        self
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
    #[compiled_once]
    pub async fn run(self, cancel: Cancel) -> ShutdownReport {
        let (env, client) = (self.env.clone(), self.client.clone());
        let (lease, candidacy) = (self.lease.clone(), self.election.clone());
        let runner = |client, term: Option<&Leadership>| self.runner(client, term);
        election::run(
            env,
            client,
            lease,
            candidacy,
            self.server.clone(),
            cancel,
            runner,
        )
        .await
    }

    #[cfg(feature = "controllers")]
    fn controller_context(&self, client: Client, term: Option<&Leadership>) -> ControllerContext {
        let context = ControllerContext::new(self.env.clone(), client, self.informers.clone());
        #[cfg(feature = "server")]
        let context = match self.server.as_ref().and_then(|it| it.vitals.clone()) {
            Some(vitals) => context.with_server_clocks(move || vitals.clocks()),
            None => context,
        };
        let Some(client_of) = self.accounts.clone() else {
            return context;
        };
        let term = term.cloned();
        context.with_service_accounts(move |account| match &term {
            Some(term) => luthier_kube::fenced(client_of(account), term),
            None => client_of(account),
        })
    }

    #[cfg_attr(not(feature = "controllers"), allow(unused_variables))]
    fn runner(&self, client: Client, term: Option<&Leadership>) -> Runner {
        let mut runner = Runner::new(self.env.clone());
        match &self.component {
            #[cfg(feature = "controllers")]
            ControlPlaneComponent::Controllers(options, authority) => {
                let mut context = self
                    .controller_context(client, term)
                    .with_options(options.clone());
                context.authority.clone_from(authority);
                luthier_controllers::register(&mut runner, &context);
            }
            #[cfg(feature = "scheduler")]
            ControlPlaneComponent::Scheduler(profiles) => {
                let scheduling =
                    Scheduling::with_profiles(&self.env, client, &self.informers, profiles.clone());
                runner.add(scheduling, luthier_core::Options::default());
            }
        }

        runner.count_into(self.metrics.clone());
        if let Some(observer) = &self.observer {
            runner.observe(Arc::clone(observer));
        }
        runner
    }
}
