//! Keeps the machine's firewall open, and reports what keeps the pod network from working.

use super::{
    Context, DATAPLANE_UNAVAILABLE, DIRECTORY, FIREWALL_BLOCKS_PODS, Settings,
    overlay::NodeOverlay, traffic::TrafficSource,
};
use luthier_core::Runner;
use luthier_env::{Cancel, Env};
use luthier_net::{Error, ErrorKind, NetworkPlugin, NetworkWrapper, Result, Wrapped};
use luthier_net_kube::NodeConditions;
use luthier_net_linux::{HostFirewall, Mode, NftPolicies, NftServices, PodNetwork};
use std::{sync::Arc, time::Duration};

const INTERVAL: Duration = Duration::from_secs(2);
/// With empty caches, a restart would take the ports of Services out of the firewall for a moment.
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);

/// The tables of a node that can fail to load.
#[derive(Debug, Default)]
pub(super) struct Dataplanes {
    /// The reason why the node has no tables at all.
    pub(super) without_nft: Option<String>,
    pub(super) services: Option<Arc<NftServices>>,
    pub(super) policies: Option<Arc<NftPolicies>>,
    /// The addresses at which the node serves DNS.
    pub(super) dns: Vec<std::net::IpAddr>,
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
    services: Arc<NftServices>,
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
    overlay: NodeOverlay,
    mode: Mode,
    engine: PodNetwork,
    dataplanes: Dataplanes,
    plugin: Arc<dyn NetworkPlugin>,
    conditions: &NodeConditions,
    runner: &mut Runner,
) -> Arc<dyn NetworkPlugin> {
    let mut firewall = HostFirewall::new(&cx.env, overlay.inputs.id, cx.data.join(DIRECTORY));
    if cx.settings.no_firewall_rules {
        firewall = firewall.without_rules();
    }
    let services = dataplanes.services.clone();
    let monitor = Monitor {
        source: TrafficSource::new(
            cx,
            mode,
            overlay,
            dataplanes.without_nft.is_some(),
            &dataplanes.dns,
        ),
        remedy: remedy(&cx.settings),
        conditions: conditions.clone(),
        firewall,
        engine,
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
    let wording = settings.wording;
    let option = "`without_firewall_rules`";
    let by_hand = "accept the traffic that docs/operate/firewalls.md lists";
    if settings.has_old_firewall_default {
        let text = format!(
            "The defaults of 0.1.0 leave the firewall alone: choose 0.1.1 with \
             `DataDir::set_defaults` (docs/operate/defaults.md), or {by_hand}"
        );
        ("RulesDisabled", wording.apply(text))
    } else if settings.no_firewall_rules {
        (
            "RulesDisabled",
            wording.apply(format!(
                "Start the node without {option}, which its data directory can keep \
                 (docs/operate/defaults.md), or {by_hand}"
            )),
        )
    } else {
        (
            "CannotOpen",
            wording.apply(format!(
                "Alternatively, {by_hand} and start the node with {option}"
            )),
        )
    }
}

struct Monitor {
    firewall: HostFirewall,
    source: TrafficSource,
    engine: PodNetwork,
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
            // No packet of a node without root passes the machine's firewall as a pod's.
            if !crate::rootless::is_active() {
                self.open_firewall().await;
            }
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
        self.source.catch_up();
        let traffic = || self.source.traffic(self.engine.ranges());
        let failure = self.firewall.sync(traffic).await.err();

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
