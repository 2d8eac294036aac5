//! Reports the ports that a node cannot open on its machine: as a condition of the Node, and as an
//! event on each Service or pod that needs one.

use super::{Context, PORTS_UNAVAILABLE};
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::{Resource, ResourceExt};
use luthier_env::{Env, MonotonicTime};
use luthier_kube::{ObjectKey, Objects, Recorder, key_of};
use luthier_net::ServiceDataplane;
use luthier_net_kube::NodeConditions;
use std::{collections::BTreeMap, fs, io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Events expire after an hour.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30 * 60);
const FIRST_PORT_SYSCTL: &str = "net.ipv4.ip_unprivileged_port_start";
/// The number of ports that a message names.
const MAX_NAMED_PORTS: usize = 8;

/// An address at which the node cannot listen, with the error.
pub(super) type Failure = (SocketAddr, ErrorKind);

pub(super) struct BlockedPorts {
    env: Env,
    node: String,
    dataplane: Option<Arc<dyn ServiceDataplane>>,
    services: Objects<Service>,
    conditions: NodeConditions,
    recorder: Recorder,
    /// The time of each recent event, by the UID of its object and its message.
    recorded: BTreeMap<(Option<String>, String), MonotonicTime>,
}

impl BlockedPorts {
    pub(super) fn new(
        cx: &Context,
        dataplane: Option<Arc<dyn ServiceDataplane>>,
        conditions: NodeConditions,
    ) -> Self {
        let client = cx.informers.client().clone();
        Self {
            env: cx.env.clone(),
            node: cx.name.to_string(),
            dataplane,
            services: cx.informers.all(),
            conditions,
            recorder: Recorder::new(&cx.env, client, "host-ports", &cx.name).with_spam_filter(),
            recorded: BTreeMap::new(),
        }
    }

    /// Reports the ports of Services for as long as it is polled.
    pub(super) async fn run(mut self) {
        loop {
            self.env.sleep(POLL_INTERVAL).await;
            self.report(Vec::new()).await;
        }
    }

    /// Reports the ports of Services, and the given host ports of pods.
    pub(super) async fn report(&mut self, of_pods: Vec<(Arc<Pod>, Vec<Failure>)>) {
        let of_services = match &self.dataplane {
            Some(dataplane) => by_service(&**dataplane).await,
            None => BTreeMap::new(),
        };
        let now = self.env.now();
        self.recorded.retain(|_, at| now - *at < REMINDER_INTERVAL);

        let mut all = Vec::new();
        for (pod, failures) in &of_pods {
            all.extend(self.record(&**pod, failures));
        }
        for (key, failures) in &of_services {
            if let Some(service) = self.services.get(key) {
                all.extend(self.record(&*service, failures));
            }
        }

        let message = (!all.is_empty()).then(|| describe(&all, first_unprivileged_port()));
        if self
            .conditions
            .report(PORTS_UNAVAILABLE, "CannotListen", message.clone())
            && let Some(message) = message
        {
            warn!("{message}");
        }
    }

    /// Records the event of `object` if it is due. Returns each failure with the object's name.
    fn record<K>(&mut self, object: &K, failures: &[Failure]) -> Vec<(String, Failure)>
    where
        K: Resource<DynamicType = ()>,
    {
        let owner = format!("{} {}", K::kind(&()), key_of(object));
        let named = Vec::from_iter(failures.iter().map(|failure| (owner.clone(), *failure)));
        let message = describe(&named, first_unprivileged_port());
        let note = format!("Node {} {message}", self.node);

        let event = (object.uid(), message);
        self.recorded.entry(event).or_insert_with(|| {
            self.recorder.warning(object, PORTS_UNAVAILABLE, note);
            self.env.now()
        });
        named
    }
}

async fn by_service(dataplane: &dyn ServiceDataplane) -> BTreeMap<ObjectKey, Vec<Failure>> {
    let mut all = BTreeMap::<ObjectKey, Vec<Failure>>::new();
    for port in dataplane.blocked_ports().await {
        // The name has the form `namespace/name` or `namespace/name:port`.
        let mut parts = port.service.split(['/', ':']);
        if let (Some(namespace), Some(name)) = (parts.next(), parts.next()) {
            let failures = all.entry(ObjectKey::new(namespace, name)).or_default();
            failures.push((port.address, port.error));
        }
    }
    all
}

/// Names the ports with their owners and, after the last colon, a remedy for each kind of error.
fn describe(failures: &[(String, Failure)], first_allowed: u16) -> String {
    let named = failures.iter().take(MAX_NAMED_PORTS);
    let ports = named.map(|(owner, (at, error))| format!("{at} for {owner} ({error})"));
    let mut ports = Vec::from_iter(ports).join(", ");
    if failures.len() > MAX_NAMED_PORTS {
        ports += &format!(" and {} more", failures.len() - MAX_NAMED_PORTS);
    }

    let lowest = failures.iter().map(|(_, (at, _))| at.port()).min();
    let mut remedies = Vec::new();
    for (_, (at, error)) in failures {
        let remedy = match error {
            ErrorKind::PermissionDenied if at.port() < first_allowed => format!(
                "use ports from {first_allowed} on, or run `sudo sysctl -w {FIRST_PORT_SYSCTL}={}`",
                lowest.unwrap_or_default()
            ),
            ErrorKind::AddrInUse => "stop the program that has the port, or use another".to_owned(),
            ErrorKind::Unsupported => {
                "use TCP or UDP, or run the node as root with CAP_NET_ADMIN and nft".to_owned()
            }
            _ => "use another address or port".to_owned(),
        };
        if !remedies.contains(&remedy) {
            remedies.push(remedy);
        }
    }
    format!("cannot listen at {ports}: {}", remedies.join("; "))
}

/// Returns the lowest port on which the user may listen.
fn first_unprivileged_port() -> u16 {
    const DEFAULT: u16 = 1024;
    let text = fs::read_to_string(format!("/proc/sys/{}", FIRST_PORT_SYSCTL.replace('.', "/")));
    text.ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(DEFAULT)
}
