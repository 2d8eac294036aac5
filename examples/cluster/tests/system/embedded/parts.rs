//! Workers of which one part is wrapped or replaced, and whose other parts must keep working.

use super::{TIME_LIMIT, control_plane};
use futures::FutureExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod, ServiceAccount};
use kube::{
    Api, Resource,
    api::{AttachParams, DynamicObject},
    runtime::wait::await_condition,
};
use luthier::{
    ClusterNetwork, ControlPlane, DataDir, Worker, async_trait,
    env::Env,
    kube::Writer,
    net::{
        self, Announcer, Capabilities, FlatNetwork, MemoryIpam, MemoryPolicies, MemoryServices,
        NetworkPlugin, NetworkWrapper, Protocol,
    },
    net_linux::{Nft, NodeId, PodNetwork, PodNetworkOptions},
    runtime::{
        self, ContainerConfig, ContainerId, ContainerRuntime, ImageService, ImageWrapper,
        NetworkOwner, RuntimeWrapper, SandboxId, Shim,
    },
    worker::{Builder, NetworkKind},
};
use luthier_lab::{Image, Registry, require};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    net::IpAddr,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{Arc, Mutex},
    time::Duration,
};
use tempfile::TempDir;

const NODE: &str = "n1";
const UNENFORCED: &str = "NetworkPolicyUnenforced";
/// Serves a page that names the image's tag and the variable that [`Marked`] adds.
const SERVE: &str =
    "mkdir /www; echo $(cat /tag) $MARK > /www/index.html; busybox httpd -p 80 -h /www
    trap exit TERM; sleep 600 & wait";

/// Pulls each `:latest` as `:stable`, and everything from the test's registry.
#[derive(Debug)]
struct Pinned(Arc<dyn ImageService>);

impl ImageWrapper for Pinned {
    fn inner(&self) -> &dyn ImageService {
        &*self.0
    }

    fn rename(&self, image: &str) -> String {
        format!("localhost:5000/{}", image.replace(":latest", ":stable"))
    }
}

#[derive(Debug)]
struct Marked(Arc<dyn ContainerRuntime>);

#[async_trait]
impl RuntimeWrapper for Marked {
    fn inner(&self) -> &dyn ContainerRuntime {
        &*self.0
    }

    async fn create(
        &self,
        pod: &SandboxId,
        config: &ContainerConfig,
    ) -> runtime::Result<ContainerId> {
        let mut config = config.clone();
        config.env.push(("MARK".into(), "marked".into()));
        self.0.create(pod, &config).await
    }
}

/// Declares whether policies can be enforced.
#[derive(Debug)]
struct Declaring(Arc<dyn NetworkPlugin>, bool);

impl NetworkWrapper for Declaring {
    fn inner(&self) -> &dyn NetworkPlugin {
        &*self.0
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities().with_network_policy(self.1)
    }
}

#[derive(Debug, Default)]
struct Announced(Mutex<BTreeSet<IpAddr>>);

#[async_trait]
impl Announcer for Announced {
    async fn subnets(&self) -> net::Result<Vec<IpNet>> {
        // The node takes part in the election only if its own address is on the link.
        Ok(vec!["127.0.0.0/8".parse().unwrap()])
    }

    async fn announce(&self, addresses: &BTreeSet<IpAddr>) -> net::Result<()> {
        self.0.lock().unwrap().clone_from(addresses);
        Ok(())
    }
}

/// A control plane and a registry, in a network namespace of this thread's own.
struct Lab {
    env: Env,
    cluster: ControlPlane,
    /// Opened once, because the tasks of a dropped worker hold its lock a little longer.
    node: DataDir,
    _registry: Registry,
    dir: TempDir,
}

impl Lab {
    /// Runs `test`, and then removes what its node has left, also after a panic.
    async fn run(network: ClusterNetwork, test: impl AsyncFnOnce(&Lab)) {
        require::programs(&["busybox", "docker-registry", "nft"]);
        let image = Image::busybox().unwrap();
        let env = Env::real();
        let dir = tempfile::tempdir().unwrap();
        let cluster = control_plane(&env, dir.path(), network).await;
        let address = "127.0.0.1:5000".parse().unwrap();
        let registry = Registry::start(&dir.path().join("registry"), address).unwrap();
        let archive = image
            .with_file("/tag", "stable")
            .archive("localhost:5000/web:stable");
        registry.push(&archive.unwrap()).unwrap();
        let lab = Self {
            env,
            cluster,
            node: DataDir::open(dir.path().join("node")).unwrap(),
            _registry: registry,
            dir,
        };
        lab.until("default", |_: &ServiceAccount| true).await;

        let outcome = AssertUnwindSafe(test(&lab)).catch_unwind().await;
        let purged = Worker::purge(&lab.env, &lab.node).await;
        lab.cluster.stop().await;
        outcome.unwrap_or_else(|panic| resume_unwind(panic));
        purged.unwrap();
    }

    fn worker(&self) -> Builder {
        self.cluster.local_worker(NODE).data_dir(&self.node)
    }

    fn with_containers(&self) -> Builder {
        let shim = Shim::Path(env!("CARGO_BIN_EXE_luthier").into());
        self.worker().with_shim(shim).with_image_wrapper(Pinned)
    }

    async fn apply(&self, api_version: &str, kind: &str, name: &str, spec: Value) {
        let metadata = json!({ "namespace": "default", "name": name, "labels": { "app": name } });
        let object =
            json!({ "apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec });
        let writer = Writer::new(self.env.clone(), self.cluster.admin(), "test");
        writer.apply::<DynamicObject>(object).await.unwrap();
    }

    async fn until<K>(&self, name: &str, condition: impl Fn(&K) -> bool) -> K
    where
        K: luthier::testing::Kind + Resource<Scope = k8s_openapi::NamespaceResourceScope>,
    {
        let api = Api::<K>::namespaced(self.cluster.admin(), "default");
        let holds = |object: Option<&K>| object.is_some_and(&condition);
        let awaited = await_condition(api.clone(), name, holds);
        match self.env.timeout(TIME_LIMIT, awaited).await {
            Ok(object) => object.unwrap().unwrap(),
            Err(_) => {
                let last = json!(api.get_opt(name).await.unwrap());
                let node = Api::<Node>::all(self.cluster.admin()).get_opt(NODE).await;
                let node = json!(node.unwrap());
                panic!(
                    "timed out: {}\nnode: {}",
                    last["status"], node["status"]["conditions"]
                )
            }
        }
    }

    async fn eventually(&self, what: &str, condition: impl AsyncFn() -> bool) {
        let attempts = async {
            while !condition().await {
                self.env.sleep(Duration::from_millis(100)).await;
            }
        };
        let held = self.env.timeout(TIME_LIMIT, attempts).await;
        assert!(held.is_ok(), "timed out waiting for {what}");
    }

    /// Runs the pods `web`, `friend` and `stranger`, and a Service for the first. Returns their
    /// addresses.
    async fn run_pods(&self) -> Vec<IpAddr> {
        let names = ["web", "friend", "stranger"];
        let container =
            json!({ "name": "c", "image": "web:latest", "command": ["sh", "-c", SERVE] });
        let spec = json!({ "terminationGracePeriodSeconds": 1, "containers": [container] });
        for name in names {
            self.apply("v1", "Pod", name, spec.clone()).await;
        }
        let service = json!({ "type": "LoadBalancer", "selector": { "app": "web" }, "ports": [{ "port": 80 }] });
        self.apply("v1", "Service", "web", service).await;

        let mut addresses = Vec::new();
        for name in names {
            let pod = self.until(name, luthier::testing::is_pod_ready).await;
            addresses.push(pod.status.unwrap().pod_ip.unwrap().parse().unwrap());
        }
        addresses
    }

    async fn admit_only_the_friend(&self) {
        let selector = |app| json!({ "matchLabels": { "app": app } });
        let rule = json!({ "from": [{ "podSelector": selector("friend") }] });
        let spec = json!({ "podSelector": selector("web"), "ingress": [rule] });
        self.apply("networking.k8s.io/v1", "NetworkPolicy", "web", spec)
            .await;
    }

    /// Returns whether `client` gets `page` from the Service, by its name.
    async fn fetches(&self, client: &str, page: &str) -> bool {
        let fetch = "busybox timeout 2 busybox wget -q -O - http://web.default.svc.cluster.local.";
        let script = format!("test \"$({fetch})\" = '{page}'");
        let pods = Api::<Pod>::namespaced(self.cluster.admin(), "default");
        let params = AttachParams::default();
        let mut session = pods
            .exec(client, ["sh", "-c", script.as_str()], &params)
            .await
            .unwrap();
        let status = session.take_status().unwrap().await.unwrap();
        status.status.as_deref() == Some("Success")
    }

    async fn assert_dns_services_and_policies_work(&self, page: &str) {
        self.eventually("the page", async || self.fetches("stranger", page).await)
            .await;
        self.admit_only_the_friend().await;

        // A slow machine fails a fetch too, so only the friend's success gives the refusals weight.
        self.eventually("the policy", async || {
            !self.fetches("stranger", page).await
                && self.fetches("friend", page).await
                && !self.fetches("stranger", page).await
        })
        .await;
        assert_eq!(self.unenforced().await, None);
    }

    /// Returns the Node's reason for not enforcing policies.
    async fn unenforced(&self) -> Option<String> {
        let node = Api::<Node>::all(self.cluster.admin())
            .get(NODE)
            .await
            .unwrap();
        let mut conditions = node.status?.conditions?.into_iter();
        conditions
            .find(|c| c.type_ == UNENFORCED && c.status == "True")?
            .message
    }

    /// Checks that the three parts get their state, and are cleared at the shutdown.
    async fn assert_own_parts_are_driven(&self, builder: Builder) {
        let overlay = Arc::new(FlatNetwork::default());
        let policies = Arc::new(MemoryPolicies::default());
        let announcer = Arc::new(Announced::default());
        let builder = builder
            .with_overlay(overlay.clone())
            .with_policy_dataplane(policies.clone())
            .with_announcer(announcer.clone());
        let worker = builder.start().await.unwrap();
        let pods = self.run_pods().await;
        self.admit_only_the_friend().await;
        let peer = json!({
            "metadata": { "name": "peer" },
            "spec": { "podCIDR": "10.42.200.0/24", "podCIDRs": ["10.42.200.0/24"] },
            "status": { "addresses": [{ "type": "InternalIP", "address": "192.0.2.2" }] },
        });
        let nodes = Api::<Node>::all(self.cluster.admin());
        let peer = serde_json::from_value(peer).unwrap();
        nodes.create(&Default::default(), &peer).await.unwrap();

        let state = || {
            [
                overlay.route([10, 42, 200, 9].into()).is_some(),
                !policies.allows(pods[2], pods[0], Protocol::Tcp, 80),
                !announcer.0.lock().unwrap().is_empty(),
            ]
        };
        for (index, part) in ["the route", "the policy", "the announcement"]
            .iter()
            .enumerate()
        {
            self.eventually(part, async || state()[index]).await;
        }
        self.eventually("no condition", async || self.unenforced().await.is_none())
            .await;
        worker.shutdown().await.unwrap();
        assert_eq!(state(), [false; 3]);
    }
}

fn with_pool() -> ClusterNetwork {
    ClusterNetwork::default().with_load_balancer_pool("192.0.2.200-192.0.2.209")
}

#[tokio::test]
async fn wrapped_images_runtime_and_network_keep_dns_services_and_policies() {
    Lab::run(with_pool(), async |lab| {
        // The upper half of the node's range, which the built-in allocator reaches last.
        let upper_half =
            |ranges: &[IpNet]| Ok(MemoryIpam::new(ranges[0].subnets(25).unwrap().nth(1)));
        let declaring = |is_capable| move |inner| net::Wrapped(Declaring(inner, is_capable));
        let builder = (lab.with_containers().with_ipam(upper_half))
            .with_runtime_wrapper(|inner| runtime::Wrapped(Marked(inner)))
            .with_network_wrapper(declaring(true));
        let worker = builder.start().await.unwrap();

        let addresses = lab.run_pods().await;
        assert!(
            addresses
                .iter()
                .all(|a| matches!(a, IpAddr::V4(a) if a.octets()[3] > 128)),
            "{addresses:?}"
        );
        lab.assert_dns_services_and_policies_work("stable marked")
            .await;
        let web = lab.until("web", |_: &Pod| true).await;
        let status = &web.status.unwrap().container_statuses.unwrap()[0];
        assert_eq!(status.image, "web:latest");
        assert_eq!(status.restart_count, 0);
        worker.stop().await;

        let builder = lab.with_containers().with_network_wrapper(declaring(false));
        let worker = builder.start().await.unwrap();
        let is_reported = async || {
            lab.unenforced()
                .await
                .is_some_and(|why| why.contains("plugin"))
        };
        lab.eventually("the condition", is_reported).await;
        worker.stop().await;

        let builder = lab.with_containers().with_network_kind(NetworkKind::Ptp);
        lab.assert_own_parts_are_driven(builder).await;
    })
    .await;
}

#[tokio::test]
async fn own_plugin_keeps_dns_services_and_policies() {
    Lab::run(ClusterNetwork::default(), async |lab| {
        let options = PodNetworkOptions::new(NodeId::new(7), lab.dir.path().join("plugin"));
        let options = options.with_nft(Nft::find(&lab.env).unwrap());
        let plugin = PodNetwork::open(&lab.env, options).await.unwrap();
        let worker = lab
            .with_containers()
            .with_network(plugin)
            .start()
            .await
            .unwrap();

        lab.run_pods().await;
        lab.assert_dns_services_and_policies_work("stable").await;
        worker.shutdown().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn own_parts_run_beside_an_own_runtime_without_the_built_in_network() {
    Lab::run(with_pool(), async |lab| {
        let containers = runtime::Simulated::new(lab.env.clone()).with_network(NetworkOwner::Agent);
        let addresses = Arc::new(MemoryIpam::new(["10.99.0.0/24".parse().unwrap()]));
        let builder = (lab.worker().with_runtime(containers))
            .with_network(net::Simulated::new(addresses))
            .with_service_dataplane(MemoryServices::default());

        lab.assert_own_parts_are_driven(builder).await;
        assert!(!lab.dir.path().join("node/network").exists());
    })
    .await;
}
