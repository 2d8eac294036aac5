//! The choice of the network plugin and the Service dataplane, and their controllers.

#[cfg(feature = "net-linux")]
mod dns;
#[cfg_attr(not(feature = "net-linux"), path = "network/without_ptp.rs")]
mod ptp;

pub(super) use ptp::purge;

use super::{
    Context, Loops, NetworkKind,
    runtime::Attachment,
    settings::{Choice, Settings, invalid},
};
use crate::{Error, ErrorKind, error::Wording};
use luthier_core::{Options, Runner};
use luthier_net::{NetworkPlugin, ServiceDataplane, UserspaceProxy};
use luthier_net_kube::{Ranges, Services};
use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

/// Subdirectory of the data directory that holds the built-in pod network's state.
const DIRECTORY: &str = "network";
const ATTACHABLE_RUNTIME: &str = "a runtime with `NetworkOwner::Agent`, or `RuntimeKind::Oci`";

#[derive(Debug)]
pub(super) struct Network {
    pods: Option<PodNetwork>,
    /// The dataplane, if it is the embedder's.
    own_dataplane: Option<Arc<dyn ServiceDataplane>>,
    loops: Loops,
}

/// A network on which pods have addresses of their own.
#[derive(Debug)]
struct PodNetwork {
    plugin: Arc<dyn NetworkPlugin>,
    /// The dataplane that comes with the plugin and serves its ClusterIPs.
    dataplane: Option<Arc<dyn ServiceDataplane>>,
    dns: Option<IpAddr>,
    is_built_in: bool,
    /// Whether this start has created it, so that no pod can be using it yet.
    is_new: bool,
}

/// Checks that the chosen network fits the runtime and this process.
pub(super) fn check(settings: &Settings, attachment: Attachment) -> Result<(), Error> {
    match (&settings.network, attachment) {
        (Some(Choice::BuiltIn(NetworkKind::Ptp)), _) => match obstacle(settings, attachment) {
            Some(why) => Err(ptp_error(ErrorKind::Config, &why)),
            None => Ok(()),
        },
        (Some(Choice::Own(_)), Attachment::Impossible) => Err(invalid(format!(
            "`with_network` requires {ATTACHABLE_RUNTIME}, which needs root and the feature `oci`"
        ))),
        (None | Some(Choice::BuiltIn(NetworkKind::Host)), Attachment::Required) => Err(invalid(
            "the runtime leaves the pods' network to the agent: call `with_network`, or \
             `with_network_kind(NetworkKind::Ptp)`",
        )),
        _ => Ok(()),
    }
}

/// Returns the reason, if any, why the build, the user or the runtime rule out the built-in pod
/// network.
fn obstacle(settings: &Settings, attachment: Attachment) -> Option<String> {
    let missing = if !cfg!(feature = "net-linux") {
        "the feature `net-linux` of luthier"
    } else if !nix::unistd::geteuid().is_root() {
        "root"
    } else if attachment == Attachment::Impossible {
        settings.wording.pick(ATTACHABLE_RUNTIME, "--runtime oci")
    } else {
        return None;
    };
    Some(format!("a pod network requires {missing}"))
}

fn ptp_error(kind: ErrorKind, why: &dyn std::fmt::Display) -> Error {
    let option = |w: Wording| w.pick("`NetworkKind::Ptp`", "--network ptp");
    Error::worded(kind, |w| format!("{}: {why}", option(w)))
}

impl Network {
    /// Sets up the network and starts its controllers. Call it before starting the runtime and the
    /// kubelet.
    pub(super) async fn start(cx: &Context, attachment: Attachment) -> Result<Self, Error> {
        let Context { env, settings, .. } = cx;
        let mut addresses = vec![cx.address];
        if !cx.address.is_loopback() {
            addresses.push(Ipv4Addr::LOCALHOST.into());
        }
        let mut runner = Runner::new(env.clone());
        let pods = match &settings.network {
            Some(Choice::Own(plugin)) => {
                remove_stale_network(cx).await;
                let ranges = Ranges::new(&cx.informers, &cx.name, plugin.clone());
                runner.add(ranges, Options::default());
                Some(PodNetwork {
                    plugin: plugin.clone(),
                    dataplane: None,
                    dns: settings.cluster_dns,
                    is_built_in: false,
                    is_new: false,
                })
            }
            Some(Choice::BuiltIn(NetworkKind::Host)) => None,
            None if matches!(settings.runtime, Some(Choice::Own(_))) => None,
            _ => {
                let started = match obstacle(settings, attachment) {
                    Some(why) => Err(why),
                    None => ptp::start(cx, &addresses, &mut runner).await?,
                };
                let note = |why: &String| {
                    settings.note(format!(
                        "pods share this machine's network, without addresses of their own, \
                         ClusterIPs or cluster DNS: {why}"
                    ));
                };
                started.inspect_err(note).ok()
            }
        };
        if pods.is_none() {
            remove_stale_network(cx).await;
        }
        let of_plugin = pods.as_ref().and_then(|pods| pods.dataplane.clone());
        let dataplane = (settings.dataplane.clone().or(of_plugin))
            .unwrap_or_else(|| Arc::new(UserspaceProxy::new(env, addresses.clone())));
        let mut services = Services::new(&cx.informers, dataplane, addresses.clone());
        if pods.is_some() {
            services = services.on_node(&cx.name, addresses);
        }
        runner.add(services, Options::default());
        Ok(Self {
            pods,
            own_dataplane: settings.dataplane.clone(),
            loops: Loops::spawn(env, "network", runner),
        })
    }

    /// Returns whether pods get network namespaces of their own.
    pub(super) fn attaches_pods(&self) -> bool {
        self.pods.is_some()
    }

    /// Configures the kubelet's network plugin, its DNS settings and the API's address for pods.
    pub(super) fn configure(
        &self,
        cx: &Context,
        mut kubelet: luthier_kubelet::Builder,
    ) -> luthier_kubelet::Builder {
        let Context {
            settings, access, ..
        } = cx;
        if let Some(path) = &settings.resolv_conf {
            kubelet = kubelet.resolv_conf(path);
        }
        let (dns, api) = match &self.pods {
            Some(pods) => {
                kubelet = kubelet.network(pods.plugin.clone());
                (
                    pods.dns,
                    access.advertised_api.filter(|_| !pods.is_built_in),
                )
            }
            None => (settings.cluster_dns, access.api),
        };
        // Without ClusterIPs, pods cannot reach the Service `kubernetes`.
        if let Some(api) = api.filter(|_| self.own_dataplane.is_none()) {
            kubelet = kubelet.api_address(api);
        }
        kubelet.cluster_dns(dns, &access.domain)
    }

    /// Stops the controllers. The kernel keeps forwarding pod traffic.
    pub(super) async fn stop(self) {
        self.loops.stop().await;
    }

    /// Stops the controllers, and lets the plugin and the embedder's dataplane revert their changes.
    pub(super) async fn tear_down(self) -> Result<(), Error> {
        self.loops.stop().await;
        let mut result = Ok(());
        // Unlike `purge`, `teardown` waits for attachments in progress.
        if let Some(pods) = &self.pods {
            match pods.plugin.teardown().await {
                // `purge` follows, and reports what it cannot remove.
                Err(e) if pods.is_built_in => tracing::warn!("{e}"),
                other => result = other,
            }
        }
        if let Some(dataplane) = &self.own_dataplane {
            result = result.and(dataplane.clear().await);
        }
        result.map_err(|e| Error::caused(ErrorKind::Network, &e))
    }

    /// Stops after a failed start, and removes the network if this start has created it.
    pub(super) async fn abandon(self, cx: &Context) {
        if !self.pods.as_ref().is_some_and(|pods| pods.is_new) {
            return self.stop().await;
        }
        if let Err(error) = self.tear_down().await {
            tracing::warn!("{error}");
        }
        remove_stale_network(cx).await;
    }
}

/// Removes the built-in network of an earlier run, whose nftables table would divert NodePorts.
async fn remove_stale_network(cx: &Context) {
    if let Err(error) = purge(&cx.env, &cx.data).await {
        tracing::warn!("{}", error.text(cx.settings.wording));
    }
}
