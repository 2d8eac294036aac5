//! Keeps the machine's firewall open, and reports what keeps the pod network from working.

use super::traffic::TrafficSource;
use crate::terms::{SET_DEFAULTS, WITHOUT_FIREWALL_RULES};
use crate::worker::network::{Context, DATAPLANE_UNAVAILABLE, FIREWALL_BLOCKS_PODS, Settings};
use luthier_core::Runner;
use luthier_env::{Cancel, Env};
use luthier_net::{Error, ErrorKind, NetworkPlugin, NetworkWrapper, Result, Wrapped};
use luthier_net_kube::NodeConditions;
use luthier_net_linux::{HostFirewall, NftPolicies};
use luthier_net_node::{NodeNetwork, NodeServices};
use std::{sync::Arc, time::Duration};

const INTERVAL: Duration = Duration::from_secs(2);
/// With empty caches, a restart would take the ports of Services out of the firewall for a moment.
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);

/// The tables of a node that can fail to load.
#[derive(Debug, Default)]
pub(super) struct Dataplanes {
    /// The reason why the node has no tables at all.
    pub(super) without_nft: Option<String>,
    pub(super) services: Option<NodeServices>,
    pub(super) policies: Option<Arc<NftPolicies>>,
}

impl Dataplanes {
    /// Returns the reason and the message of the first fault.
    fn fault(&self) -> Option<(&'static str, String)> {
        if let Some(why) = &self.without_nft {
            return Some(("NoNftables", why.clone()));
        }
        if let Some(Err(error)) = self.services.as_ref().map(|services| services.status()) {
            return Some(("ServicesNotLoaded", services_fault(&error)));
        }
        let error = self.policies.as_ref()?.status().err()?;
        let message = format!("NetworkPolicies cannot be loaded, so no pod starts: {error}");
        Some(("PoliciesNotLoaded", message))
    }
}

pub(super) fn services_fault(error: &Error) -> String {
    format!("Services cannot be loaded: {error}")
}

/// A plugin that is not ready while the node's Services cannot be loaded.
#[derive(Debug)]
struct NeedsServices {
    plugin: Arc<dyn NetworkPlugin>,
    services: NodeServices,
}

#[async_trait::async_trait]
impl NetworkWrapper for NeedsServices {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.plugin
    }

    async fn status(&self) -> Result<()> {
        self.plugin.status().await?;
        self.services.status().map_err(|error| {
            let kind = ErrorKind::NotReady(services_fault(&error));
            Error::new(kind, "use", "pod network")
        })
    }
}

/// Adds the service that opens the firewall and keeps the Node's conditions. Returns `plugin`, with
/// a status that depends on the Services.
pub(super) fn add(
    cx: &Context,
    network: &NodeNetwork,
    dataplanes: Dataplanes,
    plugin: Arc<dyn NetworkPlugin>,
    conditions: &NodeConditions,
    runner: &mut Runner,
) -> Arc<dyn NetworkPlugin> {
    let services = dataplanes.services.clone();
    let monitor = Monitor {
        source: TrafficSource::new(cx, network.clone()),
        remedy: remedy(&cx.settings),
        conditions: conditions.clone(),
        firewall: network.firewall(),
        dataplanes,
    };
    runner.service("firewall", |env, stop| monitor.run(env, stop));

    match services {
        Some(services) => Arc::new(Wrapped(NeedsServices { plugin, services })),
        None => plugin,
    }
}

/// Returns the reason of the firewall's condition, and the end of its message.
fn remedy(settings: &Settings) -> (&'static str, String) {
    let option = WITHOUT_FIREWALL_RULES;
    let by_hand = "accept the traffic that docs/operate/firewalls.md lists";
    if settings.has_old_firewall_default {
        let text = format!(
            "The defaults of 0.1.0 leave the firewall alone: choose 0.1.1 with {SET_DEFAULTS} \
             (docs/operate/defaults.md), or {by_hand}"
        );
        ("RulesDisabled", text)
    } else if settings.no_firewall_rules {
        (
            "RulesDisabled",
            format!(
                "Start the node without {option}, which its data directory can keep \
                 (docs/operate/defaults.md), or {by_hand}"
            ),
        )
    } else {
        (
            "CannotOpen",
            format!("Alternatively, {by_hand} and start the node with {option}"),
        )
    }
}

struct Monitor {
    firewall: Option<HostFirewall>,
    source: TrafficSource,
    dataplanes: Dataplanes,
    conditions: NodeConditions,
    remedy: (&'static str, String),
}

impl Monitor {
    async fn run(mut self, env: Env, stop: Cancel) {
        let caches = self.source.ready();
        luthier_env::select! {
            () = stop.cancelled() => return,
            _ = env.timeout(CACHE_TIMEOUT, caches) => {}
        }
        loop {
            self.report_dataplanes();
            // Not cancelled: `purge` must not overtake a change that firewalld is still making.
            self.open_firewall().await;
            luthier_env::select! {
                () = stop.cancelled() => return,
                () = env.sleep(INTERVAL) => {}
            }
        }
    }

    fn report_dataplanes(&self) {
        let (reason, message) = self.dataplanes.fault().unzip();
        self.conditions
            .report(DATAPLANE_UNAVAILABLE, reason.unwrap_or_default(), message);
    }

    async fn open_firewall(&mut self) {
        let Some(firewall) = &mut self.firewall else {
            return;
        };
        self.source.catch_up();
        let traffic = || self.source.traffic();
        let failure = firewall.sync(traffic).await.err();

        let (reason, remedy) = &self.remedy;
        let message = failure.map(|error| format!("{}. {remedy}", error.kind));
        if self
            .conditions
            .report(FIREWALL_BLOCKS_PODS, reason, message.clone())
            && let Some(message) = message
        {
            warn!("pods may be cut off: {message}");
        }
    }
}
