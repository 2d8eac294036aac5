//! The embedder's wrappers and network parts, and the builder's methods that take them.

use super::{Builder, settings::invalid};
use crate::Error;
use ipnet::IpNet;
use luthier_net::{Announcer, Ipam, NetworkPlugin, Overlay, PolicyDataplane};
use luthier_runtime::{ContainerRuntime, ImageService, ImageWrapper, wrap_images};
use std::sync::Arc;

type Runtime = Arc<dyn ContainerRuntime>;
type Plugin = Arc<dyn NetworkPlugin>;
type WrapRuntime = Box<dyn Fn(Runtime) -> luthier_runtime::Result<Runtime> + Send + Sync>;
type WrapPlugin = Box<dyn Fn(Plugin) -> Plugin + Send + Sync>;
pub(super) type OpenIpam =
    Arc<dyn Fn(&[IpNet]) -> luthier_net::Result<Arc<dyn Ipam>> + Send + Sync>;

/// The parts that wrap a built-in one, or take its place beside the others.
#[derive(Default)]
pub(super) struct Parts {
    /// The wrappers of runtimes and of their images, the innermost first.
    runtime_wrappers: Vec<WrapRuntime>,
    pub(super) network_wrappers: Vec<WrapPlugin>,
    pub(super) plugin: Option<Plugin>,
    pub(super) ipam: Option<OpenIpam>,
    pub(super) overlay: Option<Arc<dyn Overlay>>,
    pub(super) policies: Option<Arc<dyn PolicyDataplane>>,
    pub(super) announcer: Option<Arc<dyn Announcer>>,
}

impl Parts {
    pub(super) fn wrap_runtime(&self, runtime: Runtime) -> Result<Runtime, Error> {
        let mut wrappers = self.runtime_wrappers.iter();
        let wrapped = wrappers.try_fold(runtime, |inner, wrap| wrap(inner));
        wrapped.map_err(|error| invalid(format!("`with_image_wrapper`: {error}")))
    }

    /// Returns the first method that was called whose part acts when a pod is attached.
    pub(super) fn first_of_attachments(&self) -> Option<&'static str> {
        first_given([
            (!self.network_wrappers.is_empty(), "`with_network_wrapper`"),
            (self.ipam.is_some(), "`with_ipam`"),
            (self.policies.is_some(), "`with_policy_dataplane`"),
        ])
    }

    /// Returns the first method that was called whose part has no effect on the host's network.
    pub(super) fn first_of_pod_network(&self) -> Option<&'static str> {
        self.first_of_attachments().or(first_given([
            (self.overlay.is_some(), "`with_overlay`"),
            (self.announcer.is_some(), "`with_announcer`"),
        ]))
    }
}

fn first_given<const N: usize>(methods: [(bool, &'static str); N]) -> Option<&'static str> {
    let mut methods = methods.into_iter();
    methods.find_map(|(is_given, method)| is_given.then_some(method))
}

/// # Wrapping and replacing one part
///
/// The other parts stay as they are. Wrappers add up, and a later one is around the earlier ones.
/// A part of the network makes [`start`](Self::start) fail on a node without a pod network.
impl Builder {
    /// Wraps the runtime, built in or your own, and that of each handler. See
    /// [`RuntimeWrapper`](luthier_runtime::RuntimeWrapper).
    ///
    /// [`shutdown`](super::Worker::shutdown) removes the leftovers of stopped pods without the
    /// wrapper.
    pub fn with_runtime_wrapper<R: ContainerRuntime>(
        mut self,
        wrap: impl Fn(Arc<dyn ContainerRuntime>) -> R + Send + Sync + 'static,
    ) -> Self {
        let wrap: WrapRuntime = Box::new(move |inner| Ok(Arc::new(wrap(inner)) as Runtime));
        self.settings.parts.runtime_wrappers.push(wrap);
        self
    }

    /// Wraps the image service of each runtime, which decides what is pulled and what runs.
    /// [`start`](Self::start) fails if a runtime has none.
    pub fn with_image_wrapper<W: ImageWrapper>(
        mut self,
        wrap: impl Fn(Arc<dyn ImageService>) -> W + Send + Sync + 'static,
    ) -> Self {
        let wrap: WrapRuntime = Box::new(move |inner| wrap_images(inner, &wrap));
        self.settings.parts.runtime_wrappers.push(wrap);
        self
    }

    /// Wraps the plugin that attaches pods, built in or your own. See
    /// [`NetworkWrapper`](luthier_net::NetworkWrapper).
    ///
    /// NetworkPolicies apply to the addresses that the wrapper returns. If its
    /// [capabilities](luthier_net::Capabilities::network_policy) rule out the built-in enforcement,
    /// the Node and each policy report that.
    pub fn with_network_wrapper<P: NetworkPlugin>(
        mut self,
        wrap: impl Fn(Arc<dyn NetworkPlugin>) -> P + Send + Sync + 'static,
    ) -> Self {
        let wrap: WrapPlugin = Box::new(move |inner| Arc::new(wrap(inner)) as Plugin);
        self.settings.parts.network_wrappers.push(wrap);
        self
    }

    /// Chooses the pods' addresses with an allocator of your own.
    ///
    /// `open` gets the node's pod ranges at each start, and again if they change. The plugin is
    /// asked for the addresses of each lease, and keeps its own gateways and routes. A built-in one
    /// rejects an address outside the ranges, and the first of each range.
    pub fn with_ipam<I: Ipam>(
        mut self,
        open: impl Fn(&[IpNet]) -> luthier_net::Result<I> + Send + Sync + 'static,
    ) -> Self {
        let open: OpenIpam =
            Arc::new(move |ranges: &[IpNet]| Ok(Arc::new(open(ranges)?) as Arc<dyn Ipam>));
        let slot = &mut self.settings.parts.ipam;
        self.mistake.set(slot, open, "`with_ipam`");
        self
    }

    /// Reaches the pods of other nodes through an overlay of your own, in place of the cluster's
    /// [`OverlayKind`](crate::OverlayKind). It also decides the MTU of a built-in network. The
    /// machine's firewall is not opened for its ports.
    pub fn with_overlay(mut self, overlay: impl Overlay) -> Self {
        let slot = &mut self.settings.parts.overlay;
        self.mistake.set(slot, Arc::new(overlay), "`with_overlay`");
        self
    }

    /// Enforces NetworkPolicies with a dataplane of your own, in place of nftables. A pod starts
    /// only once the dataplane has its rules.
    ///
    /// The dataplane is trusted to see the pods' packets, whatever the plugin's capabilities. It is
    /// cleared and not used in a cluster that has disabled policies.
    pub fn with_policy_dataplane(mut self, dataplane: impl PolicyDataplane) -> Self {
        let slot = &mut self.settings.parts.policies;
        (self.mistake).set(slot, Arc::new(dataplane), "`with_policy_dataplane`");
        self
    }

    /// Announces the addresses of the load balancer pool with an announcer of your own, in place of
    /// ARP and NDP. It is not used in a cluster that has disabled load balancers.
    pub fn with_announcer(mut self, announcer: impl Announcer) -> Self {
        let slot = &mut self.settings.parts.announcer;
        (self.mistake).set(slot, Arc::new(announcer), "`with_announcer`");
        self
    }
}
