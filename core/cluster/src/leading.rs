use kube::Client;
use luthier_controllers::Parts;
use luthier_core::{Leadership, Metrics, Observer, Options, Report, Runner, lead};
use luthier_env::{Cancel, Env};
use luthier_kube::{Informers, LeaseElector, ObjectKey, fenced};
use luthier_pki::Authority;
use luthier_sched_kube::{Profiles, Scheduling};
use std::{fmt::Debug, sync::Arc, time::Duration};

/// What one leader at a time does for a cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Role {
    /// The control loops, as their options choose. An authority signs the certificates of nodes that join.
    Controllers(luthier_controllers::Options, Option<Arc<Authority>>),
    /// The scheduler, for the pods that name one of these profiles.
    Scheduler(Profiles),
}

impl Role {
    /// The name of the Lease in `kube-system`, and the user's after `system:`.
    pub fn name(&self) -> &'static str {
        match self {
            Role::Controllers(..) => "kube-controller-manager",
            Role::Scheduler(_) => "kube-scheduler",
        }
    }

    fn add(&self, runner: &mut Runner, env: &Env, client: Client, informers: &Informers) {
        match self {
            Role::Controllers(options, authority) => {
                let mut parts = Parts::new(env.clone(), client, informers.clone())
                    .with_options(options.clone());
                parts.authority.clone_from(authority);
                luthier_controllers::register(runner, &parts);
            }
            Role::Scheduler(profiles) => {
                let scheduling =
                    Scheduling::with_profiles(env, client, informers, profiles.clone());
                runner.add(scheduling, Options::default());
            }
        }
    }
}

/// Runs a [`Role`] against any API server, alone or elected among several.
#[derive(Clone)]
pub struct Leading {
    env: Env,
    role: Role,
    client: Client,
    informers: Informers,
    election: Option<(String, Duration)>,
    lease: ObjectKey,
    metrics: Metrics,
    observer: Option<Observer>,
}

impl Debug for Leading {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leading")
            .field("role", &self.role)
            .field("election", &self.election)
            .finish_non_exhaustive()
    }
}

impl Leading {
    /// `client` writes, `informers` read. Nothing runs before [`run`](Self::run).
    pub fn new(env: Env, role: Role, client: Client, informers: Informers) -> Self {
        Self {
            lease: ObjectKey::new("kube-system", role.name()),
            env,
            role,
            client,
            informers,
            election: None,
            metrics: Metrics::default(),
            observer: None,
        }
    }

    /// Runs only while elected, for terms of so long; `holder` tells this candidate from all others. Writes are fenced.
    pub fn with_election(self, holder: impl Into<String>, term: Duration) -> Self {
        Self {
            election: Some((holder.into(), term)),
            ..self
        }
    }

    /// Is elected by this Lease instead of the role's own, to work beside those that have that one.
    pub fn with_lease(self, lease: ObjectKey) -> Self {
        Self { lease, ..self }
    }

    /// Counts into `metrics`.
    pub fn with_metrics(self, metrics: Metrics) -> Self {
        Self { metrics, ..self }
    }

    /// Tells `observer` of every reconcile.
    pub fn with_observer(self, observer: Option<Observer>) -> Self {
        Self { observer, ..self }
    }

    /// Runs until `cancel`, and ends in order.
    pub async fn run(self, cancel: Cancel) -> Report {
        let Some((holder, term)) = self.election.clone() else {
            return self.runner(None).run(cancel).await;
        };
        let lease = self.lease.clone();
        let elector =
            LeaseElector::new(self.env.clone(), self.client.clone(), lease, holder).with_term(term);
        lead(self.env.clone(), elector, cancel, |term| {
            self.runner(Some(term))
        })
        .await
    }

    fn runner(&self, term: Option<&Leadership>) -> Runner {
        let client = term.map_or_else(
            || self.client.clone(),
            |term| fenced(self.client.clone(), term),
        );
        let mut runner = Runner::new(self.env.clone());
        self.role
            .add(&mut runner, &self.env, client, &self.informers);
        runner.count_into(self.metrics.clone());
        if let Some(observer) = &self.observer {
            runner.observe(Arc::clone(observer));
        }
        runner
    }
}
