//! Adapts the node-level network to the CNI configuration, which a DaemonSet may install later.

use super::{CniFacts, known_plugins};
use luthier_env::lock;
use luthier_net::{AttachRequest, Attachment, NetworkPlugin, NetworkWrapper, Result};
use luthier_net_cni::{Cni, CniOptions, ConfigSummary};
use luthier_net_kube::Enforcement;
use luthier_net_node::NodeNetwork;
use std::sync::{Arc, Mutex};

/// CNI plugins whose configuration is read before each pod and at each poll of their status.
/// While it is missing or damaged, the last one stays in force, as it does for running pods.
#[derive(Clone, Debug)]
pub(super) struct Followed {
    cni: Cni,
    options: CniOptions,
    network: NodeNetwork,
    /// Whether an unknown plugin counts as using the podCIDRs.
    presumes_pod_ranges: bool,
    last: Arc<Mutex<Option<ConfigSummary>>>,
}

impl Followed {
    pub(super) fn new(
        cni: Cni,
        options: CniOptions,
        network: NodeNetwork,
        presumes_pod_ranges: bool,
    ) -> Self {
        Self {
            cni,
            options,
            network,
            presumes_pod_ranges,
            last: Arc::default(),
        }
    }

    pub(super) async fn follow(&self) -> Result<()> {
        // The plugins' own operation fails with this error.
        let Ok(config) = ConfigSummary::read(&self.options) else {
            return Ok(());
        };

        let subnets = known_plugins::subnets(&config, self.presumes_pod_ranges);
        let before = lock(&self.last).replace(config.clone());
        if before.as_ref() != Some(&config) && subnets.as_ref().is_some_and(Vec::is_empty) {
            let name = &config.name;
            info!("the CNI network {name} has its own addresses, so masquerading is left to it");
        }
        self.network.pods().set_plugin_subnets(subnets).await
    }
}

impl CniFacts for Followed {
    fn enforcement(&self) -> Enforcement {
        match &*lock(&self.last) {
            Some(config) => known_plugins::enforcement(config),
            None => Enforcement::Unknown("it has no usable CNI configuration yet".to_owned()),
        }
    }

    fn ignores_pod_ranges(&self) -> bool {
        // An overlay leads each podCIDR to its node, whose tunnel has the first address.
        self.network.overlay().is_none() && self.network.pods().plugin_spans_pod_ranges()
    }
}

#[async_trait::async_trait]
impl NetworkWrapper for Followed {
    fn inner(&self) -> &dyn NetworkPlugin {
        &self.cni
    }

    async fn status(&self) -> Result<()> {
        self.follow().await?;
        self.cni.status().await
    }

    async fn attach(&self, request: &AttachRequest) -> Result<Attachment> {
        self.follow().await?;
        self.cni.attach(request).await
    }
}
