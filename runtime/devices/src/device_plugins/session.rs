//! The life of a device plugin: its registration, its list of devices and its absence.
//!
//! Sources: `pkg/kubelet/cm/devicemanager/plugin/v1beta1` and
//! `pkg/kubelet/cm/devicemanager/endpoint.go`.

use super::{
    Manager, api,
    state::{Device, Endpoint, Resource, Stage},
};
use luthier_apimachinery::name;
use luthier_core::CounterFamily;
use luthier_env::{Cancel, select};
use luthier_plugins::{Client, Code, RpcError};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::pending,
    path::{Component, Path},
    sync::Arc,
    time::Duration,
};

const MAX_RESOURCES: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time for which a resource outlives its plugin, so that an update of the plugin goes unseen.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(300);
/// The interval at which the Node is checked for an expired resource.
const NODE_POLL_PERIOD: Duration = Duration::from_secs(10);

const REGISTRATIONS: CounterFamily<1> = CounterFamily::new(
    "kubelet_device_plugin_registration_total",
    "Registration requests of device plugins",
    ["resource_name"],
);

/// The right to change a resource, until another plugin registers it.
struct Session {
    manager: Arc<Manager>,
    name: String,
    token: Cancel,
}

impl Manager {
    /// Serves a call of `Register`.
    pub(super) async fn register(
        self: Arc<Self>,
        request: api::RegisterRequest,
    ) -> Result<(), RpcError> {
        self.metrics.add(&REGISTRATIONS, [&request.resource], 1);
        let register = async {
            validate(&request.resource, std::slice::from_ref(&request.version))?;
            let endpoint = Path::new(request.endpoint.trim_start_matches('/'));
            if endpoint
                .components()
                .any(|part| part == Component::ParentDir)
            {
                let why = format!("the endpoint {endpoint:?} is outside of device-plugins");
                return Err(RpcError::new(Code::InvalidArgument, why));
            }
            self.connect(&request.resource, &self.directory().join(endpoint))
                .await
        };

        register.await.inspect_err(|error| {
            let resource = &request.resource;
            tracing::warn!("cannot register the device plugin for {resource:?}: {error}");
        })
    }

    /// Makes the plugin at `socket` that of the resource `name`, in place of any other.
    pub(super) async fn connect(
        self: &Arc<Self>,
        name: &str,
        socket: &Path,
    ) -> Result<(), RpcError> {
        let client = Client::new(self.env.clone(), socket);

        // A plugin may register while its server is still starting.
        let deadline = self.env.now() + CONNECT_TIMEOUT;
        while let Err(error) = client.connect().await {
            if self.env.now() >= deadline {
                return Err(context("failed to dial device plugin", error));
            }
            self.env.sleep(CONNECT_RETRY_DELAY).await;
        }
        let options = client.call(api::GET_OPTIONS, &(), CONNECT_TIMEOUT).await;
        let options = options.map_err(|e| context("failed to get device plugin options", e))?;

        let mut state = self.state.lock();
        if state.resources.len() >= MAX_RESOURCES && !state.resources.contains_key(name) {
            let why = format!("the node has {MAX_RESOURCES} resources of device plugins");
            return Err(RpcError::new(Code::ResourceExhausted, why));
        }
        let resource = state.resources.entry(name.to_owned()).or_default();
        resource.plugin = Some(Endpoint {
            client: client.clone(),
            options,
        });
        if resource.stage != Stage::Listed {
            resource.stage = Stage::Awaited;
        }
        self.begin_session(name, resource, |session| session.follow(client));
        tracing::info!("registered the device plugin for {name}");
        Ok(())
    }

    /// Stops using the plugin at `socket`, unless another has taken its place.
    pub(super) fn disconnect(self: &Arc<Self>, name: &str, socket: &Path) {
        let mut state = self.state.lock();
        if let Some(resource) = state.resources.get_mut(name)
            && resource
                .plugin
                .as_ref()
                .is_some_and(|plugin| plugin.client.socket() == socket)
        {
            self.begin_session(name, resource, Session::stop);
        }
    }

    /// Starts the grace period of the resources that an earlier agent has stored.
    pub(super) fn await_known_plugins(self: &Arc<Self>) {
        let mut state = self.state.lock();
        for (name, resource) in &mut state.resources {
            if resource.plugin.is_none() {
                self.begin_session(name, resource, Session::expire);
            }
        }
    }

    fn begin_session<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        name: &str,
        resource: &mut Resource,
        work: impl FnOnce(Session) -> F,
    ) {
        let token = self.stop.child();
        std::mem::replace(&mut resource.session, token.clone()).cancel();
        let work = work(Session {
            manager: self.clone(),
            name: name.to_owned(),
            token: token.clone(),
        });
        let task = async move {
            select! {
                () = token.cancelled() => {}
                () = work => {}
            }
        };
        self.env.spawn("device plugin", task).detach();
    }
}

impl Session {
    async fn follow(self, client: Client) {
        let has_listed = Cancel::new();
        let ended = select! {
            ended = self.watch_devices(&client, &has_listed) => ended,
            never = self.expire_if_silent(&has_listed) => match never {},
        };
        match ended {
            Ok(()) => tracing::info!("the device plugin for {} has stopped", self.name),
            Err(error) => tracing::warn!("lost the device plugin for {}: {error}", self.name),
        }
        drop(client);
        self.stop().await;
    }

    async fn watch_devices(&self, client: &Client, has_listed: &Cancel) -> Result<(), RpcError> {
        let manager = &self.manager;
        let mut lists = client
            .stream::<api::DeviceList>(api::LIST_AND_WATCH, &())
            .await?;
        while let Some(list) = lists.message().await? {
            has_listed.cancel();

            // The name is durable before the Node shows the resource. Later calls write nothing.
            if let Err(error) = manager.state.save(&manager.env).await {
                tracing::warn!("{error}");
            }
            self.change(|resource| {
                resource.stage = Stage::Listed;
                resource.devices = devices_by_id(list);
            });
        }
        Ok(())
    }

    /// Ends the wait of pods for a first list that does not come. The plugin stays connected, so a
    /// late list still counts.
    async fn expire_if_silent(&self, has_listed: &Cancel) -> Infallible {
        let env = &self.manager.env;
        if env
            .timeout(GRACE_PERIOD, has_listed.cancelled())
            .await
            .is_err()
        {
            let name = &self.name;
            tracing::warn!(
                "the device plugin for {name} has listed no devices in {GRACE_PERIOD:?}"
            );
            self.change(Resource::expire);
        }
        pending().await
    }

    async fn stop(self) {
        self.change(|resource| {
            resource.stage = Stage::Stopped;
            resource.plugin = None;
            for device in resource.devices.values_mut() {
                device.is_healthy = false;
            }
        });
        self.expire().await;
    }

    async fn expire(self) {
        let manager = &self.manager;
        manager.env.sleep(GRACE_PERIOD).await;
        self.change(Resource::expire);

        // Any capacity that stays in the Node would be taken for an administrator's.
        while !self.is_zero_in_node() {
            manager.env.sleep(NODE_POLL_PERIOD).await;
        }
        {
            let mut state = manager.state.lock();
            if self.token.is_cancelled() {
                return;
            }
            state.resources.remove(&self.name);
        }
        manager.state.save_removal(&manager.env).await;
    }

    fn is_zero_in_node(&self) -> bool {
        let node = self.manager.host.get().map(|host| host.node());
        let capacity = node
            .as_ref()
            .and_then(|node| node.status.as_ref()?.capacity.as_ref());
        capacity.is_some_and(|all| all.get(&self.name).is_none_or(|amount| amount.0 == "0"))
    }

    /// Changes the resource, and has the Node and the pods whose devices are affected updated.
    fn change(&self, change: impl FnOnce(&mut Resource)) {
        let mut state = self.manager.state.lock();
        if self.token.is_cancelled() {
            return;
        }
        let holders = state.holders(&self.name).into_iter();
        let holders = Vec::from_iter(holders.map(|(id, uid)| (id.to_owned(), uid.to_owned())));
        let Some(resource) = state.resources.get_mut(&self.name) else {
            return;
        };

        let before = Vec::from_iter(holders.iter().map(|(id, _)| resource.health(id)));
        change(resource);
        let affected: BTreeSet<String> = (holders.into_iter().zip(before))
            .filter(|((id, _), before)| resource.health(id) != *before)
            .map(|((_, uid), _)| uid)
            .collect();
        drop(state);

        self.manager.host.health_changed(&Vec::from_iter(affected));
        if let Some(host) = self.manager.host.get() {
            host.capacity_changed();
        }
    }
}

/// Checks a plugin's versions and its resource's name (`IsExtendedResourceName`).
pub(super) fn validate(resource: &str, versions: &[String]) -> Result<(), RpcError> {
    if !versions.iter().any(|version| version == api::VERSION) {
        let why = format!(
            "requested API version {:?} is not supported by kubelet. Supported version is {:?}",
            versions.join(", "),
            api::VERSION
        );
        return Err(RpcError::new(Code::InvalidArgument, why));
    }

    let is_extended = resource.contains('/')
        && !resource.contains("kubernetes.io/")
        && !resource.starts_with("requests.")
        && name::qualified(&format!("requests.{resource}")).is_empty();
    if !is_extended {
        let why = format!(
            "the ResourceName {resource:?} is invalid: expected DOMAIN/NAME outside of kubernetes.io"
        );
        return Err(RpcError::new(Code::InvalidArgument, why));
    }
    Ok(())
}

fn devices_by_id(list: api::DeviceList) -> BTreeMap<String, Device> {
    let devices = list.devices.into_iter().map(|listed| {
        let device = Device {
            is_healthy: listed.health == api::HEALTHY,
            numa_nodes: listed
                .topology
                .map(|topology| topology.nodes)
                .unwrap_or_default(),
        };
        (listed.id, device)
    });
    devices.collect()
}

fn context(operation: &str, error: RpcError) -> RpcError {
    RpcError::new(error.code, format!("{operation}: {}", error.message))
}
