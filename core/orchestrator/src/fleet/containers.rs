//! The driver that runs each work as one container in a sandbox of its own.

mod exec;
mod images;
mod logs;
mod probes;
mod stopping;
mod streams;
mod updates;
mod verdicts;

pub use logs::LogSettings;
pub use streams::RunRequest;

use super::{
    driver::{Driver, DriverError},
    run::Run,
    stream::Stream,
    work::State,
};
use async_trait::async_trait;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use logs::Logs;
use luthier_containers::{
    credentials::Credentials,
    probes::{Probe, ProbeType},
};
use luthier_env::{Env, Task, lock};
use luthier_net::{AttachKey, AttachRequest, AttachTarget, HostPort, NetworkPlugin, Protocol};
use luthier_runtime::{
    Auth, ContainerConfig, ContainerRuntime, ContainerRuntimeExt, PodStatus, PortMapping,
    SandboxConfig, SandboxNetwork,
};
use probes::Probes;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::OnceCell;

/// The name of the network, and the namespace of the sandboxes.
const OWNER: &str = "fleet";
/// The reason that a runtime gives a container whose end it has not seen, as after a reboot.
const UNKNOWN_EXIT_REASON: &str = "ContainerStatusUnknown";

/// Work that [`Containers`] can run.
pub trait ContainerSpec: Send + Sync + 'static {
    /// Returns the configuration of the container. Its limits are set here, and are independent of
    /// the requests that the scheduler sees.
    fn container(&self) -> ContainerConfig;

    /// Adds settings to the sandbox, such as a log directory, DNS or published ports.
    /// `sandbox.pod_uid` is the run's ID. It and `namespace` cannot be changed.
    fn sandbox(&self, sandbox: SandboxConfig) -> SandboxConfig {
        sandbox
    }

    /// Returns the work's own login to its image's registry, which is tried before the
    /// [agent's](Containers::with_credentials). Every client can read a secret that is in a spec.
    fn pull_auth(&self) -> Option<Auth> {
        None
    }

    /// Returns the container's probe of this type. A driver refuses to start work with a probe,
    /// unless it [runs probes](Containers::with_probes).
    fn probe(&self, probe_type: ProbeType) -> Option<Probe> {
        let _ = probe_type;
        None
    }

    /// Returns the time between the container's stop signal and its kill, up to a day. The default
    /// is 10 s.
    fn stop_grace(&self) -> Duration {
        stopping::DEFAULT_GRACE
    }
}

/// The [`Driver`] for any [`ContainerRuntime`], with an optional [`NetworkPlugin`].
///
/// It pulls an image that is missing, and gives a container its [grace period](ContainerSpec::stop_grace)
/// to stop. It adopts the containers of an earlier agent process if the runtime does.
///
/// A client can read a run's [logs](super::Client::logs) and [readiness](super::Work::is_ready), and
/// [run commands](super::Client::exec) in it. Clones share their runs, so the agent's program can keep
/// one to read [logs](Self::read_log) and [readiness](Self::is_ready) too.
///
/// # Assumptions
/// The network plugin has its address ranges, and serves this driver alone. Routes between agents
/// are up to the plugin.
#[derive(Clone, Debug)]
pub struct Containers {
    runtime: Arc<dyn ContainerRuntime>,
    network: Option<Arc<dyn NetworkPlugin>>,
    /// The source of the sandboxes' resolver settings, and of the agent's range.
    #[cfg(feature = "network")]
    fleet_network: Option<super::AgentNetwork>,
    /// The addresses of the runs whose start this value has completed.
    started: Arc<Mutex<BTreeMap<String, Vec<IpAddr>>>>,
    /// The runtime's explanations of the exits in the last list.
    exit_causes: Arc<Mutex<BTreeMap<String, String>>>,
    /// The runs that were ready in the last list.
    ready: Arc<Mutex<BTreeSet<String>>>,
    collected: Arc<OnceCell<()>>,
    credentials: Option<Arc<Credentials>>,
    logs: Option<Arc<Logs>>,
    probes: Option<Arc<Probes>>,
    /// The owner of the tasks of commands, if clients may run any.
    exec: Option<Env>,
    stop_delay: Option<(Env, Duration)>,
}

/// A task that ends with its owner.
#[derive(Debug)]
struct OwnedTask(Task<()>);

impl Drop for OwnedTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Containers {
    /// Creates a driver for a runtime that uses the host's network, or sets up its own.
    pub fn new(runtime: impl ContainerRuntime) -> Self {
        Self {
            runtime: Arc::new(runtime),
            network: None,
            #[cfg(feature = "network")]
            fleet_network: None,
            started: Arc::default(),
            exit_causes: Arc::default(),
            ready: Arc::default(),
            collected: Arc::default(),
            credentials: None,
            logs: None,
            probes: None,
            exec: None,
            stop_delay: None,
        }
    }

    /// Sets the plugin that attaches sandboxes, for a runtime that leaves that to its agent.
    #[must_use]
    pub fn with_network(mut self, network: impl NetworkPlugin) -> Self {
        self.network = Some(Arc::new(network));
        self
    }

    /// Attaches sandboxes to the fleet's network, and gives its DNS to those that set none. If the
    /// agent's range changes, running containers get new addresses.
    #[cfg(feature = "network")]
    #[must_use]
    pub fn with_fleet_network(mut self, network: &super::AgentNetwork) -> Self {
        self.fleet_network = Some(network.clone());
        self.with_network(network.clone())
    }

    /// Returns the addresses of a sandbox, and first attaches it if the runtime has not.
    async fn attach(
        &self,
        config: &SandboxConfig,
        network: &SandboxNetwork,
    ) -> Result<Vec<IpAddr>, DriverError> {
        let Some(target) = target_of(network) else {
            return Ok(match network {
                SandboxNetwork::Done(addresses) => addresses.clone(),
                _ => vec![],
            });
        };
        let plugin = self.network.as_ref();
        let plugin = plugin.ok_or("the sandbox needs a network; call Containers::with_network")?;

        let mut request = AttachRequest::new(key_of(&config.pod_uid), target);
        for mapping in &config.port_mappings {
            request = request.with_host_port(host_port(mapping)?);
        }
        let attachment = plugin.attach(&request).await?;
        Ok(attachment.addresses.iter().map(|a| a.addr()).collect())
    }

    /// Removes what a reboot has left, so that its runs count as vanished. It runs before any start.
    async fn collect_garbage(&self) -> Result<(), DriverError> {
        let collect = || async {
            if let Some(probes) = &self.probes {
                probes.verdicts.load(&self.runtime.views().await?).await?;
            }
            for pod in self.runtime.views().await? {
                let mut exits = pod.containers.iter().filter_map(|c| c.state.exit());
                if is_own(&pod) && exits.any(|exit| exit.reason == UNKNOWN_EXIT_REASON) {
                    self.remove(&pod.pod_uid).await?;
                }
            }

            if let Some(network) = &self.network {
                let pods = self.runtime.views().await?;
                let live = pods.iter().map(|pod| key_of(&pod.pod_uid)).collect();
                network.gc(&live).await?;
            }
            Ok::<(), DriverError>(())
        };
        self.collected.get_or_try_init(collect).await.copied()
    }

    /// Stops a run's container, and removes its attachment and its sandbox.
    async fn remove(&self, id: &str) -> Result<(), DriverError> {
        if let Some(probes) = &self.probes {
            probes.stop(id);
        }
        let pod = self.runtime.view(id).await?;
        self.delay_stop(&pod).await;
        for container in &pod.containers {
            self.runtime
                .stop(&container.id, stopping::grace_of(&pod))
                .await?;
        }
        let has_exited = |pod: &PodStatus| {
            let mut containers = pod.containers.iter();
            containers.all(|c| c.state.exit().is_some()).then_some(())
        };
        self.runtime.until(id, has_exited).await?;

        // The sandbox goes last, so that an interrupted stop is still listed, and is repeated.
        if let Some(network) = &self.network {
            let target = pod.sandbox().and_then(|s| target_of(&s.network));
            network.detach(&key_of(id), target.as_ref(), None).await?;
        }
        for sandbox in &pod.sandboxes {
            self.runtime.remove_sandbox(&sandbox.id).await?;
        }
        lock(&self.started).remove(id);
        if let Some(probes) = &self.probes {
            probes.forget(id).await;
        }
        if let Some(logs) = &self.logs {
            logs.remove_if_empty(id).await;
        }
        Ok(())
    }

    fn state_of(&self, pod: &PodStatus) -> State {
        if let Some(exit) = pod.containers.first().and_then(|c| c.state.exit()) {
            return State::Exited(self.exit_code(&pod.pod_uid, exit.code));
        }
        // An adopted container counts as starting, because repeating the start finds its addresses.
        let addresses = lock(&self.started).get(&pod.pod_uid).cloned();
        #[cfg(feature = "network")]
        if let Some(network) = &self.fleet_network
            && addresses.iter().flatten().any(|ip| network.is_stale(*ip))
        {
            return State::Starting;
        }
        addresses.map_or(State::Starting, State::Running)
    }
}

#[async_trait]
impl<W: ContainerSpec> Driver<W> for Containers {
    async fn start(&self, id: &str, spec: &W) -> Result<(), DriverError> {
        self.collect_garbage().await?;
        let mut config = spec.sandbox(SandboxConfig::new(id, 0u32).with_name(id));
        config.pod_uid = id.to_owned();
        config.namespace = OWNER.to_owned();
        stopping::record_grace(&mut config, spec.stop_grace())?;
        updates::record_digest(&mut config, spec);
        #[cfg(feature = "network")]
        if let Some(network) = &self.fleet_network
            && config.dns.is_none()
        {
            config.dns = Some(network.dns()?);
        }

        let mut container = spec.container();
        let probes = self.probes_of(spec, &config.runtime_handler)?;
        if let Some(logs) = &self.logs {
            logs.configure(&mut config, &mut container)?;
        }

        let pod = self.runtime.view(id).await?;
        if pod.containers.is_empty() {
            // An earlier agent process may have made the sandbox without the log directory.
            if pod
                .sandbox()
                .is_some_and(|sandbox| !sandbox.ready || logs::has_moved(sandbox, &config))
            {
                // Nothing has run in it, so the run can begin again.
                self.remove(id).await?;
            }
            if container.image_id.is_empty() {
                container.image_id = self
                    .pull(&config.runtime_handler, &container.image, spec.pull_auth())
                    .await?;
            }
        }

        let sandbox = self.runtime.create_sandbox(&config).await?;
        let addresses = self.attach(&config, &sandbox.network).await?;
        let probes = probes.at(&sandbox, &addresses)?;
        let container = match pod.containers.first() {
            Some(existing) => existing.id.clone(),
            None => self.runtime.create(&sandbox.id, &container).await?,
        };
        self.runtime.start(&container).await?;
        self.start_probes(id, sandbox, container, probes).await?;
        lock(&self.started).insert(id.to_owned(), addresses);
        Ok(())
    }

    /// Refuses a run with a lease, because a container would not end with it after the agent's death.
    async fn start_run(&self, run: &Run, spec: &W) -> Result<(), DriverError> {
        if run.lease().is_some() {
            let why = "a container outlives its agent, and would outlast its lease; wrap this \
                       driver in one whose start_run makes the run watch Run::lease, and calls start";
            return Err(why.into());
        }
        self.start(run.id(), spec).await
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        self.remove(id).await
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        self.collect_garbage().await?;
        let mut pods = self.runtime.views().await?;
        pods.retain(is_own);
        let causes = pods
            .iter()
            .filter_map(|p| Some((p.pod_uid.clone(), exit_cause(p)?)));
        *lock(&self.exit_causes) = causes.collect();
        let ready = pods.iter().filter(|p| self.is_pod_ready(&p.pod_uid, p));
        *lock(&self.ready) = ready.map(|p| p.pod_uid.clone()).collect();

        let states = pods.iter().map(|p| (p.pod_uid.clone(), self.state_of(p)));
        Ok(states.collect())
    }

    /// Keeps the container if `spec` has the same container, sandbox, probes and grace period.
    async fn update(&self, id: &str, spec: &W) -> Result<bool, DriverError> {
        self.follows(id, spec).await
    }

    /// Serves [`Client::logs`](super::Client::logs) and [`Client::exec`](super::Client::exec).
    async fn open(&self, id: &str, request: serde_json::Value) -> Result<Stream, DriverError> {
        self.open_stream(id, request).await
    }

    /// Yields at the runtime's hints, and when a probe's verdict or the agent's range changes.
    fn changes(&self) -> BoxStream<'static, ()> {
        let mut others = vec![];
        others.extend(
            self.probes
                .as_ref()
                .map(|it| it.changes.subscribe().map(drop).boxed()),
        );
        #[cfg(feature = "network")]
        others.extend(
            self.fleet_network
                .as_ref()
                .map(super::AgentNetwork::range_changes),
        );

        // It ends with the hints, so that the agent then lists by itself.
        let hints = self
            .runtime
            .hints()
            .map(|_| true)
            .chain(stream::iter([false]));
        let all = stream::select(hints, stream::select_all(others).map(|()| true));
        all.take_while(|goes_on| std::future::ready(*goes_on))
            .map(drop)
            .boxed()
    }

    /// Returns `{"ready": true}` or `{"ready": false}`, by [`is_ready`](Containers::is_ready).
    fn detail(&self, id: &str) -> serde_json::Value {
        serde_json::json!({ "ready": lock(&self.ready).contains(id) })
    }

    fn exit_message(&self, id: &str) -> Option<String> {
        let of_probe = self
            .probes
            .as_ref()
            .and_then(|it| it.verdicts.cause_of_failure(id));
        of_probe.or_else(|| lock(&self.exit_causes).get(id).cloned())
    }
}

/// Returns what the runtime knows of an exit beyond its code.
fn exit_cause(pod: &PodStatus) -> Option<String> {
    let exit = pod.containers.first()?.state.exit()?;
    match (exit.reason.as_str(), exit.message.as_str()) {
        ("" | "Completed" | "Error", "") => None,
        (reason, "") => Some(reason.to_owned()),
        (reason, message) => Some(format!("{reason}: {message}")),
    }
}

fn is_own(pod: &PodStatus) -> bool {
    pod.sandbox().is_some_and(|s| s.namespace == OWNER)
}

/// Names an attachment after the run, so that it can be released after its sandbox has vanished.
fn key_of(id: &str) -> AttachKey {
    AttachKey::new(OWNER, id, "eth0")
}

fn target_of(network: &SandboxNetwork) -> Option<AttachTarget> {
    match network {
        SandboxNetwork::AttachTo(path) => Some(AttachTarget::Netns(path.clone())),
        SandboxNetwork::Simulated(name) => Some(AttachTarget::Simulated(name.clone())),
        _ => None,
    }
}

fn host_port(mapping: &PortMapping) -> Result<HostPort, DriverError> {
    let protocol = match mapping.protocol.as_str() {
        "TCP" => Protocol::Tcp,
        "UDP" => Protocol::Udp,
        "SCTP" => Protocol::Sctp,
        other => return Err(format!("the protocol {other:?} is not TCP, UDP or SCTP").into()),
    };
    let mut port = HostPort::new(protocol, mapping.host_port, mapping.container_port);
    port.address = mapping.host_ip;
    Ok(port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::Env;
    use luthier_runtime::{RuntimeWrapper, Simulated, Wrapped};

    struct Web;

    impl ContainerSpec for Web {
        fn container(&self) -> ContainerConfig {
            ContainerConfig::new("web", "web")
        }
    }

    /// A runtime that has not seen the exits with code 137.
    #[derive(Debug)]
    struct Rebooted(Simulated);

    #[async_trait]
    impl RuntimeWrapper for Rebooted {
        fn inner(&self) -> &dyn ContainerRuntime {
            &self.0
        }

        async fn views(&self) -> luthier_runtime::Result<Vec<PodStatus>> {
            let mut pods = self.0.views().await?;
            for container in pods.iter_mut().flat_map(|pod| &mut pod.containers) {
                if let luthier_runtime::State::Exited(exit) = &mut container.state
                    && exit.code == 137
                {
                    exit.reason = UNKNOWN_EXIT_REASON.to_owned();
                }
            }
            Ok(pods)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn run_that_a_reboot_ended_has_vanished_and_one_that_exited_has_not() {
        let runtime =
            Simulated::new(Env::simulated(1)).with_network(luthier_runtime::NetworkOwner::Host);
        let before = Containers::new(runtime.clone());
        for (id, code) in [("lost", 137), ("failed", 1)] {
            before.start(id, &Web).await.unwrap();
            let pod = runtime.view(id).await.unwrap();
            assert!(runtime.exit(&pod.containers[0].id, code));
        }

        let after = Containers::new(Wrapped(Rebooted(runtime)));
        let runs = Driver::<Web>::list(&after).await.unwrap();
        assert_eq!(
            Vec::from_iter(runs),
            [("failed".to_owned(), State::Exited(1))]
        );
    }
}
