//! A worker in the process of its control plane.

use super::{
    Access, Builder, Certificates, KnownRanges, Worker,
    addresses::{Addresses, Given, Servers},
    settings::Settings,
};
use crate::{
    ClusterGuard, ClusterNetwork, ControlPlane, DataDir, DataDirSource, Error,
    https::{ChangingIdentity, Pki, certificate_error},
    machine::{Latest, Survey},
    terms::{DATA_DIR, LISTEN_ADDRESS, NODE_ADDRESS},
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::{Env, Impact, Message, error_chain, message};
use luthier_pki::{CertificateTemplate, RenewalTimer};
use std::net::{IpAddr, SocketAddr};

impl ControlPlane {
    /// Returns a builder for a real node called `name` in this process, like that of
    /// `luthier server`. It needs no token, and shares the control plane's data directory.
    ///
    /// The control plane must have been given `data_dir` or `listen`. For a bare kubelet, as in a
    /// simulation, use `kubelet`. The program's `main` must begin with
    /// [`run_if_asked`](crate::run_if_asked), as in the example `real-cluster`.
    ///
    /// ```no_run
    /// # use luthier::{ControlPlane, env::Env, worker::NetworkKind};
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let master = ControlPlane::builder(Env::real()).data_dir("luthier-data");
    /// let master = master.listen("0.0.0.0:6443").start().await?;
    /// let worker = master.local_worker("node-1");
    /// let worker = worker.with_network_kind(NetworkKind::Ptp).start().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn local_worker(&self, name: impl Into<String>) -> Builder {
        let name = name.into();
        if let Err(conflict) = self.require_workloads("local_worker") {
            let builder = Worker::builder(self.env().clone());
            return builder.in_process(Err(Message::from_error(&conflict)));
        }
        self.keep_role_label(name.clone());
        let local = self.served().map(|served| Local {
            api: self.api().clone(),
            guard: served.guard.clone(),
            pki: served.pki.clone(),
            address: served.address,
            advertised: served.advertised(),
            store_sockets: served.resources.store_sockets.clone(),
            node_address: served.node_address.clone(),
            is_address_followed: served.is_address_followed,
            external_ips: served.external_ips.clone(),
            data: served.data.clone(),
            ranges: KnownRanges {
                services: served.settings.services.clone(),
                pods: served.settings.pods.clone(),
            },
            domain: served.settings.domain.clone(),
            network: served.settings.network.clone(),
            defaults: served.settings.defaults(),
            #[cfg(feature = "net-linux")]
            cluster_dns: served.settings.cluster_dns(),
        });
        let local = local.ok_or_else(|| {
            message!(
                "`local_worker` needs a control plane with certificates: call {DATA_DIR} or \
                 {LISTEN_ADDRESS} on its builder"
            )
        });
        let builder = Worker::builder(self.env().clone());
        builder.with_name(name).in_process(local)
    }
}

/// The parts of a control plane that its worker uses.
pub(super) struct Local {
    api: ApiServer,
    guard: ClusterGuard,
    pki: Pki,
    address: Option<SocketAddr>,
    advertised: Option<SocketAddr>,
    store_sockets: Latest<Vec<SocketAddr>>,
    node_address: Latest<IpAddr>,
    is_address_followed: bool,
    external_ips: Vec<IpAddr>,
    data: Option<DataDir>,
    ranges: KnownRanges,
    domain: String,
    network: ClusterNetwork,
    defaults: crate::Defaults,
    #[cfg(feature = "net-linux")]
    cluster_dns: Vec<IpAddr>,
}

impl Local {
    pub(super) fn node_address(&self) -> IpAddr {
        self.node_address.get()
    }

    /// Fills in the control plane's data directory, and its address if that never changes.
    pub(super) fn complete(
        &self,
        data: Option<DataDirSource>,
        address: Option<IpAddr>,
    ) -> (Option<DataDirSource>, Option<IpAddr>) {
        let is_shared = |source: &DataDirSource| {
            let path = source.path().canonicalize().ok();
            (self.data.as_ref()).is_some_and(|own| path.as_deref() == Some(own.path()))
        };
        // Opening the control plane's directory again would fail on its lock.
        let data = data.filter(|source| !is_shared(source));
        let data = data.or_else(|| self.data.as_ref().map(Into::into));
        let fixed = (!self.is_address_followed).then(|| self.node_address());
        (data, address.or(fixed))
    }

    /// Fills in the control plane's external addresses, unless the worker has its own.
    pub(super) fn complete_settings(&self, mut settings: Settings) -> Settings {
        if settings.external_addresses.is_empty() {
            settings.external_addresses.clone_from(&self.external_ips);
        }
        settings
    }

    pub(super) fn access(
        self,
        name: &str,
        given: Given,
        data: &DataDir,
        settings: &Settings,
    ) -> Result<(Access, Addresses), Error> {
        let servers = Servers::InProcess(self.node_address);
        let addresses = given.complete(&self.ranges, servers, None, Survey::take(&[]))?;
        let ips = addresses.latest().get();
        if let Some(api) = self.advertised.map(|api| api.ip())
            && api.is_loopback()
            && !ips[0].is_loopback()
        {
            warn!(
                "pods cannot reach the API at {api}: listen on the node's address too, or pass \
                 {NODE_ADDRESS} {api}"
            );
        }
        let external = settings.external_addresses.iter().map(IpAddr::to_string);
        let mut names = Vec::from_iter(external.chain([name, "127.0.0.1"].map(str::to_owned)));
        for bound in &settings.kubelet_addresses {
            if !ips.contains(bound) && !names.contains(&bound.to_string()) {
                names.push(bound.to_string());
            }
        }
        let template = CertificateTemplate::kubelet_server(name, names);
        // The certificates of all local workers are kept with the control plane's keys.
        let file = if self.data.is_some_and(|own| own.path() == data.path()) {
            "kubelet-serving".to_owned()
        } else {
            format!("kubelet-serving-{name}")
        };
        let serving = self.pki.for_nodes();
        let serving = serving.and_then(|pki| pki.changing_identity(&file, template, &ips));
        let serving = serving.map_err(certificate_error)?;
        let user = Identity::new(format!("system:node:{name}")).group("system:nodes");
        let access = Access {
            client: self.guard.client(self.api.client(user)),
            authority_pem: self.pki.authority().certificate_pem().to_owned(),
            serving: serving.identity().clone(),
            certificates: Certificates::Local(Box::new(serving)),
            api: self.address,
            advertised_api: self.advertised,
            store_sockets: Some(self.store_sockets),
            ranges: self.ranges,
            domain: settings.domain.clone().unwrap_or(self.domain),
            network: self.network,
            defaults: self.defaults,
            #[cfg(feature = "net-linux")]
            cluster_dns: self.cluster_dns,
        };
        Ok((access, addresses))
    }
}

/// Keeps the kubelet's certificate valid for the node's addresses.
pub(super) async fn follow_addresses(
    env: Env,
    mut serving: Box<ChangingIdentity>,
    addresses: Latest<Vec<IpAddr>>,
) {
    let subject = "the node's serving certificate, required for logs and exec";
    let check = env.check("certificates", subject, Impact::Unhealthy);
    loop {
        let current = addresses.get();
        if let Err(error) = serving.set_addresses(&current) {
            check.failed(error_chain(&error));
            env.sleep(RenewalTimer::RETRY_INTERVAL).await;
        } else {
            check.passed();
            addresses.other_than(&current).await;
        }
    }
}
