use super::*;
use async_trait::async_trait;
use luthier_core::{MemoryCache, Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::{ObjectKey, key_of};
use luthier_net::{AttachKey, AttachRequest, AttachTarget, Attachment, Capabilities, Result};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Records the calls of both loops.
#[derive(Debug, Default)]
struct Recorder {
    ranges: Mutex<Vec<NodeRanges>>,
    consumed: Mutex<Vec<NodeRanges>>,
    peers: Mutex<Vec<Vec<NodeRoute>>>,
}

#[async_trait]
impl NetworkPlugin for Recorder {
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }
    async fn status(&self) -> Result<()> {
        Ok(())
    }
    async fn attach(&self, _: &AttachRequest) -> Result<Attachment> {
        unreachable!("the loops attach nothing")
    }
    async fn check(&self, _: &Attachment) -> Result<()> {
        Ok(())
    }
    async fn detach(
        &self,
        _: &AttachKey,
        _: Option<&AttachTarget>,
        _: Option<&Attachment>,
    ) -> Result<()> {
        Ok(())
    }
    async fn gc(&self, _: &BTreeSet<AttachKey>) -> Result<Vec<AttachKey>> {
        Ok(vec![])
    }
    async fn configure(&self, ranges: &NodeRanges) -> Result<()> {
        self.ranges.lock().unwrap().push(ranges.clone());
        Ok(())
    }
}

#[async_trait]
impl Overlay for Recorder {
    fn mtu(&self, underlay: u32) -> u32 {
        underlay
    }
    async fn reconcile(&self, peers: &[NodeRoute]) -> Result<()> {
        self.peers.lock().unwrap().push(peers.to_vec());
        Ok(())
    }
}

struct Harness {
    env: Env,
    nodes: Arc<MemoryCache<ObjectKey, Node>>,
    cidrs: Arc<MemoryCache<ObjectKey, ServiceCIDR>>,
    seen: Arc<Recorder>,
}

impl Harness {
    fn start() -> Self {
        Self::start_with(|ranges| ranges)
    }

    fn start_with(configure: impl FnOnce(Ranges) -> Ranges) -> Self {
        let (nodes, cidrs) = (
            Arc::new(MemoryCache::synced()),
            Arc::new(MemoryCache::synced()),
        );
        let (env, seen) = (Env::simulated(1), Arc::<Recorder>::default());
        let mut runner = Runner::new(env.clone());
        let ranges = Ranges::over(nodes.clone(), cidrs.clone(), "a", seen.clone());
        let consumer = seen.clone();
        let ranges = ranges.with_consumer(move |ranges| {
            consumer.consumed.lock().unwrap().push(ranges);
            ready(Ok(()))
        });
        runner.add(configure(ranges), Options::default());
        runner.add(
            Routes::over(nodes.clone(), "a", seen.clone()),
            Options::default(),
        );
        env.spawn("loops", runner.run(Cancel::new())).detach();
        Self {
            env,
            nodes,
            cidrs,
            seen,
        }
    }

    async fn node(&self, name: &str, spec: Value, address: &str) {
        let addresses = json!([
            { "type": "ExternalIP", "address": "198.51.100.1" },
            { "type": "InternalIP", "address": address },
        ]);
        let node = json!({
            "metadata": { "name": name }, "spec": spec, "status": { "addresses": addresses },
        });
        let node: Node = serde_json::from_value(node).unwrap();
        self.nodes.put(key_of(&node), node);
        self.env.sleep(Duration::from_millis(10)).await;
    }
}

fn nets(texts: &[&str]) -> Vec<IpNet> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn ranges_are_handed_over_once_the_node_exists_and_again_only_when_they_change() {
    let harness = Harness::start();
    for (name, range) in [("extra", "10.44.0.0/16"), ("kubernetes", "10.43.0.0/16")] {
        let cidr = json!({ "metadata": { "name": name }, "spec": { "cidrs": [range] } });
        let cidr: ServiceCIDR = serde_json::from_value(cidr).unwrap();
        harness.cidrs.put(key_of(&cidr), cidr);
    }
    harness
        .node("b", json!({ "podCIDR": "10.42.1.0/24" }), "192.0.2.2")
        .await;
    assert_eq!(*harness.seen.ranges.lock().unwrap(), []);

    harness.node("a", json!({}), "192.0.2.1").await;
    harness
        .node("a", json!({ "podCIDRs": ["10.42.0.0/24"] }), "192.0.2.1")
        .await;
    let cordoned = json!({ "podCIDRs": ["10.42.0.0/24"], "unschedulable": true });
    harness.node("a", cordoned, "192.0.2.1").await;
    let peer = NodeRoute::new("b", nets(&["10.42.1.0/24"]), vec![[192, 0, 2, 2].into()]);
    let want = [nets(&[]), nets(&["10.42.0.0/24"])].map(|pods| {
        NodeRanges::new(pods)
            .with_services(nets(&["10.43.0.0/16", "10.44.0.0/16"]))
            .with_peers(vec![peer.clone()])
    });
    assert_eq!(*harness.seen.ranges.lock().unwrap(), want);
    assert_eq!(*harness.seen.consumed.lock().unwrap(), want);
}

#[tokio::test(start_paused = true)]
async fn overlay_gets_the_other_nodes_at_each_change_and_every_ten_seconds() {
    let harness = Harness::start();
    harness
        .node("a", json!({ "podCIDR": "10.42.0.0/24" }), "192.0.2.1")
        .await;
    harness
        .node("b", json!({ "podCIDR": "10.42.1.0/24" }), "192.0.2.2")
        .await;
    harness.env.sleep(RESYNC_INTERVAL).await;
    harness.nodes.remove(&ObjectKey::new("", "b"));
    harness.env.sleep(Duration::from_millis(10)).await;
    let peer = NodeRoute::new("b", nets(&["10.42.1.0/24"]), vec![[192, 0, 2, 2].into()]);
    let want = [vec![], vec![peer.clone()], vec![peer], vec![]];
    assert_eq!(*harness.seen.peers.lock().unwrap(), want);
}

#[tokio::test(start_paused = true)]
async fn peer_is_left_out_only_while_it_is_unknown_and_tainted_unreachable() {
    let harness = Harness::start();
    for (ready, effect, routed) in [
        ("False", "NoSchedule", true),
        ("Unknown", "NoSchedule", true),
        ("Unknown", "NoExecute", false),
        ("True", "NoExecute", true),
    ] {
        let node = json!({
            "metadata": { "name": "b", "annotations": { "mac": "1" } },
            "spec": { "taints": [{ "key": UNREACHABLE_TAINT, "effect": effect }] },
            "status": { "conditions": [{ "type": "Ready", "status": ready }] },
        });
        let node: Node = serde_json::from_value(node).unwrap();
        harness.nodes.put(key_of(&node), node);
        harness.env.sleep(Duration::from_millis(10)).await;
        let peer = NodeRoute::new("b", vec![], vec![]);
        let peer = peer.with_annotations([("mac".into(), "1".into())]);
        let want = Vec::from_iter(routed.then_some(peer));
        let peers = harness.seen.peers.lock().unwrap();
        assert_eq!(peers.last(), Some(&want), "{ready}, {effect}");
    }
}

#[test]
fn only_annotations_that_differ_are_patched() {
    let present = ["same", "changed", "removed", "foreign"].map(|name| (name.into(), "1".into()));
    let own = NodeRoute::new("a", vec![], vec![]).with_annotations(present);
    let wanted = json!({ "same": "1", "changed": "2", "removed": null, "new": "1", "none": null });
    let changes = unpublished(&own, serde_json::from_value(wanted).unwrap());
    let want = json!({ "changed": "2", "removed": null, "new": "1" });
    assert_eq!(json!(changes), want);
}

#[test]
fn further_service_range_is_left_out_where_it_overlaps_nodes_pods_or_api_servers() {
    let cidrs = Arc::new(MemoryCache::<ObjectKey, ServiceCIDR>::synced());
    for (name, range) in [
        ("kubernetes", "10.43.0.0/16"),
        ("again", "10.43.0.0/16"),
        ("free", "10.44.0.0/16"),
        ("everything", "0.0.0.0/0"),
        ("own-address", "192.0.2.0/30"),
        ("pods-of-peer", "10.42.1.128/25"),
        ("external-address", "203.0.113.0/24"),
        ("servers", "198.51.100.0/24"),
    ] {
        let cidr = json!({ "metadata": { "name": name }, "spec": { "cidrs": [range] } });
        let cidr: ServiceCIDR = serde_json::from_value(cidr).unwrap();
        cidrs.put(key_of(&cidr), cidr);
    }
    let slices = Arc::new(MemoryCache::<ObjectKey, EndpointSlice>::synced());
    let servers = json!({
        "metadata": { "namespace": "default", "name": "kubernetes" },
        "addressType": "IPv4",
        "endpoints": [{ "addresses": ["198.51.100.7"] }],
    });
    let servers: EndpointSlice = serde_json::from_value(servers).unwrap();
    slices.put(key_of(&servers), servers);
    let nodes = Arc::new(MemoryCache::<ObjectKey, Node>::synced());
    let addresses = json!([
        { "type": "InternalIP", "address": "192.0.2.1" },
        { "type": "ExternalIP", "address": "203.0.113.9" },
    ]);
    for node in [
        json!({ "metadata": { "name": "a" }, "status": { "addresses": addresses } }),
        json!({ "metadata": { "name": "b" }, "spec": { "podCIDR": "10.42.1.0/24" } }),
    ] {
        let node: Node = serde_json::from_value(node).unwrap();
        nodes.put(key_of(&node), node);
    }
    let ranges = Ranges::over(nodes, cidrs, "a", Arc::<Recorder>::default());

    let usable = ranges.with_api_servers(slices).usable_services();

    assert_eq!(format!("{usable:?}"), "[10.43.0.0/16, 10.44.0.0/16]");
}

#[tokio::test(start_paused = true)]
async fn consumers_get_only_the_service_ranges_that_the_plugin_accepts() {
    let all = nets(&["10.43.0.0/16", "10.44.0.0/16"]);
    let accepted = Arc::new(Mutex::new(all[..1].to_vec()));
    let mut routed = None;
    let harness = Harness::start_with(|ranges| {
        let accepted = accepted.clone();
        routed = Some(ranges.routed().ranges);
        ranges.with_accepted_services(move || lock(&accepted).clone())
    });
    let routed = routed.unwrap();
    for (name, range) in [("kubernetes", all[0]), ("extra", all[1])] {
        let spec = json!({ "cidrs": [range.to_string()] });
        let cidr = json!({ "metadata": { "name": name }, "spec": spec });
        let cidr: ServiceCIDR = serde_json::from_value(cidr).unwrap();
        harness.cidrs.put(key_of(&cidr), cidr);
    }

    harness.node("a", json!({}), "192.0.2.1").await;
    assert_eq!(lock(&harness.seen.ranges)[0].services, all);
    assert_eq!(lock(&harness.seen.consumed)[0].services, all[..1]);
    assert_eq!(routed.get(), all[..1]);

    lock(&accepted).clone_from(&all);
    harness.env.sleep(RECHECK_INTERVAL).await;
    assert_eq!(lock(&harness.seen.consumed).last().unwrap().services, all);
    assert_eq!(routed.get(), all);
}
