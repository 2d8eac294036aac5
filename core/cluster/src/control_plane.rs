use crate::{Error, Leading, Role, explanations::Explanations};
use kube::Client;
use luthier_apiserver::{ApiServer, Identity};
use luthier_core::{Metrics, Observer, Report};
use luthier_env::{Cancel, Env, Task};
use luthier_kube::Informers;
use luthier_kubelet::Kubelet;
use luthier_pki::Authority;
use luthier_runtime::ContainerRuntime;
use luthier_sched_kube::Profiles;
use luthier_store::{MemoryStore, Store};
use std::{fmt::Debug, sync::Arc, time::Duration};

/// A running control plane: the API server, and the control loops and the scheduler that work for it. All of it is in this process.
///
/// Dropping it leaves the loops running with the API; [`stop`](Self::stop) ends them in order.
#[derive(Debug)]
pub struct ControlPlane {
    api: ApiServer,
    env: Env,
    informers: Informers,
    metrics: Metrics,
    stop: Cancel,
    leading: Vec<Task<Report>>,
}

type Configure = Box<dyn FnOnce(luthier_apiserver::Builder) -> luthier_apiserver::Builder + Send>;

/// Chooses the parts of a [`ControlPlane`].
#[must_use = "nothing runs before start()"]
pub struct Builder {
    env: Env,
    store: Option<Arc<dyn Store>>,
    configure: Option<Configure>,
    controllers: Option<luthier_controllers::Options>,
    authority: Option<Arc<Authority>>,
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
    /// All control loops and the scheduler, over a store in memory, unless chosen otherwise.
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

    /// The API server.
    pub fn api(&self) -> &ApiServer {
        &self.api
    }

    /// A client that may do everything.
    pub fn admin(&self) -> Client {
        self.api.client(Identity::admin())
    }

    /// The agent of a node in this process, over a runtime of yours. It speaks to the API as `system:node:<name>`, and registers when
    /// it is started.
    pub fn worker(&self, name: &str, runtime: impl ContainerRuntime) -> luthier_kubelet::Builder {
        let node = Identity::new(format!("system:node:{name}")).group("system:nodes");
        let (env, client) = (self.env.node(name, None), self.api.client(node));
        Kubelet::builder(env, client, Arc::new(runtime)).node_name(name)
    }

    /// The copies of objects that the loops read. They see everything, so they are for parts that may see it too; a thousand
    /// simulated nodes that share them cost one watch.
    pub fn informers(&self) -> &Informers {
        &self.informers
    }

    /// What the loops have done so far.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Ends the loops in order. The API answers until the last clone of its handle is dropped.
    pub async fn stop(self) -> Report {
        self.stop.cancel();
        let mut all = Report::default();
        for task in self.leading {
            match task.await {
                Ok(report) => all.stragglers.extend(report.stragglers),
                Err(gone) => tracing::error!("a part of the control plane ended before: {gone}"),
            }
        }
        tracing::debug!(tasks = ?self.env.stragglers(), "control plane stopped");
        all
    }
}

impl Builder {
    /// Keeps the state there.
    pub fn with_store(self, store: Arc<dyn Store>) -> Self {
        Self {
            store: Some(store),
            ..self
        }
    }

    /// Changes how the API server is made: its groups, address ranges, authentication.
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

    /// Chooses the control loops.
    pub fn with_controllers(self, options: luthier_controllers::Options) -> Self {
        Self {
            controllers: Some(options),
            ..self
        }
    }

    /// Signs the certificates of nodes that join.
    pub fn with_authority(self, authority: Arc<Authority>) -> Self {
        Self {
            authority: Some(authority),
            ..self
        }
    }

    /// Runs no control loop: objects stay as they are written.
    pub fn without_controllers(self) -> Self {
        Self {
            controllers: None,
            ..self
        }
    }

    /// Places pods by these profiles. If they honour PodGroups, the API serves them.
    pub fn with_scheduler(self, profiles: Profiles) -> Self {
        Self {
            scheduler: Some(profiles),
            ..self
        }
    }

    /// Runs no scheduler, and serves no explanations of one.
    pub fn without_scheduler(self) -> Self {
        Self {
            scheduler: None,
            ..self
        }
    }

    /// Runs loops and scheduler only while elected among several masters over one store.
    pub fn with_election(self, holder: impl Into<String>, term: Duration) -> Self {
        Self {
            election: Some((holder.into(), term)),
            ..self
        }
    }

    /// Tells `observer` of every reconcile.
    pub fn with_observer(self, observer: Observer) -> Self {
        Self {
            observer: Some(observer),
            ..self
        }
    }

    /// Starts it all. The API is ready when this returns.
    ///
    /// # Errors
    /// When the API server cannot read the store.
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
            builder = trusting.map_err(|e| Error::new("the API server", e))?;
        }
        let api = builder
            .build()
            .await
            .map_err(|e| Error::new("the API server", e))?;

        let roles = controllers
            .map(|options| Role::Controllers(options, authority))
            .into_iter()
            .chain(scheduler.map(Role::Scheduler));
        // The loops delete and update objects of every kind, custom ones too, so they may do everything. One copy of each
        // kind, read as them, serves the scheduler too.
        let loops = Identity::new("system:kube-controller-manager").group("system:masters");
        let informers = Informers::new(env.clone(), api.client(loops.clone()));
        let mut leading = vec![];
        for role in roles {
            let name = role.name();
            let identity = match role {
                Role::Controllers(..) => loops.clone(),
                Role::Scheduler(_) => Identity::new("system:kube-scheduler"),
            };
            let client = api.client(identity);
            let mut part = Leading::new(env.clone(), role, client, informers.clone())
                .with_metrics(metrics.clone())
                .with_observer(observer.clone());
            if let Some((holder, term)) = &election {
                part = part.with_election(holder, *term);
            }
            leading.push(env.spawn(name, part.run(stop.clone())));
        }
        Ok(ControlPlane {
            api,
            env,
            informers,
            metrics,
            stop,
            leading,
        })
    }
}
