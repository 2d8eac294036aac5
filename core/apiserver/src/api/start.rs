//! Assembles the layers, and starts their tasks.

use super::{ApiServer, Builder, Handle, Server, extending};
use crate::{
    builtin::{
        self,
        core::{Advertiser, Settings, service::cluster_dns},
    },
    custom,
    dial::{
        self, Dialer,
        nodes::TimedDialer,
        tunnels::{TunnelDialer, Tunnels},
    },
    error::{BuildError, BuildErrorKind},
    extend::{Context, Extensions, Resource},
    http::{self, Router},
    loopback::LoopbackPolicy,
    offload,
    plugins::{
        admission, aggregation,
        authentication::{self, Authenticator},
        authorization::{self, Authorizer},
        computed,
        delegation::{HostProxies, TRUST_MAP},
        fairness, resource_metrics,
    },
    storage::Storage,
};
use futures::{FutureExt, future::BoxFuture};
use luthier_env::{Cancel, CancelOnDrop, Env};
use luthier_macros::compiled_once;
use std::{
    fmt::Display,
    mem::take,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
};

impl Builder {
    /// Loads the store, creates any missing initial objects, and returns a server that is ready for
    /// requests.
    ///
    /// # Errors
    /// If a setting, a resource or a hook is invalid, a file of [`Access`](crate::Access) cannot be
    /// used, the store fails, or the environment has stopped running tasks.
    #[compiled_once]
    pub async fn build(self) -> Result<ApiServer, BuildError> {
        self.start_boxed().await
    }

    // Boxed, because an `async fn` is compiled again in each crate that awaits it.
    fn start_boxed(self) -> BoxFuture<'static, Result<ApiServer, BuildError>> {
        self.start().boxed()
    }

    async fn start(mut self) -> Result<ApiServer, BuildError> {
        self.check()?;
        let env = self.env.clone();
        let advertised = self.publishable_address();
        let authenticator = self
            .authenticator
            .take()
            .map_or_else(generated_authenticator, Ok)?;
        let authorizer = Authorizer::new(self.access.ignores_nodes);
        let loopback = LoopbackPolicy::new(self.loopback);
        let settings = Settings {
            ranges: self.ranges.clone(),
            secondary_range: self.secondary_range,
            dns: self.dns.clone(),
            loopback: loopback.clone(),
        };
        let tunnels = Arc::new(Tunnels::default());
        let direct_nodes = self.dialer.clone();
        self.dialer = self
            .dialer
            .take()
            .map(|nodes| TunnelDialer::wrap(&env, &tunnels, nodes))
            .map(|nodes| TimedDialer::wrap(&env, nodes));
        let dialer = Arc::new(Dialer::new(dial::Settings {
            local: self.local_services.clone(),
            nodes: self.dialer.clone(),
            direct_nodes,
            tunnels: tunnels.clone(),
            loopback: loopback.clone(),
            pod_proxy: self.pod_proxy,
            proxies: self.proxies.clone(),
        }));

        let mut extensions = Extensions {
            enabled: take(&mut self.kinds),
            rejects_watch_lists: !self.streams_lists,
            object_clock: self.object_clock.take(),
            ..Extensions::default()
        };
        custom::widen_to_recorded(&env, &*self.store, &mut self.additions.resources).await?;
        let added = Vec::from_iter(self.additions.resources.iter().map(|own| own.kind.clone()));
        self.install_kinds(&mut extensions, &settings, &dialer)?;
        authentication::install(&mut extensions, &authenticator);
        for added in take(&mut self.additions.authenticators) {
            extensions.add_authenticator(added);
        }
        authorization::install(
            &mut extensions,
            &authorizer,
            take(&mut self.additions.authorizers),
            self.host.as_ref(),
        );
        let auditor = self.access.install(&env, &mut extensions, &dialer).await?;
        self.install_admission(&mut extensions, &authorizer, &dialer)?;
        let host_proxies = self.follow_host_proxies(&mut extensions).await?;
        let proxies = self.access.proxies(self.front_proxy.as_ref())?;
        if let Some(front_proxy) = &mut self.front_proxy
            && let Some((loaded, proxy)) = proxies.as_ref().zip(self.access.proxy.take())
        {
            front_proxy.trust(&loaded.authority_pem, proxy);
        }
        let mut filters = http::Settings {
            proxies: proxies.map(Arc::new),
            host_proxies,
            authenticator: authenticator.clone(),
            auditor: auditor.clone(),
            aggregator: aggregation::install(&mut extensions, dialer, self.front_proxy),
            fairness: fairness::install(&mut extensions, &env, self.seats),
            metrics: self.metrics,
            reports: self.reports,
            tunnels,
            advertiser: None,
        };

        let observers = take(&mut extensions.observers);
        let storage = Storage::new(
            env.clone(),
            self.store.clone(),
            self.encryptor.clone(),
            observers,
        );
        let cx = Arc::new(Context::new(env.clone(), storage, &extensions));
        let roles = authorization::initial_objects(&cx.kinds());
        let advertiser =
            advertised.map(|at| Arc::new(Advertiser::new(cx.clone(), &settings, at, self.port)));
        filters.advertiser.clone_from(&advertiser);
        let server = Server {
            env: env.clone(),
            store: self.store,
            cache: cx.storage.cache.clone(),
            authenticator,
            authorizer,
            sealer: self.encryptor,
            dialer: self.dialer,
            ranges: self.ranges,
            tolerations: self.tolerations,
            loopback: self.loopback,
            closing: cx.closing.clone(),
            cx: cx.clone(),
        };
        // The handle exists first, so that a failed start leaves no task running.
        let api = ApiServer(Arc::new(Handle {
            server: Arc::new(server),
            router: Router::new(cx.clone(), filters),
            auditor,
            loopback,
            advertising: CancelOnDrop(cx.closing.child()),
            running: Arc::new(CancelOnDrop(cx.closing.clone())),
            advertiser,
        }));

        load_cache(&cx).await?;
        // An earlier run of the embedder may have stored its kinds under another schema.
        let current_since = cx.view().revision() + 1;
        for kind in added {
            extensions.amend(&kind.group, &kind.plural, &|own| Resource {
                current_since,
                ..own
            });
        }
        for task in extensions.tasks {
            spawn_until(&env, "apiserver/own objects", &cx.closing, task(cx.clone()));
        }
        let failed = |e| {
            BuildError::new(BuildErrorKind::Store, "create", "the built-in objects").with_source(e)
        };
        authorization::reconcile(&cx, &roles).await;
        builtin::initial::create(&cx, &settings, self.port, roles)
            .await
            .map_err(failed)?;
        if !settings.dns.is_empty() {
            cluster_dns::start(&cx, &settings).await;
            let work = cluster_dns::keep(cx.clone(), settings.clone());
            spawn_until(&env, "apiserver/kube-dns", &cx.closing, work.boxed());
        }
        api.0.router.start().await;
        if let Some(advertiser) = api.0.advertiser.clone() {
            // A failure is logged, and the task retries.
            advertiser.sync().await;
            let work = async move { advertiser.run().await };
            spawn_until(
                &env,
                "apiserver/endpoints",
                &api.0.advertising.0,
                work.boxed(),
            );
        }
        cx.has_started.store(true, Ordering::Relaxed);
        Ok(api)
    }

    fn check(&self) -> Result<(), BuildError> {
        if let Some(address) = self.advertised
            && (address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0)
        {
            return Err(invalid(
                "advertise",
                address,
                "expected a unicast address and a port",
            ));
        }
        let range = self.ranges.addresses;
        if let Some(second) = self.secondary_range
            && second.addr().is_ipv4() == range.addr().is_ipv4()
        {
            return Err(invalid(
                "add the service range",
                second,
                format!("expected another IP family than {range}"),
            ));
        }
        for (index, address) in self.dns.iter().enumerate() {
            let mut earlier = self.dns[..index].iter();
            let is_second = earlier.any(|other| other.is_ipv4() == address.is_ipv4());
            if is_second || address.is_unspecified() || address.is_multicast() {
                return Err(invalid(
                    "reserve the DNS address",
                    address,
                    "expected at most one unicast address of each IP family",
                ));
            }
        }
        if self.seats == 0 {
            return Err(invalid(
                "limit the requests in flight to",
                0,
                "expected at least 1",
            ));
        }
        Ok(())
    }

    /// Reads the front proxy's settings from the host, if there is one, and keeps them current.
    async fn follow_host_proxies(
        &mut self,
        extensions: &mut Extensions,
    ) -> Result<Option<Arc<HostProxies>>, BuildError> {
        let Some(host) = self.host.clone() else {
            return Ok(None);
        };
        let failed = |why: String| invalid("trust the front proxy in", TRUST_MAP, why);
        if self.access.proxy.is_some() {
            let why = "`with_authenticating_proxy` names another one; remove that call";
            return Err(failed(why.into()));
        }
        let Some(own) = &self.front_proxy else {
            let why = "this server's CA is unknown; call `with_front_proxy`";
            return Err(failed(why.into()));
        };

        let loaded = HostProxies::load(host, own.cluster_pem.clone()).await;
        let proxies = Arc::new(loaded.map_err(failed)?);
        let followed = proxies.clone();
        extensions.add_task(async move |_| followed.follow().await);
        Ok(Some(proxies))
    }

    fn publishable_address(&self) -> Option<SocketAddr> {
        let address = self.advertised?;
        let range = self.ranges.addresses;
        let fits = address.is_ipv4() == range.addr().is_ipv4();
        if !fits {
            tracing::warn!(%address, %range, "the advertised address is not published: the service range is of another family");
        }
        fits.then_some(address)
    }

    fn install_kinds(
        &mut self,
        extensions: &mut Extensions,
        settings: &Settings,
        dialer: &Arc<Dialer>,
    ) -> Result<(), BuildError> {
        builtin::install(extensions, settings);
        builtin::connect::install(extensions, dialer);
        for resource in take(&mut self.additions.resources) {
            extending::install(extensions, resource)?;
        }
        let failed = |why| invalid("serve", "a computed kind", why);
        for kind in take(&mut self.computed) {
            extensions.add_resource(computed::resource(kind).map_err(failed)?);
        }
        let is_replaced = extensions
            .catalog
            .kinds()
            .iter()
            .any(|kind| kind.group == resource_metrics::GROUP);
        if let Some(nodes) = self
            .dialer
            .clone()
            .filter(|_| self.serves_metrics && !is_replaced)
        {
            for resource in resource_metrics::resources(nodes).map_err(failed)? {
                extensions.add_resource(resource);
            }
        }
        custom::install(extensions, dialer.clone());
        Ok(())
    }

    fn install_admission(
        &mut self,
        extensions: &mut Extensions,
        authorizer: &Authorizer,
        dialer: &Arc<Dialer>,
    ) -> Result<(), BuildError> {
        for hook in &self.admission {
            let checked = hook.check(&extensions.catalog.kinds());
            checked.map_err(|why| invalid("add the admission hook", hook.name(), why))?;
        }
        let settings = admission::Settings {
            tolerations: self.tolerations,
            optional_accounts: self.optional_accounts,
            denies_external_ips: self.access.denies_external_ips,
            checks_owner_references: self.access.checks_owner_references,
            hooks: take(&mut self.admission),
            host: self.host.clone(),
            authorizer: authorizer.clone(),
            dialer: dialer.clone(),
        };
        admission::install(extensions, settings);
        if self.checks_policy_types {
            admission::dynamic::check_types(extensions);
        }
        for (position, plugin) in take(&mut self.additions.admission) {
            let added = extensions.insert_admission(position, plugin.clone());
            added.map_err(|why| invalid("add the admission plugin", plugin.name(), why))?;
        }
        for name in &self.access.disabled_admission {
            let removed = extensions.remove_admission(name);
            removed.map_err(|why| invalid("disable the admission plugin", name, why))?;
        }
        Ok(())
    }
}

pub(super) fn invalid(
    op: &'static str,
    subject: impl Display,
    why: impl Into<String>,
) -> BuildError {
    BuildError::new(BuildErrorKind::InvalidConfig, op, subject).with_detail(why.into())
}

fn generated_authenticator() -> Result<Authenticator, BuildError> {
    let key = luthier_pki::TokenKey::generate();
    let failed =
        |e| BuildError::new(BuildErrorKind::Crypto, "generate", "a token key").with_source(e);
    Ok(Authenticator::new(Arc::new(key.map_err(failed)?)))
}

/// Starts the task that follows the store, and waits until it has read every object.
async fn load_cache(cx: &Context) -> Result<(), BuildError> {
    let (storage, catalog) = (cx.storage.clone(), cx.catalog.clone());
    let is_served = move |resource: &str| {
        let (group, plural) = resource.split_once('/').unwrap_or_default();
        !catalog.versions(group, plural).is_empty()
    };
    let (loaded, ready) = tokio::sync::oneshot::channel();
    let work = async move { storage.follow(loaded, &is_served).await };
    let work = offload::run_task(cx.env.clone(), work.boxed());
    spawn_until(&cx.env, "apiserver/cache", &cx.closing, work.boxed());
    ready.await.map_err(|_| {
        BuildError::new(BuildErrorKind::Stopped, "start", "the watch cache")
            .with_detail("the environment runs no tasks")
    })
}

fn spawn_until(env: &Env, name: &'static str, end: &Cancel, work: BoxFuture<'static, ()>) {
    let end = end.cancelled();
    let work = async move {
        luthier_env::select! {
            () = end => {}
            () = work => {}
        }
    };
    env.spawn(name, work).detach();
}
