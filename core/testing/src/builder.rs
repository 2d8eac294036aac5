//! The description of a test cluster, and its start.

use super::{
    Result, TestCluster,
    crash_points::Offsets,
    manifest::{Renderings, SharedRenderings},
    node::{MAX_NODES, NodeOptions},
    pace::Pace,
    report::failure,
    shared::{RESERVED_NAMES, Shared},
};
#[cfg(feature = "containers")]
use crate::containers::{ContainerOptions, node::RealNode};
#[cfg(feature = "nodes")]
use luthier_controllers::Options;
use luthier_env::Env;
use luthier_macros::compiled_once;
use luthier_sim::Network;
use luthier_store::Store;
use std::{fmt, sync::Arc, time::Duration};

const MAX_MASTERS: usize = 9;
/// Long enough for the eviction of pods from a dead node, which takes six minutes.
const VIRTUAL_TIMEOUT: Duration = Duration::from_secs(600);
const REAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The default time that a deleted pod has to end.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

type Configure<T> = Arc<dyn Fn(T) -> T + Send + Sync>;

/// A builder for a [`TestCluster`]. One builder can start any number of clusters.
///
/// Settings that contradict each other are an error at the start.
///
/// ```
/// use k8s_openapi::api::core::v1::Node;
/// use luthier::testing::{NodeOptions, TestCluster};
///
/// let gpu = NodeOptions::new("gpu").with_capacity("example.com/gpu", "2");
/// TestCluster::builder().with_nodes(2).with_node(gpu).run(1, async |c| {
///     assert_eq!(c.api::<Node>().list(&Default::default()).await?.items.len(), 3);
///     Ok(())
/// });
/// ```
#[derive(Clone, Default)]
#[must_use = "nothing runs before start() or run()"]
pub struct Builder {
    masters: Option<usize>,
    numbered_nodes: Option<usize>,
    named_nodes: Vec<NodeOptions>,
    api_only: bool,
    without_load_balancer: bool,
    without_standard_objects: bool,
    shared_caches: bool,
    timeout: Option<Duration>,
    store: Option<Arc<dyn Fn(&Env) -> Arc<dyn Store> + Send + Sync>>,
    control_plane: Vec<Configure<luthier_assembly::Builder>>,
    #[cfg(feature = "nodes")]
    controllers: Vec<Configure<Options>>,
    #[cfg(feature = "containers")]
    containers: Option<ContainerOptions>,
    renderings: Option<SharedRenderings>,
    conflicts: Vec<String>,
    pub(super) run: super::run::Options,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("masters", &self.masters)
            .field("numbered_nodes", &self.numbered_nodes)
            .field("named_nodes", &self.named_nodes)
            .field("api_only", &self.api_only)
            .finish_non_exhaustive()
    }
}

/// The validated settings of a cluster.
pub(super) struct Plan {
    pub(super) masters: Vec<String>,
    pub(super) nodes: Vec<NodeOptions>,
    pub(super) api_only: bool,
    pub(super) pace: Pace,
    pub(super) offsets: Offsets,
    pub(super) kept_timing: Option<crate::run::KeptTiming>,
    pub(super) load_balancer: bool,
    pub(super) standard_objects: bool,
    pub(super) shared_caches: bool,
    pub(super) renderings: Renderings,
    pub(super) control_plane: Vec<Configure<luthier_assembly::Builder>>,
    #[cfg(feature = "nodes")]
    pub(super) controllers: Vec<Configure<Options>>,
    /// The cluster's only node, if it runs real containers.
    #[cfg(feature = "containers")]
    pub(super) real_node: Option<Arc<RealNode>>,
}

impl Builder {
    /// Sets the number of nodes, which are named `node-1`, `node-2` and so on. The default is one,
    /// or none if [`with_node`](Self::with_node) is used.
    pub fn with_nodes(mut self, count: usize) -> Self {
        let earlier = self.numbered_nodes.replace(count);
        self.set_once("with_nodes", earlier, count)
    }

    /// Adds a node with its own name, labels, taints or capacity. If the name is among those of
    /// [`with_nodes`](Self::with_nodes), the options describe that node.
    pub fn with_node(mut self, node: NodeOptions) -> Self {
        self.named_nodes.push(node);
        self
    }

    /// Runs real containers on the cluster's node, with pod addresses, Services, DNS and volumes.
    /// It needs no root and no daemon, but Linux with user namespaces, [`start`](Self::start), and
    /// [`enable_containers!`](crate::enable_containers!) in the test binary.
    ///
    /// Images come from registries, [`TestCluster::load_image`] and [`TestCluster::load_archive`].
    /// [`TestCluster::fetch`], [`connect`](TestCluster::connect) and
    /// [`forward`](TestCluster::forward) reach Services and pods. To [`TestCluster::faults`],
    /// [`partition`](TestCluster::partition) and [`requests`](TestCluster::requests), the pods of a
    /// ServiceAccount are the actor `NAMESPACE/NAME`.
    ///
    /// # Guarantees
    /// - Clusters share only the cache of images. Each has its own names for them, and its own
    ///   network, node ports and host ports.
    /// - The drop of the last handle blocks until the node's processes, mounts and files are gone.
    ///   They also go if the test is killed.
    /// - The test's process keeps its user, namespaces and signal handlers.
    ///
    /// # Caveats
    /// - There is one node, with the address 127.0.0.1. It has the capacity of its
    ///   [`NodeOptions`], evicts nothing, and runs no `host:` programs.
    /// - Users other than root need subordinate IDs, limits need a delegated cgroup, and traffic
    ///   from pods to the outside needs pasta or slirp4netns.
    /// - Pods authenticate by token, and get JSON where they ask for protobuf. A partition of the
    ///   node resets their connections to the API.
    /// - A pod's shim starts without environment variables, so the test binary must find its
    ///   libraries without `LD_LIBRARY_PATH`.
    #[cfg(feature = "containers")]
    pub fn with_containers(mut self) -> Self {
        self.containers.get_or_insert_default();
        self
    }

    /// Runs real containers like [`with_containers`](Self::with_containers), with other settings
    /// for the cache and the registries.
    #[cfg(feature = "containers")]
    pub fn with_container_options(mut self, options: ContainerOptions) -> Self {
        let earlier = self.containers.replace(options.clone());
        let earlier = earlier.filter(|earlier| *earlier != ContainerOptions::default());
        self.set_once("with_container_options", earlier, options)
    }

    /// Lets the kubelets read Pods, Nodes and Services from the master's caches, and share their
    /// watches of mounted objects. Use it for hundreds of nodes or more: by default each node
    /// receives and keeps its own copy of its pods and of every Service.
    ///
    /// Each kubelet still writes, and reads ConfigMaps and Secrets, under its own identity. Together
    /// they have at most 256 writes of pods in flight, and log no more warnings than one node.
    ///
    /// # Caveats
    /// The nodes are then part of the master, and not on the [network](TestCluster::network). They
    /// can be killed and restarted, but not partitioned. There is one master, which can be neither
    /// killed nor partitioned.
    pub fn with_shared_caches(mut self) -> Self {
        self.shared_caches = true;
        self
    }

    /// Sets the number of masters, from 1 (the default) to 9. They are named `master-1`, `master-2`
    /// and so on, share one store, and elect the one that runs the controllers and the scheduler.
    pub fn with_masters(mut self, count: usize) -> Self {
        let earlier = self.masters.replace(count);
        self.set_once("with_masters", earlier, count)
    }

    /// Runs only the API server, as envtest does: no built-in controllers, scheduler or nodes. Pods
    /// are accepted and stay `Pending`, and nothing is garbage collected.
    ///
    /// The feature `testing-api` is enough for such a cluster. Any other needs `testing`.
    #[doc(alias = "envtest")]
    pub fn api_only(mut self) -> Self {
        self.api_only = true;
        self
    }

    /// Leaves Services of type `LoadBalancer` without an address. By default each one that has no
    /// `loadBalancerClass` gets one at once.
    pub fn without_load_balancer(mut self) -> Self {
        self.without_load_balancer = true;
        self
    }

    /// Leaves out the ConfigMaps that every cluster has, such as each namespace's
    /// `kube-root-ca.crt`, and the endpoints of the Service `kubernetes`. A cluster with
    /// [`api_only`](Self::api_only) never has them, and real containers keep those that they need.
    pub fn without_standard_objects(mut self) -> Self {
        self.without_standard_objects = true;
        self
    }

    /// Sets the time after which the cluster's waits, such as [`until`](TestCluster::until), fail.
    /// The default is 10 minutes in virtual time and 60 seconds in real time.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        let earlier = self.timeout.replace(timeout);
        self.set_once("with_timeout", earlier, timeout)
    }

    /// Customizes each master: admission rules, own control loops, the scheduler, the API server.
    /// `configure` is called at every start and restart of a master. Calls add up.
    ///
    /// The cluster sets the store, and the election if it has several masters. To replace the
    /// store, use [`with_store`](Self::with_store) of this builder.
    pub fn with_control_plane(
        mut self,
        configure: impl Fn(luthier_assembly::Builder) -> luthier_assembly::Builder
        + Send
        + Sync
        + 'static,
    ) -> Self {
        self.control_plane.push(Arc::new(configure));
        self
    }

    /// Customizes each master's API server, for example with the traits in
    /// [`extend`](luthier_apiserver::extend). Calls add up.
    pub fn with_api(
        self,
        configure: impl Fn(luthier_apiserver::Builder) -> luthier_apiserver::Builder
        + Send
        + Sync
        + 'static,
    ) -> Self {
        let configure = Arc::new(configure);
        self.with_control_plane(move |builder| {
            let configure = configure.clone();
            builder.with_api(move |api| configure(api))
        })
    }

    /// Changes the options of the built-in controllers. Calls add up.
    #[cfg(feature = "nodes")]
    pub fn with_controllers(
        mut self,
        configure: impl Fn(Options) -> Options + Send + Sync + 'static,
    ) -> Self {
        self.controllers.push(Arc::new(configure));
        self
    }

    /// Replaces the memory store. `create` is called once for each cluster, and its store outlives
    /// every master.
    pub fn with_store<S: Store>(
        mut self,
        create: impl Fn(&Env) -> S + Send + Sync + 'static,
    ) -> Self {
        let create = Arc::new(move |env: &Env| Arc::new(create(env)) as Arc<dyn Store>);
        if self.store.replace(create).is_some() {
            self.conflicts.push("with_store was called twice".into());
        }
        self
    }

    /// Starts the cluster in real time on the current tokio runtime, as under `#[tokio::test]`.
    ///
    /// Returns once every node is Ready and the namespace `default` has its ServiceAccount.
    ///
    /// # Errors
    /// Fails if the settings are invalid, contradict each other, or need the feature `testing`.
    pub async fn start(self) -> Result<TestCluster> {
        let env = Env::real();
        let network = Network::new(env.node("network", None));
        self.start_in(env, network).await
    }

    #[compiled_once]
    pub(crate) async fn start_in(self, env: Env, network: Network) -> Result<TestCluster> {
        let plan = self
            .plan()
            .map_err(|why| failure(format!("cannot start the test cluster: {why}")))?;
        #[cfg(feature = "containers")]
        let plan = self.add_real_node(&env, plan).await?;
        let env = env.node(crate::shared::CLUSTER_NODE, plan.pace.clock(&env));
        let default_timeout = match plan.pace {
            _ if !env.is_simulated() => REAL_TIMEOUT,
            Pace::Virtual => VIRTUAL_TIMEOUT,
            Pace::Real { patience } => GRACE_PERIOD.saturating_add(patience),
        };
        let store = match &self.store {
            Some(create) => create(&env),
            None => Arc::new(luthier_assembly::kit::memory_store(&env)),
        };
        plan.offsets.skip_revisions(&*store).await?;
        // The handle exists first, so that a failed or abandoned start leaves nothing running.
        let cluster = TestCluster::new(Shared::new(env, network, store, plan)?, default_timeout);
        cluster.faults().traffic().lock().ignored_fields = self.run.ignored_fields.clone();
        cluster.faults().traffic().lock().write_delay = self.run.offsets.write_delay;
        Box::pin(cluster.boot()).await?;
        Ok(cluster.with_timeout(self.timeout.unwrap_or(default_timeout)))
    }

    #[cfg(feature = "containers")]
    async fn add_real_node(&self, env: &Env, mut plan: Plan) -> Result<Plan> {
        let Some(options) = self.containers.clone() else {
            return Ok(plan);
        };
        let created = if plan.api_only || plan.shared_caches {
            Err("with_containers() contradicts api_only() and with_shared_caches()".into())
        } else if plan.nodes.len() != 1 {
            let count = plan.nodes.len();
            Err(format!("a cluster with_containers() has one node, not {count}").into())
        } else {
            RealNode::create(env, options).await
        };

        let node = created.map_err(|why| failure(format!("cannot start the test cluster: {why}")));
        plan.real_node = Some(Arc::new(node?));
        Ok(plan)
    }

    /// Returns a builder whose clusters share the output of kubectl and helm.
    pub(super) fn sharing_renderings(&self) -> Self {
        let mut builder = self.clone();
        builder.renderings.get_or_insert_default();
        builder
    }

    pub(super) fn set_once<T: PartialEq + fmt::Debug>(
        mut self,
        method: &str,
        earlier: Option<T>,
        value: T,
    ) -> Self {
        if let Some(earlier) = earlier.filter(|earlier| *earlier != value) {
            let conflict = format!("{method}({value:?}) contradicts {method}({earlier:?})");
            self.conflicts.push(conflict);
        }
        self
    }

    fn plan(&self) -> Result<Plan, String> {
        if let Some(conflict) = self.conflicts.first() {
            return Err(conflict.clone());
        }
        if !self.api_only && !cfg!(feature = "nodes") {
            return Err(
                "its controllers, scheduler and nodes were not built: enable the feature \
                 `testing` of luthier in place of `testing-api`, or call api_only()"
                    .into(),
            );
        }
        let count = self.masters.unwrap_or(1);
        if !(1..=MAX_MASTERS).contains(&count) {
            return Err(format!(
                "with_masters({count}): expected 1 to {MAX_MASTERS}"
            ));
        }
        if self.shared_caches && count > 1 {
            return Err(format!(
                "with_shared_caches() contradicts with_masters({count})"
            ));
        }
        let masters: Vec<_> = (1..=count).map(|n| format!("master-{n}")).collect();
        let nodes = self.nodes(&masters)?;
        let needs_more_than_api = !nodes.is_empty();
        #[cfg(feature = "nodes")]
        let needs_more_than_api = needs_more_than_api || !self.controllers.is_empty();
        if self.api_only && needs_more_than_api {
            return Err("api_only() contradicts with_nodes, with_node and with_controllers".into());
        }
        Ok(Plan {
            masters,
            nodes,
            api_only: self.api_only,
            pace: self.run.pace,
            offsets: self.run.offsets.clone(),
            kept_timing: self.run.kept_timing,
            load_balancer: !self.api_only && !self.without_load_balancer,
            standard_objects: !self.api_only && !self.without_standard_objects,
            shared_caches: self.shared_caches,
            renderings: Renderings::new(self.renderings.clone()),
            control_plane: self.control_plane.clone(),
            #[cfg(feature = "nodes")]
            controllers: self.controllers.clone(),
            #[cfg(feature = "containers")]
            real_node: None,
        })
    }

    fn nodes(&self, masters: &[String]) -> Result<Vec<NodeOptions>, String> {
        let by_default = usize::from(!self.api_only && self.named_nodes.is_empty());
        let count = self.numbered_nodes.unwrap_or(by_default);
        if count.saturating_add(self.named_nodes.len()) > MAX_NODES {
            return Err(format!("a cluster has at most {MAX_NODES} nodes"));
        }
        let numbered = (1..=count).map(|n| NodeOptions::new(format!("node-{n}")));
        let mut nodes: Vec<_> = numbered.collect();
        for (index, node) in self.named_nodes.iter().enumerate() {
            let name = &node.name;
            if self.named_nodes[..index].iter().any(|n| n.name == *name) {
                return Err(format!("with_node was called twice for {name:?}"));
            }
            if masters.contains(name) || RESERVED_NAMES.contains(&name.as_str()) {
                return Err(format!("the name {name:?} is taken; rename the node"));
            }
            #[cfg(feature = "nodes")]
            node.machine()?;
            match nodes.iter_mut().find(|n| n.name == *name) {
                Some(numbered) => *numbered = node.clone(),
                None => nodes.push(node.clone()),
            }
        }
        Ok(nodes)
    }
}
