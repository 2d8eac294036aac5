//! The embedder's parts of a pod network: their checks, their loops and their removal.

use super::{Context, NetworkKind, PodNetwork, Settings, bound_ports::BoundPorts, invalid};
use crate::{Error, terms::NETWORK_CNI};
use ipnet::IpNet;
use luthier_core::{Options, Runner};
use luthier_env::message;
use luthier_net::{
    Announcer, Leasing, NetworkPlugin, Overlay, PolicyDataplane, Result, ServiceDataplane, Wrapped,
};
use luthier_net_kube::{Policies, Ranges, Routes};
use std::{collections::BTreeSet, sync::Arc};

/// Subdirectory of the data directory in which the policy loop of [`start_alone`] records the
/// running pods. That of the built-in network is removed at each such start.
const POLICY_DIRECTORY: &str = "network-policy";
pub(super) const POLICIES_DISABLED: &str = "the policy controller is disabled";

/// Rejects parts that another setting of this node contradicts, or would bypass.
pub(super) fn check(settings: &Settings) -> std::result::Result<(), Error> {
    let parts = &settings.parts;
    let network = settings.own_network();
    let attaches_pods = |kind| !matches!(kind, NetworkKind::Ptp | NetworkKind::Host);
    for (is_conflict, one, other) in [
        (
            parts.plugin.is_some() && settings.network.is_some_and(attaches_pods),
            "`with_network`",
            "the plugin of `with_network_kind`",
        ),
        (
            parts.overlay.is_some() && network.overlay.is_some(),
            "`with_overlay`",
            "the overlay of `with_cluster_network`",
        ),
        (
            parts.policies.is_some() && network.no_policy,
            "`with_policy_dataplane`",
            "`without_network_policy`",
        ),
        (
            parts.announcer.is_some() && network.no_load_balancers,
            "`with_announcer`",
            "`without_load_balancers`",
        ),
    ] {
        if is_conflict {
            return Err(invalid(format!(
                "{one} conflicts with {other}: remove one of them"
            )));
        }
    }

    let daemon_attaches = settings.uses_cri() && settings.network == Some(NetworkKind::Cni);
    if daemon_attaches && settings.bind_address.is_some() {
        return Err(invalid(message!(
            "host ports cannot be restricted to the node's address: with {NETWORK_CNI} a CRI \
             daemon attaches pods itself"
        )));
    }
    match parts.first_of_attachments() {
        Some(method) if daemon_attaches => Err(invalid(message!(
            "{method} would be bypassed: with {NETWORK_CNI} a CRI daemon attaches pods itself"
        ))),
        _ => Ok(()),
    }
}

/// Puts the embedder's IPAM and wrappers around `plugin`. `ranges` are the node's pod ranges, as
/// far as they are known.
pub(super) fn wrap(
    cx: &Context,
    mut plugin: Arc<dyn NetworkPlugin>,
    ranges: &[IpNet],
) -> Result<Arc<dyn NetworkPlugin>> {
    let parts = &cx.settings.parts;
    if let Some(open) = parts.ipam.clone() {
        let leasing = Leasing::new(plugin, move |ranges| open(ranges), ranges)?;
        plugin = Arc::new(Wrapped(leasing));
    }
    if let Some(address) = cx.settings.bind_address {
        let addresses = Vec::from_iter([address].into_iter().chain(cx.private_address));
        plugin = Arc::new(Wrapped(BoundPorts { plugin, addresses }));
    }
    let wrappers = parts.network_wrappers.iter();
    Ok(wrappers.fold(plugin, |inner, wrap| wrap(inner)))
}

/// Returns the embedder's policy dataplane, unless the cluster has disabled policies.
pub(super) async fn policy_dataplane(cx: &Context) -> Result<Option<Arc<dyn PolicyDataplane>>> {
    match &cx.settings.parts.policies {
        // Without its loop, the rules of an earlier run would stay for good.
        Some(unused) if cx.network.no_policy => unused.clear().await.map(|()| None),
        given => Ok(given.clone()),
    }
}

/// Adds the loops of a network that has only the embedder's parts, and leaves the machine alone.
pub(super) async fn start_alone(
    cx: &Context,
    plugin: Arc<dyn NetworkPlugin>,
    runner: &mut Runner,
) -> Result<PodNetwork> {
    let mut plugin = wrap(cx, plugin, &[])?;
    let ranges = Ranges::new(&cx.informers, &cx.name, plugin.clone())
        .with_cluster_ranges(cx.access.ranges.pods.clone());
    let routed = ranges.routed();
    runner.add(ranges, Options::default());

    if let Some(overlay) = &cx.settings.parts.overlay {
        let routes = Routes::new(&cx.informers, &cx.name, overlay.clone())
            .with_cluster_ranges(cx.access.ranges.pods.clone());
        runner.add(routes, Options::default());
    }

    let unenforced = match policy_dataplane(cx).await? {
        Some(dataplane) => {
            let policies = Policies::new(&cx.env, &cx.informers, &cx.name, dataplane)
                .with_state_dir(cx.data.join(POLICY_DIRECTORY))?;
            plugin = policies.gate(plugin);
            runner.add(policies, Options::default());
            None
        }
        None if cx.network.no_policy => Some(POLICIES_DISABLED),
        None => Some("a custom plugin attaches its pods, and may enforce them"),
    };
    Ok(PodNetwork {
        plugin,
        dataplane: None,
        has_nftables: false,
        guards_private_address: false,
        own_services: cx.access.ranges.services.clone(),
        routed,
        mesh: None,
        dns: cx.network.dns.clone(),
        served_dns: Vec::new(),
        unenforced,
        cni: None,
        is_built_in: false,
        is_new: false,
    })
}

/// The embedder's parts whose changes no purge can revert.
#[derive(Debug)]
pub(in crate::worker) struct Installed {
    /// Whether the plugin, or a wrapper around it, is the embedder's.
    pub(super) has_plugin: bool,
    pub(super) services: Option<Arc<dyn ServiceDataplane>>,
    announcer: Option<Arc<dyn Announcer>>,
    overlay: Option<Arc<dyn Overlay>>,
    policies: Option<Arc<dyn PolicyDataplane>>,
}

impl Installed {
    pub(in crate::worker) fn of(settings: &Settings) -> Self {
        let parts = &settings.parts;
        let is_wrapped = parts.ipam.is_some() || !parts.network_wrappers.is_empty();
        Self {
            has_plugin: parts.plugin.is_some() || is_wrapped,
            services: settings.dataplane.clone(),
            announcer: parts.announcer.clone(),
            overlay: parts.overlay.clone(),
            policies: parts.policies.clone(),
        }
    }

    /// Returns whether [`tear_down`](Self::tear_down) has nothing to do.
    pub(in crate::worker) fn is_empty(&self) -> bool {
        self.services.is_none()
            && self.announcer.is_none()
            && self.overlay.is_none()
            && self.policies.is_none()
    }

    /// Lets each part but the plugin revert its changes, and returns the first failure.
    pub(in crate::worker) async fn tear_down(&self) -> Result<()> {
        let mut result = Ok(());
        if let Some(announcer) = &self.announcer {
            result = result.and(announcer.announce(&BTreeSet::new()).await);
        }
        if let Some(services) = &self.services {
            result = result.and(services.clear().await);
        }
        if let Some(overlay) = &self.overlay {
            result = result.and(overlay.teardown().await);
        }
        // Last, so that no pod is ever reachable without its policy.
        if let Some(policies) = &self.policies {
            result = result.and(policies.clear().await);
        }
        result
    }
}
