//! The in-process control plane and its builder.

use crate::{ComponentRunner, ControlPlaneComponent, Error, ErrorKind, explanations::Explanations};
use kube::Client;
use luthier_apiserver::{ApiServer, Identity};
use luthier_core::{Metrics, Observer, ShutdownReport};
use luthier_env::{Cancel, Env, Task};
use luthier_kube::Informers;
use luthier_kubelet::Kubelet;
use luthier_pki::CertificateAuthority;
use luthier_runtime::ContainerRuntime;
use luthier_sched_kube::Profiles;
use luthier_store::{MemoryStore, Store};
use std::{fmt::Debug, sync::Arc, time::Duration};

/// A running control plane in this process: the API server, the controllers and the scheduler.
///
/// Dropping it leaves all of them running. Call [`stop`](Self::stop) for a graceful shutdown.
#[derive(Debug)]
pub struct ControlPlane {
    api: ApiServer,
    env: Env,
    informers: Informers,
    metrics: Metrics,
    stop: Cancel,
    tasks: Vec<Task<ShutdownReport>>,
}

type Configure = Box<dyn FnOnce(luthier_apiserver::Builder) -> luthier_apiserver::Builder + Send>;

/// A builder for a [`ControlPlane`].
///
/// ```
/// use luthier::{ControlPlane, env::Env};
///
/// # tokio::runtime::Builder::new_current_thread().enable_time()
/// #     .start_paused(true).build().unwrap().block_on(async {
/// let builder = ControlPlane::builder(Env::simulated(1));
/// let api_only = builder.without_controllers().without_scheduler().start().await.unwrap();
/// assert!(api_only.metrics().snapshot().is_empty());
/// # });
/// ```
#[must_use = "nothing runs before start()"]
pub struct Builder {
    env: Env,
    store: Option<Arc<dyn Store>>,
    configure: Option<Configure>,
    controllers: Option<luthier_controllers::Options>,
    authority: Option<Arc<CertificateAuthority>>,
    scheduler: Option<Profiles>,
    election: Option<(String, Duration)>,
    observer: Option<Observer>,
}

impl Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut s = f.debug_struct("Builder");
        s.field("store", &self.store)
            .field("controllers", &self.controllers)
            .field("scheduler", &self.scheduler)
            .finish_non_exhaustive()
    }
}

impl ControlPlane {
    /// Returns a builder. The defaults are an in-memory store, all controllers and the scheduler.
    pub fn builder(env: Env) -> Builder {
        Builder {
            env,
            store: None,
            configure: None,
            controllers: Some(luthier_controllers::Options::default()),
            authority: None,
            scheduler: Some(Profiles::default()),
            election: None,
            observer: None,
        }
    }

    /// Returns the API server.
    pub fn api(&self) -> &ApiServer {
        &self.api
    }

    /// Returns an in-process client with full permissions.
    pub fn admin(&self) -> Client {
        self.api.client(Identity::admin())
    }

    /// Returns a builder for an in-process kubelet that uses `runtime`. The kubelet authenticates
    /// as `system:node:<name>` and registers its Node when started.
    pub fn worker(&self, name: &str, runtime: impl ContainerRuntime) -> luthier_kubelet::Builder {
        let node = Identity::new(format!("system:node:{name}")).group("system:nodes");
        let (env, client) = (self.env.node(name, None), self.api.client(node));
        Kubelet::builder(env, client, Arc::new(runtime)).node_name(name)
    }

    /// Returns the informers that the controllers use.
    ///
    /// They can read every object, so share them only with trusted components. Any number of
    /// simulated nodes can share them at the cost of one watch per kind.
    pub fn informers(&self) -> &Informers {
        &self.informers
    }

    /// Returns the metrics of the control loops.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Gracefully stops the controllers and the scheduler. The API server runs until the last clone
    /// of its handle is dropped.
    pub async fn stop(self) -> ShutdownReport {
        self.stop.cancel();
        let mut combined = ShutdownReport::default();
        for task in self.tasks {
            match task.await {
                Ok(report) => combined.stragglers.extend(report.stragglers),
                Err(error) => {
                    tracing::error!("a control plane component stopped unexpectedly: {error}");
                }
            }
        }
        tracing::debug!(tasks = ?self.env.stragglers(), "control plane stopped");
        combined
    }
}

impl Builder {
    /// Sets the store that holds the cluster's state.
    pub fn with_store(self, store: Arc<dyn Store>) -> Self {
        Self {
            store: Some(store),
            ..self
        }
    }

    /// Customizes the API server, such as its API groups, address ranges and authentication.
    pub fn with_api(
        self,
        configure: impl FnOnce(luthier_apiserver::Builder) -> luthier_apiserver::Builder
        + Send
        + 'static,
    ) -> Self {
        Self {
            configure: Some(Box::new(configure)),
            ..self
        }
    }

    /// Selects and configures the controllers.
    pub fn with_controllers(self, options: luthier_controllers::Options) -> Self {
        Self {
            controllers: Some(options),
            ..self
        }
    }

    /// Sets the CA that signs the certificates of joining nodes.
    pub fn with_authority(self, authority: Arc<CertificateAuthority>) -> Self {
        Self {
            authority: Some(authority),
            ..self
        }
    }

    /// Disables all controllers.
    pub fn without_controllers(self) -> Self {
        Self {
            controllers: None,
            ..self
        }
    }

    /// Sets the scheduler profiles. If they support PodGroups, the API server serves that resource.
    pub fn with_scheduler(self, profiles: Profiles) -> Self {
        Self {
            scheduler: Some(profiles),
            ..self
        }
    }

    /// Disables the scheduler and the `PodExplanation` resource.
    pub fn without_scheduler(self) -> Self {
        Self {
            scheduler: None,
            ..self
        }
    }

    /// Enables leader election among several servers that share a store. `holder` identifies this
    /// server and `term` is the lease duration.
    pub fn with_election(self, holder: impl Into<String>, term: Duration) -> Self {
        Self {
            election: Some((holder.into(), term)),
            ..self
        }
    }

    /// Calls `observer` after every reconcile.
    pub fn with_observer(self, observer: Observer) -> Self {
        Self {
            observer: Some(observer),
            ..self
        }
    }

    /// Starts the control plane, and returns once the API server is ready.
    ///
    /// # Errors
    /// Fails if the API server cannot read the store.
    pub async fn start(self) -> Result<ControlPlane, Error> {
        let Self {
            env,
            store,
            configure,
            controllers,
            authority,
            scheduler,
            election,
            observer,
        } = self;
        let store = store.unwrap_or_else(|| Arc::new(MemoryStore::new(&env)));
        let (stop, metrics) = (Cancel::new(), Metrics::default());
        let mut builder = ApiServer::builder(env.clone(), store).with_metrics(metrics.clone());
        if let Some(profiles) = &scheduler {
            builder = builder
                .with_computed(Explanations::new(env.clone(), profiles.clone()))
                .with_metrics(profiles.metrics().clone());
            if profiles.pod_groups() {
                builder = builder.with_pod_groups();
            }
        }
        if let Some(configure) = configure {
            builder = configure(builder);
        }
        if let Some(authority) = &authority {
            let trusting = builder.with_node_authority(authority);
            builder = trusting.map_err(|e| Error::new(ErrorKind::ApiServer, e))?;
        }
        let api = builder
            .build()
            .await
            .map_err(|e| Error::new(ErrorKind::ApiServer, e))?;

        let components = controllers
            .map(|options| ControlPlaneComponent::Controllers(options, authority))
            .into_iter()
            .chain(scheduler.map(ControlPlaneComponent::Scheduler));
        // The controllers update and delete objects of every kind, including custom ones, so they
        // get full permissions. The scheduler shares their informers.
        let controller_identity =
            Identity::new("system:kube-controller-manager").group("system:masters");
        let informers = Informers::new(env.clone(), api.client(controller_identity.clone()));
        let mut tasks = vec![];
        for component in components {
            let name = component.name();
            let identity = match component {
                ControlPlaneComponent::Controllers(..) => controller_identity.clone(),
                ControlPlaneComponent::Scheduler(_) => Identity::new("system:kube-scheduler"),
            };
            let client = api.client(identity);
            let mut runner =
                ComponentRunner::new(env.clone(), component, client, informers.clone())
                    .with_metrics(metrics.clone())
                    .with_observer(observer.clone());
            if let Some((holder, term)) = &election {
                runner = runner.with_election(holder, *term);
            }
            tasks.push(env.spawn(name, runner.run(stop.clone())));
        }
        Ok(ControlPlane {
            api,
            env,
            informers,
            metrics,
            stop,
            tasks,
        })
    }
}
