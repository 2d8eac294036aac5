//! Connections to a program's listeners: from the API server, from other programs and from the test.

use super::Pod;
use crate::{
    Result, TestCluster,
    process::{Connection, Instance, Process},
    shared::Shared,
    transport::STOPPED,
};
use futures::{FutureExt, future::BoxFuture};
use k8s_openapi::{api::core::v1::Service, apimachinery::pkg::util::intstr::IntOrString};
use luthier_apiserver::nodes::NodeStream;
use luthier_env::{Env, lock};
use luthier_sim::interposition::Dialer;
use std::{io, sync::Arc, time::Duration};

/// The time that the API server waits for a program that is starting. In a cluster the caller of a
/// webhook would try again, but a scenario does not. It is below a webhook's default timeout.
const START_TIMEOUT: Duration = Duration::from_secs(8);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// A program and one of its ports.
type Endpoint = (Arc<Pod>, u16);

impl Process {
    /// Leads all ports of a Service to the program's listener on `port`, for webhooks, aggregated
    /// APIs and other programs. The Service need not exist. For one that does, the program can have
    /// [labels](crate::PodOptions::with_labels) instead.
    ///
    /// # Panics
    /// Panics if the process runs inside the test, or if the cluster has stopped.
    #[track_caller]
    pub fn expose(&self, namespace: &str, service: &str, port: u16) {
        let key = (namespace.to_owned(), service.to_owned());
        match self.pod() {
            Ok(pod) => lock(&pod.exposed).insert(key, port),
            Err(error) => panic!("cannot expose port {port}: {error}"),
        };
    }

    /// Connects to a listener of the program, such as that of its metrics, once it is open.
    ///
    /// # Errors
    /// Fails after the cluster's timeout, or if the process is down and will not restart, or runs
    /// inside the test.
    pub async fn connect(&self, port: u16) -> Result<Connection> {
        let timeout = self.0.cluster.upgrade().ok_or(STOPPED)?.timeout();
        let endpoints = [(self.pod()?, port)];
        Ok(connect_within(&self.0.shared.env, &endpoints, timeout).await?)
    }

    /// Waits until the program accepts a connection on `port`, as a TCP readiness probe does.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect).
    pub async fn until_listening(&self, port: u16) -> Result {
        self.connect(port).await.map(drop)
    }

    fn pod(&self) -> Result<Arc<Pod>> {
        let name = self.name();
        if !lock(&self.0.ledger).has_own_main {
            let remedy = "start it with process_main, or add its service to `services()`";
            return Err(
                format!("{name:?} runs inside the test, without listeners: {remedy}").into(),
            );
        }
        Ok(self.0.shared.pod(name).ok_or(STOPPED)?)
    }
}

impl TestCluster {
    /// Keeps the masters from calling a webhook outside the run, as they are kept once an executable
    /// has started. For `luthier explore`, which applies manifests before that.
    #[doc(hidden)]
    pub fn refuse_outside_hosts(&self) {
        self.shared().state().refuses_outside_hosts = true;
        self.shared().connect_masters_to_pods();
    }
}

impl Pod {
    pub(crate) fn set_listeners(&self, instance: &Arc<Instance>, dialer: Dialer) {
        *lock(&self.listeners) = Some((Arc::downgrade(instance), dialer));
    }

    /// Connects this program to itself or to a Service. Returns `None` if `name` is neither.
    pub(crate) fn dial(
        &self,
        shared: &Shared,
        name: &str,
        port: u16,
    ) -> Option<io::Result<Connection>> {
        if ["localhost", "127.0.0.1", "[::1]", &self.name].contains(&name) {
            // Without a listener it may be a sidecar's port, which needs a mock.
            return self.connect(port).ok().map(Ok);
        }
        let endpoints = shared.endpoints(name, port, Some(&self.namespace));
        (!endpoints.is_empty()).then(|| connect_to_first(&endpoints))
    }

    fn connect(&self, port: u16) -> io::Result<Connection> {
        let name = &self.name;
        let latest = lock(&self.listeners).clone();
        let latest = latest.and_then(|(instance, dialer)| Some((instance.upgrade()?, dialer)));
        let Some((instance, dialer)) = latest.filter(|(instance, _)| !instance.dead.is_cancelled())
        else {
            return Err(refused(&format!("the process {name:?} is not running")));
        };
        match dialer.connect(port) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Err(refused(&format!(
                    "the process {name:?} does not listen on port {port}, or only on loopback"
                )))
            }
            socket => Ok(Connection::new(socket?, &instance)),
        }
    }

    /// Returns the port to which `port` of `service` leads, if that selects this program.
    fn target_port(&self, service: &Service, port: u16) -> Option<u16> {
        let spec = service.spec.as_ref()?;
        let selector = spec.selector.as_ref().filter(|all| !all.is_empty())?;
        let labels = &self.options.labels;
        if service.metadata.namespace.as_ref() != Some(&self.namespace)
            || selector
                .iter()
                .any(|(key, value)| labels.get(key) != Some(value))
        {
            return None;
        }

        let mut ports = spec.ports.iter().flatten();
        let found =
            ports.find(|p| p.port == i32::from(port) && p.protocol.as_deref() == Some("TCP"))?;
        match found.target_port.as_ref()? {
            IntOrString::Int(number) => u16::try_from(*number).ok(),
            IntOrString::String(name) => self.options.ports.get(name).copied(),
        }
    }
}

impl Shared {
    /// Adds a program, and lets the masters connect to it.
    pub(crate) fn add_pod(self: &Arc<Self>, pod: Pod) {
        // An ordinary program must not reach the outside through the URL of a webhook either.
        self.state().refuses_outside_hosts |= self.env.is_simulated() && pod.main.is_executable();
        self.state().pods.insert(pod.name.clone(), Arc::new(pod));
        self.connect_masters_to_pods();
    }

    fn connect_masters_to_pods(self: &Arc<Self>) {
        let shared = Arc::downgrade(self);
        self.services
            .set_connector(move |name, port| shared.upgrade()?.connect_master(name, port));
    }

    pub(crate) fn pod(&self, name: &str) -> Option<Arc<Pod>> {
        self.state().pods.get(name).cloned()
    }

    /// Returns a master's connection to `name`, unless the master should make that itself.
    fn connect_master(
        self: Arc<Self>,
        name: &str,
        port: u16,
    ) -> Option<BoxFuture<'static, io::Result<NodeStream>>> {
        let mut endpoints = self.endpoints(name, port, None);
        if endpoints.is_empty() && !self.state().refuses_outside_hosts {
            return None;
        }

        let connect = async move {
            let had_endpoints = !endpoints.is_empty();
            endpoints.retain(|(pod, _)| self.reaches_a_master(&pod.name));
            if had_endpoints && endpoints.is_empty() {
                let message = "no route to host: the process is partitioned";
                return Err(io::Error::new(io::ErrorKind::HostUnreachable, message));
            }
            let connection = connect_within(&self.env, &endpoints, START_TIMEOUT).await?;
            Ok(Box::new(connection) as NodeStream)
        };
        Some(connect.boxed())
    }

    /// Returns the programs behind the DNS name of a Service. Short names are known only to a
    /// caller with a namespace.
    fn endpoints(&self, name: &str, port: u16, caller: Option<&str>) -> Vec<Endpoint> {
        let labels: Vec<_> = name.split('.').collect();
        let (name, namespace) = match (&labels[..], caller) {
            (&[name, namespace, "svc"] | &[name, namespace, "svc", "cluster", "local"], _)
            | (&[name, namespace], Some(_))
            | (&[name], Some(namespace)) => (name, namespace),
            _ => return vec![],
        };

        let service: Option<Service> = self.cached("services", namespace, name);
        let key = (namespace.to_owned(), name.to_owned());
        let endpoint = |pod: &Arc<Pod>| {
            let exposed = lock(&pod.exposed).get(&key).copied();
            let target = exposed.or_else(|| pod.target_port(service.as_ref()?, port))?;
            Some((pod.clone(), target))
        };
        self.state().pods.values().filter_map(endpoint).collect()
    }
}

/// Connects to the first endpoint that listens, and waits for one while any is up or restarting.
async fn connect_within(
    env: &Env,
    endpoints: &[Endpoint],
    timeout: Duration,
) -> io::Result<Connection> {
    let started = env.now();
    loop {
        let result = connect_to_first(endpoints);
        let may_listen = endpoints
            .iter()
            .any(|(pod, _)| lock(&pod.ledger).is_up_or_restarting());
        if result.is_ok() || !may_listen || env.now() - started >= timeout {
            return result;
        }
        env.sleep(PROBE_INTERVAL).await;
    }
}

fn connect_to_first(endpoints: &[Endpoint]) -> io::Result<Connection> {
    let none = refused("no Service with this name and port selects a program of the run");
    let mut result = Err(none);
    for (pod, port) in endpoints {
        result = result.or_else(|_| pod.connect(*port));
    }
    result
}

fn refused(cause: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::ConnectionRefused,
        format!("connection refused: {cause}"),
    )
}
