//! The builder of a [`Worker`].

use super::{
    BuiltInRuntime, Context, Event, NetworkKind, ROLE, RuntimeKind, Worker, addresses, join,
    network,
    paths::StandardPaths,
    runtime,
    settings::{RuntimeChoice, Settings, invalid},
};
use crate::{
    ClusterNetwork, DataDirSource, Error,
    machine::node_name,
    terms::{
        ANY_NODE_NAME, CLUSTER_DOMAIN, CNI_CONF_DIR, CNI_TIMEOUT, DATA_DIR, KUBELET_PORT,
        LOCAL_STORAGE_PATH, MAX_PODS, MTU, NODE_ADDRESS, NODE_PORT_ADDRESSES, PAUSE_IMAGE,
        RESOLV_CONF, SECONDARY_ADDRESS, TOKEN,
    },
};
use k8s_openapi::api::core::v1::Taint;
use luthier_env::{Env, Message, message};
use luthier_kube::Informers;
use luthier_macros::compiled_once;
use luthier_net::{NetworkPlugin, ServiceDataplane};
use luthier_pki::JoinToken;
use luthier_runtime::{ContainerRuntime, Shim};
use std::{fmt, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

pub(super) type Hook = Box<dyn FnOnce(luthier_kubelet::Builder) -> luthier_kubelet::Builder + Send>;

/// A builder for a [`Worker`].
///
/// Labels, taints, external addresses, sysctls, handlers and callbacks add up. Giving any other
/// setting twice, or one that the chosen runtime would ignore, is an error at
/// [`start`](Self::start).
///
/// ```
/// use luthier::{ErrorKind, Worker, env::Env};
///
/// # tokio::runtime::Runtime::new().unwrap().block_on(async {
/// let builder = Worker::builder(Env::real()).with_max_pods(10).with_max_pods(20);
/// assert_eq!(builder.start().await.unwrap_err().kind(), ErrorKind::Config);
/// # });
/// ```
#[must_use = "nothing runs before start()"]
pub struct Builder {
    env: Env,
    data: Option<DataDirSource>,
    cluster: Option<Cluster>,
    token: Option<JoinToken>,
    name: Option<String>,
    address: Option<IpAddr>,
    secondary_address: Option<IpAddr>,
    pub(super) settings: Settings,
    hooks: Vec<Hook>,
    /// The first mistake, which `start` reports.
    pub(super) mistake: Mistake,
}

/// The cluster that a worker belongs to.
enum Cluster {
    /// The URL of a server.
    Remote(String),
    #[cfg(feature = "server")]
    Local(Box<super::local::Local>),
    #[cfg(feature = "testing")]
    Given(Box<super::given::GivenCluster>),
}

#[derive(Default)]
pub(super) struct Mistake(Option<Message>);

impl Mistake {
    /// Fills `slot`, which must be empty.
    pub(super) fn set<T>(&mut self, slot: &mut Option<T>, value: T, what: impl fmt::Display) {
        if slot.replace(value).is_some() {
            self.record(message!("{what} is given twice"));
        }
    }

    fn record(&mut self, message: impl Into<Message>) {
        self.0.get_or_insert(message.into());
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut s = f.debug_struct("Builder");
        s.field("name", &self.name)
            .field("data", &self.data)
            .finish_non_exhaustive()
    }
}

/// # The cluster and the Node
impl Builder {
    pub(super) fn new(env: Env) -> Self {
        Self {
            env,
            data: None,
            cluster: None,
            token: None,
            name: None,
            address: None,
            secondary_address: None,
            settings: Settings::default(),
            hooks: Vec::new(),
            mistake: Mistake::default(),
        }
    }

    #[cfg(feature = "server")]
    pub(super) fn in_process(mut self, local: Result<super::local::Local, Message>) -> Self {
        match local {
            Ok(local) => self.cluster = Some(Cluster::Local(Box::new(local))),
            Err(why) => self.mistake.record(why),
        }
        self
    }

    /// Makes the worker the node of a test cluster.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub fn in_given_cluster(mut self, cluster: super::given::GivenCluster) -> Self {
        let cluster = Cluster::Given(Box::new(cluster));
        self.mistake.set(&mut self.cluster, cluster, "the cluster");
        self
    }

    /// Sets the directory for the node's certificates, images, volumes and logs. It is created if
    /// it is missing, and serves one worker at a time. A local worker defaults to that of its
    /// control plane.
    pub fn data_dir(mut self, dir: impl Into<DataDirSource>) -> Self {
        self.mistake.set(&mut self.data, dir.into(), DATA_DIR);
        self
    }

    /// Joins the cluster of the server at `url`, as `https://host:port`, or of several with commas
    /// between them. The worker learns the other servers, and fails over to them.
    pub fn join(mut self, url: impl Into<String>) -> Self {
        let cluster = Cluster::Remote(url.into().trim_end_matches('/').to_owned());
        let what = "the cluster (`join` or `local_worker`)";
        self.mistake.set(&mut self.cluster, cluster, what);
        self
    }

    /// Sets the join token, from `ControlPlane::join_token` or `luthier token create`. It is needed
    /// until the data directory holds the node's certificate.
    pub fn with_token(mut self, token: JoinToken) -> Self {
        self.mistake.set(&mut self.token, token, TOKEN);
        self
    }

    /// Sets the name of the Node. The default is the name that the data directory
    /// [remembers](crate::machine::name_in), or else the hostname.
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        let what = message!("the node's name ({ANY_NODE_NAME})");
        self.mistake.set(&mut self.name, name.into(), what);
        self
    }

    /// Sets the address at which servers and other nodes reach this one. The default is that of a
    /// local control plane, or else [the machine's](crate::machine::address), and follows its
    /// changes. The Node reports a given address that the machine lacks.
    pub fn with_address(mut self, address: impl Into<IpAddr>) -> Self {
        self.mistake
            .set(&mut self.address, address.into(), NODE_ADDRESS);
        self
    }

    /// Sets the node's address of the other IP family than [`with_address`](Self::with_address). In
    /// a dual-stack cluster, the default is that of the family's default route.
    pub fn with_secondary_address(mut self, address: impl Into<IpAddr>) -> Self {
        (self.mistake).set(
            &mut self.secondary_address,
            address.into(),
            SECONDARY_ADDRESS,
        );
        self
    }

    /// Adds an address at which other networks reach this node, such as one that NAT forwards here.
    /// There may be one of each IP family. The Node lists it as `ExternalIP`, and the kubelet's
    /// certificate has it. A local worker defaults to those of its control plane.
    pub fn with_external_address(mut self, address: impl Into<IpAddr>) -> Self {
        self.settings.external_addresses.push(address.into());
        self
    }

    /// Adds a label to the Node.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        let (key, value) = (key.into(), value.into());
        let old = self.settings.labels.insert(key.clone(), value.clone());
        if let Some(old) = old.filter(|old| *old != value) {
            self.mistake.record(format!(
                "the label {key} is given as both `{old}` and `{value}`"
            ));
        }
        self
    }

    /// Adds a taint that is set when the worker creates the Node.
    pub fn with_taint(mut self, taint: Taint) -> Self {
        if !matches!(
            &*taint.effect,
            "NoSchedule" | "PreferNoSchedule" | "NoExecute"
        ) {
            self.mistake.record(format!(
                "the taint {} has the effect `{}`: expected NoSchedule, PreferNoSchedule or NoExecute",
                taint.key, taint.effect
            ));
        }
        self.settings.taints.push(taint);
        self
    }

    /// Sets the maximum number of pods. The default is 110.
    pub fn with_max_pods(mut self, count: u32) -> Self {
        self.mistake
            .set(&mut self.settings.max_pods, count, MAX_PODS);
        self
    }

    /// Sets the port of the kubelet API, which servers call for logs and exec. It is open on all
    /// addresses, unless [restricted](Self::with_kubelet_address). The default is a free port.
    pub fn with_kubelet_port(mut self, port: u16) -> Self {
        self.mistake
            .set(&mut self.settings.kubelet_port, port, KUBELET_PORT);
        self
    }

    /// Opens the kubelet's port only at `address`, and at those of further calls. Host ports and
    /// Services are not affected.
    ///
    /// Servers connect to the node's address if that is among them, and otherwise to the first.
    /// Scrapers of metrics know only the node's address.
    pub fn with_kubelet_address(mut self, address: impl Into<IpAddr>) -> Self {
        let address = address.into();
        if address.is_unspecified() {
            self.mistake.record(format!(
                "`with_kubelet_address`: expected an address of this machine, not {address}"
            ));
        }
        if !self.settings.kubelet_addresses.contains(&address) {
            self.settings.kubelet_addresses.push(address);
        }
        self
    }

    /// Opens the kubelet's port, and host ports without a specific `hostIP`, only at `address`.
    /// That must be the node's own. A local worker that is bound to loopback also opens them at its
    /// pods' gateway, and shows that address in its Node and its pods.
    #[doc(hidden)]
    pub fn with_bind_address(mut self, address: IpAddr) -> Self {
        self.settings.bind_address = Some(address);
        self
    }

    /// Opens no tunnel to the servers, which must then reach the kubelet's port and the node's pods
    /// directly. Only a worker that [joins](Self::join) has tunnels.
    pub fn without_tunnels(mut self) -> Self {
        self.settings.no_tunnels = true;
        self
    }

    /// Allows pods to set these sysctls besides the safe ones. A trailing `*` matches a prefix.
    pub fn with_allowed_unsafe_sysctls(
        mut self,
        patterns: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.settings
            .unsafe_sysctls
            .extend(patterns.into_iter().map(Into::into));
        self
    }

    /// Sets the directory for this node's `local-path` volumes. The default is `storage` in the
    /// data directory.
    pub fn with_local_storage_path(mut self, dir: impl Into<PathBuf>) -> Self {
        self.mistake.set(
            &mut self.settings.storage_path,
            dir.into(),
            LOCAL_STORAGE_PATH,
        );
        self
    }

    /// Makes the node's files appear at `/var/lib/kubelet`, `/var/log/pods` and
    /// `/var/log/containers`, where storage drivers, device plugins and log collectors expect them.
    ///
    /// The paths are bind mounts, which stay while the node has pods, until
    /// [`shutdown`](Worker::shutdown) or [`purge`](Worker::purge). If they are not free, the node
    /// takes none, and has the condition `StandardPathsUnavailable`. It has no effect on a node
    /// without root, or without containers. `docs/reference/node-paths.md` has the rules.
    pub fn with_standard_paths(mut self) -> Self {
        self.settings.wants_standard_paths = true;
        self
    }

    /// Customizes the kubelet, such as the node's capacity. Calls apply in order, after the other
    /// settings.
    pub fn with_kubelet(
        mut self,
        configure: impl FnOnce(luthier_kubelet::Builder) -> luthier_kubelet::Builder + Send + 'static,
    ) -> Self {
        self.hooks.push(Box::new(configure));
        self
    }
}

/// # The container runtime
impl Builder {
    /// Runs pods on a runtime of your own. The program then needs no
    /// [`run_if_asked`](crate::run_if_asked).
    ///
    /// If the runtime leaves the network to the agent, also call
    /// [`with_network`](Self::with_network) or choose [`NetworkKind::Ptp`]. The host's network is
    /// left alone unless a kind is chosen.
    pub fn with_runtime(self, runtime: impl ContainerRuntime) -> Self {
        self.runtime(RuntimeChoice::Own(Arc::new(runtime)))
    }

    /// Requires a built-in runtime that needs no daemon.
    #[deprecated(since = "0.1.0", note = "use `with_built_in_runtime(kind.into())`")]
    pub fn with_runtime_kind(self, kind: RuntimeKind) -> Self {
        self.with_built_in_runtime(kind.into())
    }

    /// Requires a built-in runtime, in place of the [best one available](Worker#defaults). A
    /// [`RuntimeKind`] converts with `into`.
    pub fn with_built_in_runtime(self, runtime: BuiltInRuntime) -> Self {
        self.runtime(RuntimeChoice::BuiltIn(runtime))
    }

    /// Adds a runtime of your own, for pods whose RuntimeClass has the handler `name`.
    pub fn with_handler(self, name: impl Into<String>, runtime: impl ContainerRuntime) -> Self {
        self.handler(name.into(), RuntimeChoice::Own(Arc::new(runtime)))
    }

    /// Adds a built-in runtime, for pods whose RuntimeClass has the handler `name`.
    pub fn with_built_in_handler(self, name: impl Into<String>, runtime: BuiltInRuntime) -> Self {
        self.handler(name.into(), RuntimeChoice::BuiltIn(runtime))
    }

    /// Sets the image of the container that holds each pod's namespaces in Docker.
    pub fn with_pause_image(mut self, image: impl Into<String>) -> Self {
        (self.mistake).set(&mut self.settings.pause_image, image.into(), PAUSE_IMAGE);
        self
    }

    fn handler(mut self, name: String, choice: RuntimeChoice) -> Self {
        let mistake = format!("the runtime handler `{name}` is given twice");
        if self.settings.handlers.insert(name, choice).is_some() {
            self.mistake.record(mistake);
        }
        self
    }

    fn runtime(mut self, choice: RuntimeChoice) -> Self {
        let what = "the runtime (`with_runtime` or `with_built_in_runtime`)";
        self.mistake.set(&mut self.settings.runtime, choice, what);
        self
    }

    /// Sets the program that holds each pod of a built-in runtime. The default is the current one.
    ///
    /// A test cannot be its own shim, because its `main` is the harness. Name any program that
    /// begins with [`run_if_asked`](crate::run_if_asked), such as the `luthier` binary.
    pub fn with_shim(mut self, shim: Shim) -> Self {
        self.mistake
            .set(&mut self.settings.shim, shim, "`with_shim`");
        self
    }

    /// Makes a built-in runtime reject host programs (`image: host:/path`), which can read the
    /// node's files.
    pub fn without_host_programs(mut self) -> Self {
        self.settings.deny_host_programs = true;
        self
    }

    /// Sets whether new pods of Luthier's own runtimes inherit the resource limits and the CPU
    /// affinity of this process. The default depends on [`Defaults`](crate::Defaults).
    pub fn with_inherit_limits(mut self, inherit: bool) -> Self {
        let slot = &mut self.settings.inherits_limits;
        self.mistake.set(slot, inherit, "`with_inherit_limits`");
        self
    }

    /// Sets the mirrors, credentials and proxies with which [`RuntimeKind::Oci`] pulls images. The
    /// default is `registries.yaml` in the data directory, if it exists. Image archives in its
    /// folder `images` are used before any registry.
    #[cfg(feature = "oci")]
    pub fn with_registries(mut self, registries: luthier_runtime_oci::Registries) -> Self {
        self.mistake.set(
            &mut self.settings.registries,
            registries,
            "`with_registries`",
        );
        self
    }
}

/// # The network
impl Builder {
    /// Attaches pods with a plugin of your own, which gets the node's ranges through
    /// [`configure`](NetworkPlugin::configure). To change a built-in one, use
    /// [`with_network_wrapper`](Self::with_network_wrapper).
    ///
    /// The rest of the built-in network stays, as it does with [`NetworkKind::Cni`]: routes between
    /// nodes, ClusterIPs, DNS and announcements, and NetworkPolicy if the plugin has
    /// [that capability](luthier_net::Capabilities::network_policy). A policy that is not enforced
    /// is reported on the Node and on the policy. The node then routes the Service ranges, and the
    /// plugin does not get them.
    ///
    /// | [`with_network_kind`](Self::with_network_kind) | the rest of the built-in network |
    /// |---|---|
    /// | not called | runs if it can, unless the runtime is [your own](Self::with_runtime) |
    /// | [`NetworkKind::Ptp`] | is required |
    /// | [`NetworkKind::Host`] | does not run, and the machine's network is left alone |
    pub fn with_network(mut self, plugin: impl NetworkPlugin) -> Self {
        let slot = &mut self.settings.parts.plugin;
        self.mistake.set(slot, Arc::new(plugin), "`with_network`");
        self
    }

    /// Requires a built-in network, in place of the [best one available](Worker#defaults).
    pub fn with_network_kind(mut self, kind: NetworkKind) -> Self {
        (self.mistake).set(&mut self.settings.network, kind, "`with_network_kind`");
        self
    }

    /// Overrides, on this node, the settings that `network` gives. The others are the cluster's.
    pub fn with_cluster_network(mut self, network: ClusterNetwork) -> Self {
        let what = "`with_cluster_network`";
        (self.mistake).set(&mut self.settings.cluster_network, network, what);
        self
    }

    /// Sets the MTU of new pods, in bytes. The default is that of the node's link, less the
    /// overlay's headers. CNI plugins take theirs from their configuration.
    pub fn with_mtu(mut self, bytes: u32) -> Self {
        (self.mistake).set(&mut self.settings.mtu, bytes, MTU);
        self
    }

    /// Selects the addresses of the machine on which node ports answer, and the ports of load
    /// balancers beside the node's own address. The default is all of them, unless the data
    /// directory has older [`Defaults`](crate::Defaults).
    pub fn with_node_port_addresses(mut self, choice: luthier_net_kube::NodePortAddresses) -> Self {
        (self.mistake).set(
            &mut self.settings.node_port_addresses,
            choice,
            NODE_PORT_ADDRESSES,
        );
        self
    }

    /// Keeps the node ports, host ports and load balancer ports of a node without root inside its
    /// network namespace. By default this process also serves them on the machine's addresses.
    #[cfg(feature = "rootless")]
    pub fn without_published_ports(mut self) -> Self {
        self.settings.no_published_ports = true;
        self
    }

    /// Leaves the machine's firewall alone. By default a built-in pod network adds the rules that
    /// let the cluster's traffic through Docker's rules, ufw, firewalld and others.
    pub fn without_firewall_rules(mut self) -> Self {
        self.settings.no_firewall_rules = true;
        self
    }

    /// Sets the directory with the network configuration for [`NetworkKind::Cni`]. The default is
    /// `/etc/cni/net.d`.
    pub fn with_cni_conf_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        (self.mistake).set(&mut self.settings.cni_conf_dir, dir.into(), CNI_CONF_DIR);
        self
    }

    /// Adds a directory in which [`NetworkKind::Cni`] looks for plugins, in place of the defaults.
    pub fn with_cni_bin_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.settings.cni_bin_dirs.push(dir.into());
        self
    }

    /// Sets the time after which [`NetworkKind::Cni`] kills a plugin. The default is 25 s.
    pub fn with_cni_timeout(mut self, limit: Duration) -> Self {
        (self.mistake).set(&mut self.settings.cni_timeout, limit, CNI_TIMEOUT);
        self
    }

    /// Serves Services with a dataplane of your own. The default is nftables with a built-in pod
    /// network, and otherwise a userspace proxy for NodePorts.
    ///
    /// NetworkPolicies always admit a pod's own node. So a dataplane that opens connections itself,
    /// as a proxy does, lets every client of a Service past its pods' ingress rules.
    pub fn with_service_dataplane(mut self, dataplane: impl ServiceDataplane) -> Self {
        self.mistake.set(
            &mut self.settings.dataplane,
            Arc::new(dataplane),
            "`with_service_dataplane`",
        );
        self
    }

    /// Sets the address of the cluster DNS. A built-in pod network serves it, by default at the
    /// tenth address of the Service range. On other networks it is only passed on to pods.
    pub fn with_cluster_dns(mut self, address: impl Into<IpAddr>) -> Self {
        self.mistake.set(
            &mut self.settings.cluster_dns,
            address.into(),
            "`with_cluster_dns`",
        );
        self
    }

    /// Sets the DNS domain of this node's pods. The default is the cluster's.
    pub fn with_cluster_domain(mut self, domain: impl Into<String>) -> Self {
        let domain = domain.into().trim_end_matches('.').to_ascii_lowercase();
        self.mistake
            .set(&mut self.settings.domain, domain, CLUSTER_DOMAIN);
        self
    }

    /// Sets the resolver configuration for names outside the cluster. The default is
    /// `/etc/resolv.conf`.
    pub fn with_resolv_conf(mut self, file: impl Into<PathBuf>) -> Self {
        self.mistake
            .set(&mut self.settings.resolv_conf, file.into(), RESOLV_CONF);
        self
    }
}

/// # Starting
impl Builder {
    /// Calls `listener` at each step of the start. Without a listener, notes are logged as
    /// warnings.
    pub fn with_progress(mut self, listener: impl Fn(Event) + Send + Sync + 'static) -> Self {
        self.settings.listeners.push(Box::new(listener));
        self
    }

    /// Has no effect.
    #[deprecated(since = "0.1.1", note = "use `luthier::env::set_term_texts`")]
    #[doc(hidden)]
    pub fn with_wording(self, _reword: fn(String) -> String) -> Self {
        self
    }

    /// Behaves as the `luthier` binary: the kubelet prefers port 10250, and the runtime's settings
    /// are ignored where they cannot apply, as [`RuntimeKind::Oci`] without root.
    #[doc(hidden)]
    pub fn for_command_line(mut self) -> Self {
        self.settings.prefers_standard_port = true;
        self.settings.ignores_inapplicable = true;
        self.settings.records_own_parts = true;
        self
    }

    /// Joins the cluster if necessary, starts the node's components and registers its Node. See
    /// also [`Worker::ready`].
    ///
    /// It waits without a time limit for a server that does not accept connections yet. The future
    /// is safe to drop, but may leave a pod network for [`Worker::purge`].
    ///
    /// # Errors
    /// - [`Config`](crate::ErrorKind::Config): a setting is missing, invalid or given twice, needs
    ///   root or a feature, or `main` has not called [`run_if_asked`](crate::run_if_asked).
    /// - [`DataDir`](crate::ErrorKind::DataDir): the directory is in use or cannot be written.
    /// - [`Join`](crate::ErrorKind::Join): the token is missing, invalid or of another cluster.
    /// - [`Node`](crate::ErrorKind::Node): the Node is refused, or its name is taken.
    /// - `Runtime`, `Network`, `Listen`, `Certificate`: that part could not be set up.
    #[compiled_once]
    pub async fn start(self) -> Result<Worker, Error> {
        let Self { env, settings, .. } = self;
        if let Some(mistake) = self.mistake.0 {
            return Err(invalid(mistake));
        }
        if env.os().is_none() {
            return Err(invalid(
                "a Worker opens sockets, so it needs `Env::real()`: in a simulation use \
                 `TestCluster` or `ControlPlane::kubelet`",
            ));
        }
        settings.check()?;
        #[cfg(feature = "server")]
        let settings = match &self.cluster {
            Some(Cluster::Local(local)) => local.complete_settings(settings),
            _ => settings,
        };
        let cluster = self.cluster.ok_or_else(|| {
            invalid("the worker has no cluster: call `join`, or use `ControlPlane::local_worker`")
        })?;
        let (data, address) = match &cluster {
            Cluster::Remote(_) => (self.data, self.address),
            #[cfg(feature = "testing")]
            Cluster::Given(_) => (self.data, self.address),
            #[cfg(feature = "server")]
            Cluster::Local(_) if self.token.is_some() => {
                return Err(invalid(
                    "a local worker does not join, so it takes no token",
                ));
            }
            #[cfg(feature = "server")]
            Cluster::Local(local) => local.complete(self.data, self.address),
        };
        let data =
            data.ok_or_else(|| invalid(message!("the worker needs a directory: call {DATA_DIR}")))?;
        let given = addresses::Given::new(address, self.secondary_address)?;
        #[cfg(feature = "server")]
        if let Cluster::Local(local) = &cluster {
            // An address that is followed keeps its family.
            let primary = address.unwrap_or_else(|| local.node_address());
            addresses::Given::new(Some(primary), self.secondary_address)?;
        }
        // Before joining, which takes the node's name for good.
        let attachment = runtime::check(&settings)?;
        network::check(&settings, attachment)?;
        let data = data.open()?;
        let claim = data.claim(ROLE)?;
        data.reserve_for_worker()?;
        data.check_start(matches!(cluster, Cluster::Remote(_)))?;
        let defaults = crate::data_dir::RecordedDefaults::read(data.path())?;
        runtime::check_record(&settings, &data)?;
        let name = (self.name).unwrap_or_else(|| node_name::default_in(data.path()));
        #[cfg(all(feature = "server", feature = "net-linux"))]
        network::check_no_twin(&settings, attachment, &data, &name)?;
        node_name::prepare(data.path(), &name)?;
        let (mut access, addresses) = match cluster {
            Cluster::Remote(server) => {
                let mut join = crate::Join::new(server, &name, vec![], data.join("pki"));
                join.token = self.token;
                join::access(&env, join, given, &data, &settings).await?
            }
            #[cfg(feature = "server")]
            Cluster::Local(local) => local.access(&name, given, &data, &settings)?,
            #[cfg(feature = "testing")]
            Cluster::Given(cluster) => cluster.access(given)?,
        };
        data.follow_defaults(access.defaults)?;
        let settings = settings.under(defaults.release, defaults.for_network(access.defaults));
        let machine = crate::rootless::Machine::current();
        access.client = crate::rootless::client(&machine, access.client);
        let paths = StandardPaths::settle(&env, &settings, &data).await;
        let first = addresses.latest().get();
        let cx = Context {
            informers: Informers::new(env.clone(), access.client.clone()),
            network: settings.own_network().or(&access.network)?,
            env,
            settings,
            name,
            address: first[0],
            addresses: first,
            latest_addresses: addresses.latest(),
            private_address: None,
            visible_root: paths.visible_root(&data),
            paths,
            data,
            access,
            #[cfg(feature = "net-linux")]
            machine,
        };
        Box::pin(Worker::start(cx, addresses, claim, attachment, self.hooks)).await
    }

    /// Fails as [`start`](Self::start) would for the settings alone, and creates nothing. For the
    /// command line only.
    #[doc(hidden)]
    pub fn check(self) -> Result<(), Error> {
        if let Some(mistake) = self.mistake.0 {
            return Err(invalid(mistake));
        }
        if let Some(Cluster::Remote(urls)) = &self.cluster {
            crate::join::server_list::check(urls)?;
        }

        let settings = &self.settings;
        settings.check()?;
        super::storage::check_path(settings.storage_path.as_deref())?;
        network::check_named(settings, runtime::check_named(settings)?)
    }
}
