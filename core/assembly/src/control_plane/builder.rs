//! The builder of a control plane: its store and its API server.

use super::ControlPlane;
#[cfg(feature = "operator")]
use super::components::Components;
#[cfg(feature = "controllers")]
use super::own_kinds::{self, Scope};
use crate::{Error, ErrorKind, compaction::memory_store};
use kube::Resource;
use luthier_apiserver::{AdmissionHook, AdmissionRequest, ApiServer, Denial};
use luthier_core::{MetricRecorder, MetricSet, Metrics};
use luthier_env::{Cancel, Env, Message, message};
use luthier_macros::compiled_once;
use luthier_pki::CertificateAuthority;
use luthier_store::Store;
use serde::{Serialize, de::DeserializeOwned};
use std::{fmt, sync::Arc};

type Configure = Box<dyn FnOnce(luthier_apiserver::Builder) -> luthier_apiserver::Builder + Send>;

type WrapStore = Box<dyn FnOnce(Arc<dyn Store>) -> Arc<dyn Store> + Send>;

/// The wrappers around a control plane's store, the innermost first.
#[derive(Default)]
pub(crate) struct StoreWrappers(Vec<WrapStore>);

impl StoreWrappers {
    pub(crate) fn wrap(self, store: Arc<dyn Store>) -> Arc<dyn Store> {
        self.0.into_iter().fold(store, |inner, wrap| wrap(inner))
    }
}

/// A builder for a [`ControlPlane`].
///
/// A second `with_store`, `with_authority`, `with_controllers`, `with_scheduler` or `with_election`
/// replaces the first, with a warning. Other calls either add up, as those of
/// [`with_api`](Self::with_api) do, or [`start`](Self::start) rejects them as a conflict. The
/// `without_` methods switch a part off, with its settings.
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
    pub(crate) env: Env,
    pub(crate) store: Option<Arc<dyn Store>>,
    pub(crate) store_wrappers: StoreWrappers,
    pub(crate) authority: Option<Arc<CertificateAuthority>>,
    configure: Vec<Configure>,
    #[cfg(feature = "operator")]
    pub(crate) components: Components,
    #[cfg(feature = "server")]
    pub(crate) server: crate::server::Options,
    #[cfg(feature = "controllers")]
    pub(super) scope: Scope,
    /// Whether this is a server without workloads that has a store and no data directory.
    #[cfg(feature = "controllers")]
    pub(super) is_stateless_replica: bool,
    /// The first invalid or conflicting call.
    pub(super) problem: Option<Error>,
    /// Whether a call that would replace a value is a conflict.
    pub(crate) is_strict: bool,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut s = f.debug_struct("Builder");
        s.field("store", &self.store);
        #[cfg(feature = "operator")]
        s.field("components", &self.components);
        #[cfg(feature = "server")]
        s.field("removes_lost_voters", &self.server.removes_lost_voters);
        s.finish_non_exhaustive()
    }
}

impl Builder {
    pub(super) fn new(env: Env) -> Self {
        Self {
            env,
            store: None,
            store_wrappers: StoreWrappers::default(),
            authority: None,
            configure: vec![],
            #[cfg(feature = "operator")]
            components: Components::default(),
            #[cfg(feature = "server")]
            server: crate::server::Options::default(),
            #[cfg(feature = "controllers")]
            scope: Scope::default(),
            #[cfg(feature = "controllers")]
            is_stateless_replica: false,
            problem: None,
            is_strict: false,
        }
    }

    /// Sets the store that holds the cluster's state. The caller keeps it open, and closes it after
    /// the control plane has stopped.
    ///
    /// Secrets are stored unencrypted, unless `data_dir` or [`with_api`](Self::with_api) supplies a
    /// key.
    pub fn with_store(self, store: Arc<dyn Store>) -> Self {
        self.replace_by("with_store", |b| &mut b.store, store, Arc::ptr_eq)
    }

    /// Wraps the store, be it built in or your own. See
    /// [`StoreWrapper`](luthier_store::StoreWrapper). Calls add up, and a later wrapper is around
    /// the earlier ones.
    ///
    /// The API server and the cluster's settings pass the wrapper, with Secrets already encrypted.
    /// Replication, snapshots and the commands that use a data directory's admin socket reach the
    /// store directly. Give every server of a cluster the same wrappers.
    pub fn with_store_wrapper<S: Store>(
        mut self,
        wrap: impl FnOnce(Arc<dyn Store>) -> S + Send + 'static,
    ) -> Self {
        let wrap: WrapStore = Box::new(move |inner| Arc::new(wrap(inner)) as Arc<dyn Store>);
        self.store_wrappers.0.push(wrap);
        self
    }

    /// Customizes the API server, such as its API groups, address ranges and authentication.
    ///
    /// `configure` gets the API server's own builder, [`luthier_apiserver::Builder`]. Its methods
    /// add kinds, authenticators and authorizers: see [`luthier_apiserver::extend`].
    ///
    /// Calls add up, and run in order, after the control plane has applied its own settings.
    pub fn with_api(
        mut self,
        configure: impl FnOnce(luthier_apiserver::Builder) -> luthier_apiserver::Builder
        + Send
        + 'static,
    ) -> Self {
        self.configure.push(Box::new(configure));
        self
    }

    /// Adds a rule that can reject the creation or update of a `K`, as a validating webhook does.
    /// Give every server of a cluster the same rules.
    ///
    /// ```
    /// use k8s_openapi::api::core::v1::ConfigMap;
    /// use kube::{Api, ResourceExt};
    /// use luthier::{ControlPlane, env::Env};
    ///
    /// # tokio::runtime::Builder::new_current_thread().enable_time()
    /// #     .start_paused(true).build().unwrap().block_on(async {
    /// let cluster = ControlPlane::builder(Env::simulated(1))
    ///     .admit::<ConfigMap>(|request| match request.object.name_any().as_str() {
    ///         "reserved" => Err("this name is reserved".into()),
    ///         _ => Ok(()),
    ///     })
    ///     .start()
    ///     .await?;
    /// let maps = Api::<ConfigMap>::namespaced(cluster.admin(), "default");
    /// let map = serde_json::from_str(r#"{ "metadata": { "name": "reserved" } }"#)?;
    /// let denied = maps.create(&Default::default(), &map).await.unwrap_err();
    /// assert!(denied.to_string().contains("this name is reserved"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # }).unwrap();
    /// ```
    pub fn admit<K>(
        self,
        rule: impl Fn(&AdmissionRequest<K>) -> Result<(), Denial> + Send + Sync + 'static,
    ) -> Self
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
    {
        self.with_api(|api| api.admit::<K>(rule))
    }

    /// Adds a rule that changes each `K` that is created or updated, before it is validated, as a
    /// mutating webhook does. Give every server of a cluster the same rules.
    pub fn mutate<K>(self, rule: impl Fn(&mut K) + Send + Sync + 'static) -> Self
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + Serialize + Send + 'static,
    {
        self.with_api(|api| api.mutate::<K>(rule))
    }

    /// Adds an admission hook: the general form of [`admit`](Self::admit) and
    /// [`mutate`](Self::mutate).
    #[deprecated(
        since = "0.1.1",
        note = "use `admit` or `mutate`, or else `add_admission` in `with_api`"
    )]
    #[allow(deprecated)]
    pub fn with_admission(self, hook: AdmissionHook) -> Self {
        self.with_api(|api| api.with_admission(hook))
    }

    /// Sets the CA that signs the certificates of joining nodes. A data directory has its own, so
    /// this conflicts with `data_dir`.
    pub fn with_authority(self, authority: Arc<CertificateAuthority>) -> Self {
        let is_same = |a: &Arc<CertificateAuthority>, b: &Arc<CertificateAuthority>| {
            a.certificate() == b.certificate()
        };
        self.replace_by("with_authority", |b| &mut b.authority, authority, is_same)
    }

    /// Disables the built-in controllers. Nothing creates ServiceAccounts then, so pods are
    /// accepted without one. Loops from `with_loop` still run.
    #[cfg_attr(not(feature = "controllers"), allow(unused_mut))]
    pub fn without_controllers(mut self) -> Self {
        #[cfg(feature = "controllers")]
        self.components.disable_controllers();
        self
    }

    /// Disables the scheduler and the `PodExplanation` resource.
    #[cfg_attr(not(feature = "scheduler"), allow(unused_mut))]
    pub fn without_scheduler(mut self) -> Self {
        #[cfg(feature = "scheduler")]
        self.components.disable_scheduler();
        self
    }

    /// Starts the control plane, and returns once the API server is ready. A server of a cluster
    /// with several waits here until a majority of them is running.
    ///
    /// If it fails, the ports, the store and the data directory are released when it returns. If
    /// its future is dropped, they are released in the background.
    ///
    /// # Errors
    /// [`ErrorKind::Config`] for an invalid value, an unknown controller name or conflicting calls,
    /// and [`ErrorKind::ApiServer`] if the API server cannot read the store. With `data_dir` or
    /// `listen` also `DataDir`, `Listen`, `Store`, `Settings`, `Certificate`, `Join` and `Request`.
    #[compiled_once]
    pub async fn start(mut self) -> Result<ControlPlane, Error> {
        if let Some(problem) = self.problem.take() {
            return Err(problem);
        }
        #[cfg(feature = "controllers")]
        {
            self.apply_scope()?;
            self.components.prepare_controllers()?;
        }
        #[cfg(feature = "server")]
        if self.server.is_used() {
            return Box::pin(super::start::start(self)).await;
        }
        let store = match self.store.take() {
            Some(store) => store,
            None => Arc::new(memory_store(&self.env)),
        };
        let store = std::mem::take(&mut self.store_wrappers).wrap(store);
        let api = ApiServer::builder(self.env.clone(), store);
        let api = self.configure_api(api);
        self.launch(api, Cancel::new()).await
    }

    /// Returns whether the control plane serves pods, nodes and Services, as it does by default.
    #[cfg(feature = "server")]
    pub(super) fn has_workloads(&self) -> bool {
        #[cfg(feature = "controllers")]
        return self.scope == Scope::Cluster;
        #[cfg(not(feature = "controllers"))]
        true
    }

    /// Applies what the components need, and then the calls of `with_api`.
    pub(crate) fn configure_api(
        &mut self,
        api: luthier_apiserver::Builder,
    ) -> luthier_apiserver::Builder {
        let api = api.with_resource_metrics(true);
        #[cfg(feature = "operator")]
        let api = self.components.configure_api(&self.env, api);
        #[cfg(not(feature = "controllers"))]
        let api = api.with_optional_service_accounts(true);
        #[cfg(feature = "controllers")]
        let api = match self.scope {
            Scope::Cluster => api,
            _ => api.with_kinds(own_kinds::is_kept),
        };
        self.configure.drain(..).fold(api, |api, apply| apply(api))
    }

    /// Starts the API server, and the components, which run until `stop` is cancelled.
    #[cfg_attr(not(feature = "operator"), allow(unused_mut))]
    pub(crate) async fn launch(
        mut self,
        api: luthier_apiserver::Builder,
        stop: Cancel,
    ) -> Result<ControlPlane, Error> {
        let metrics = Metrics::default();
        let mut recorder = MetricRecorder::default();
        if self.env.os().is_some() {
            recorder = MetricRecorder::enabled();
            recorder.add_source(MetricSet::with_process);
        }
        let mut api = api
            .with_metrics(metrics.clone())
            .with_metrics(recorder.clone());
        if let Some(authority) = &self.authority {
            let trusting = api.with_node_authority(authority);
            let trusting = trusting.and_then(|api| api.with_front_proxy(authority));
            api = trusting.map_err(|e| Error::new(ErrorKind::ApiServer, e))?;
        }
        let api = api.build().await;
        let api = api.map_err(|e| Error::new(ErrorKind::ApiServer, e))?;
        #[cfg(feature = "operator")]
        if self.components.needs_leases() {
            super::components::check_leases(&api).await?;
        }
        #[cfg(feature = "operator")]
        self.components.limit_to_kinds(&api);
        #[cfg(feature = "controllers")]
        {
            self.check_scope(&api)?;
            let has_controllers = self.components.has_controllers();
            self.scope
                .guard_aggregated_store(&api, has_controllers)
                .await?;
            if self.is_stateless_replica {
                own_kinds::check_secrets_key(&self.env, &api).await?;
            }
        }
        #[cfg(feature = "operator")]
        let (informers, tasks) =
            (self.components).start(&self.env, &api, self.authority, &metrics, &recorder, &stop);
        #[cfg(not(feature = "operator"))]
        let tasks = vec![];
        Ok(ControlPlane {
            api,
            env: self.env,
            #[cfg(feature = "operator")]
            informers,
            metrics,
            #[cfg(all(feature = "controllers", any(feature = "kubelet", feature = "server")))]
            scope: self.scope,
            stop,
            tasks,
            #[cfg(feature = "server")]
            served: None,
        })
    }

    /// Stores the value of a `method` that takes only one.
    #[cfg(feature = "server")]
    pub(crate) fn set<T: PartialEq>(
        mut self,
        method: impl Into<Message>,
        field: impl FnOnce(&mut Self) -> &mut Option<T>,
        value: T,
    ) -> Self {
        let field = field(&mut self);
        if field.as_ref().is_some_and(|old| *old != value) {
            return self.reject_repeated(method.into());
        }
        *field = Some(value);
        self
    }

    /// Stores the value of a `method` whose last call counts.
    pub(crate) fn replace_by<T>(
        mut self,
        method: &str,
        field: impl FnOnce(&mut Self) -> &mut Option<T>,
        value: T,
        is_same: impl FnOnce(&T, &T) -> bool,
    ) -> Self {
        let is_strict = self.is_strict;
        let field = field(&mut self);
        if field.as_ref().is_some_and(|old| !is_same(old, &value)) {
            if is_strict {
                return self.reject_repeated(message!("`{method}`"));
            }
            warn!("`{method}` was called twice, and the second value replaces the first");
        }
        *field = Some(value);
        self
    }

    fn reject_repeated(self, method: Message) -> Self {
        self.reject(message!(
            "{method} was called twice, and the second value would replace the first: call it once"
        ))
    }

    /// Makes `start` fail.
    pub(crate) fn reject(mut self, why: impl Into<Message>) -> Self {
        let error = Error::message(ErrorKind::Config, why.into());
        self.problem.get_or_insert(error);
        self
    }
}
