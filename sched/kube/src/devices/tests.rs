//! From API objects to decisions, on the nodes `a` and `b` in rack 1 and `c` in rack 2.

use super::*;
use luthier_sched::{
    Decision, NodeInfo, PodInfo, Resources, Scheduler, SimulatedChange, Verdict, plugins, simulate,
};
use proptest::{collection::vec, prelude::*};
use serde_json::{Value, from_value, json};

const NO_DEVICES: &str = "3 cannot allocate all claims.";

fn with(mut base: Value, more: Value) -> Value {
    base.as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    base
}

/// A node's pool of the devices `d0`, `d1`, ... in these NUMA nodes.
pub(crate) fn pool(node: &str, numa: &[i64]) -> Value {
    let device = |(i, numa)| {
        let attributes = json!({ "numa": { "int": numa }, "index": { "int": i } });
        json!({ "name": format!("d{i}"), "attributes": attributes })
    };
    let devices: Vec<_> = numa.iter().enumerate().map(device).collect();
    let pool = json!({ "name": node, "generation": 1, "resourceSliceCount": 1 });
    json!({ "driver": "x.io", "pool": pool, "nodeName": node, "devices": devices })
}

/// A claim's `devices` with one request.
pub(crate) fn one(more: Value) -> Value {
    let exactly = with(json!({ "deviceClassName": "any" }), more);
    json!({ "requests": [{ "name": "r", "exactly": exactly }] })
}

/// So many devices whose attributes `d` meet a condition.
fn asked(count: usize, condition: &str) -> Value {
    let source = format!("cel.bind(d, device.attributes['x.io'], {condition})");
    let selectors = json!([{ "cel": { "expression": source } }]);
    json!({ "deviceClassName": "any", "count": count, "selectors": selectors })
}

fn several(requests: impl IntoIterator<Item = Value>) -> Value {
    let request = |(i, asked)| json!({ "name": format!("r{i}"), "exactly": asked });
    json!({ "requests": requests.into_iter().enumerate().map(request).collect::<Vec<_>>() })
}

fn all() -> Value {
    one(json!({ "allocationMode": "All" }))
}

struct World {
    cluster: Snapshot,
    pods: usize,
}

impl World {
    fn new(slices: impl IntoIterator<Item = Value>) -> Self {
        let mut cluster = Snapshot::default();
        for (name, rack) in [("a", "1"), ("b", "1"), ("c", "2")] {
            let node = NodeInfo::new(name).with_label("rack", rack);
            cluster.set_node(node.with_allocatable(Resources::new(1_000, 1 << 30)));
        }
        cluster.set_device_class("any", Some(vec![]));
        for (i, spec) in slices.into_iter().enumerate() {
            cluster.set_device_slice(i.to_string(), Some(slice(&from_value(spec).unwrap())));
        }
        Self { cluster, pods: 0 }
    }

    /// A new pod with a new claim.
    fn pod(&mut self, devices: Value) -> Arc<PodInfo> {
        self.pods += 1;
        let name = format!("p{}", self.pods);
        let object = json!({ "metadata": { "name": name }, "spec": { "devices": devices } });
        self.cluster
            .set_device_claim(claim(&from_value(object).unwrap()));
        Arc::new(PodInfo::new(&*name).with_device_claim(PodClaim::Shared(name.into())))
    }

    /// The node and the devices that a pod gets, or why it waits.
    fn place(&mut self, pod: &Arc<PodInfo>) -> String {
        let mut scheduler = plugins::kubernetes();
        let node = match scheduler.schedule(std::slice::from_ref(pod), &self.cluster) {
            Decision::Bind(node) => node,
            Decision::Wait(why) => return why.to_string().replace("0/3 nodes are available: ", ""),
            other => panic!("{other:?}"),
        };
        scheduler.reserve(pod, node, &mut self.cluster);
        let devices = self.cluster.devices();
        let claims = devices.reserved(&pod.uid).unwrap().iter();
        let got = claims.flat_map(|claim| &devices.allocation(claim).unwrap().devices);
        got.fold(self.cluster.name(node).into(), |text, d| {
            text + " " + &d.id.name
        })
    }

    fn ask(&mut self, devices: Value) -> String {
        let pod = self.pod(devices);
        self.place(&pod)
    }
}

#[test]
fn a_device_goes_to_one_claim_and_to_any_with_admin_access() {
    let mut w = World::new([pool("b", &[0, 0])]);
    let admin = one(json!({ "allocationMode": "All", "adminAccess": true }));
    assert_eq!(w.ask(admin.clone()), "b d0 d1");
    assert_eq!(w.ask(one(json!({}))), "b d0");
    assert_eq!(w.ask(all()), NO_DEVICES);
    assert_eq!(w.ask(one(json!({}))), "b d1");
    assert_eq!(w.ask(one(json!({}))), NO_DEVICES);
    assert_eq!(w.ask(admin), "b d0 d1");
}

#[test]
fn the_claims_of_a_pod_are_met_together_and_each_once() {
    let mut w = World::new([pool("a", &[0, 1])]);
    let mut pod = (*w.pod(one(json!({})))).clone();
    let other = w.pod(one(asked(1, "d.numa == 0"))).device_claims[0].clone();
    pod.device_claims.extend([other.clone(), other]);
    assert_eq!(w.place(&pod.into()), "a d1 d0");
}

#[test]
fn only_the_newest_generation_of_a_complete_and_valid_pool_counts() {
    let newer = |device: &str| {
        let of = json!({ "name": "a", "generation": 2, "resourceSliceCount": 2 });
        with(
            pool("a", &[]),
            json!({ "pool": of, "devices": [{ "name": device }] }),
        )
    };
    let mut w = World::new([pool("a", &[0]), newer("x")]);
    assert_eq!(w.ask(one(json!({}))), NO_DEVICES);
    assert!(w.ask(all()).contains("x.io/a is currently being updated"));
    w.cluster.set_device_slice("1", None);
    assert_eq!(w.ask(all()), "a d0");
    let mut w = World::new([pool("a", &[0]), newer("x"), newer("y")]);
    assert_eq!(w.ask(all()), "a x y");
    let said = World::new([newer("x"), newer("x")]).ask(one(json!({})));
    assert!(said.starts_with("1 invalid resource pools"), "{said}");
}

#[test]
fn a_shared_claim_takes_pods_within_reach_and_at_most_256() {
    let rack =
        json!({ "matchExpressions": [{ "key": "rack", "operator": "In", "values": ["1"] }] });
    let by_rack = json!({ "nodeName": null, "nodeSelector": { "nodeSelectorTerms": [rack] } });
    let everywhere = json!({ "nodeName": null, "allNodes": true });
    // A node takes 110 pods
    for (reach, most, then) in [
        (json!({}), 110, "2 resourceclaim not available on the node"),
        (by_rack, 220, "1 resourceclaim not available on the node"),
        (everywhere, 256, "resourceclaim in use"),
    ] {
        let mut w = World::new([with(pool("a", &[0]), reach)]);
        let pod = w.pod(one(json!({})));
        for i in 0..most {
            let said = w.place(&(*pod).clone().with_uid(i.to_string()).into());
            assert!(said.ends_with(" d0"), "{i}: {said}");
        }
        assert!(w.place(&pod).contains(then), "{then}");
    }
}

#[test]
fn earlier_alternatives_get_more_points() {
    let mut w = World::new([pool("a", &[0, 0]), pool("b", &[0, 0, 1])]);
    let large = with(asked(1, "d.numa == 1"), json!({ "name": "large" }));
    let small = with(asked(2, "d.numa == 0"), json!({ "name": "small" }));
    let pod = w.pod(json!({ "requests": [{ "name": "r", "firstAvailable": [large, small] }] }));
    let said = plugins::kubernetes().explain(&pod, &w.cluster).nodes;
    let [(_, Verdict::Fits(a)), (_, Verdict::Fits(b)), (_, c)] = &said[..] else {
        panic!("{said:?}")
    };
    assert!(a.contains(&("DynamicResources", 2 * 87)), "{a:?}");
    assert!(b.contains(&("DynamicResources", 2 * 100)), "{b:?}");
    assert!(matches!(c, Verdict::Refused { plugin, .. } if *plugin == "DynamicResources"));
    assert_eq!(w.place(&pod), "b d2");
}

#[test]
fn devices_that_need_unsupported_features_are_given_to_nobody() {
    for feature in [
        json!({ "taints": [{ "key": "broken", "effect": "NoSchedule" }] }),
        json!({ "consumesCounters": [{ "counterSet": "memory" }] }),
        json!({ "bindingConditions": ["Attached"] }),
        json!({ "bindsToNode": true }),
        json!({ "allowMultipleAllocations": true }),
        json!({ "nodeAllocatableResourceMappings": { "cpu": {} } }),
        json!({ "attributes": { "lanes": { "ints": [1, 2] } } }),
    ] {
        let mut spec = pool("a", &[0, 0]);
        spec["devices"][0] = with(json!({ "name": "d0" }), feature);
        let mut w = World::new([spec]);
        assert_eq!(w.ask(all()), NO_DEVICES);
        assert_eq!(w.ask(one(json!({}))), "a d1");
    }
}

#[test]
fn claims_that_cannot_be_worked_with_say_why() {
    let mut w = World::new([pool("a", &[0])]);
    let distinct = json!({ "constraints": [{ "distinctAttribute": "x.io/numa" }] });
    let share = json!({ "capacity": { "requests": { "memory": "1Gi" } } });
    for (devices, why) in [
        (with(all(), distinct), "only matchAttribute"),
        (one(share), "capacity.requests is not supported"),
        (one(json!({ "count": 33 })), "claim limit of 32"),
        (one(json!({ "allocationMode": "Some" })), "mode Some"),
        (one(json!({ "deviceClassName": "x" })), "x does not exist"),
        (one(asked(1, "d.red")), "selector #0: CEL runtime error"),
    ] {
        let said = w.ask(devices);
        assert!(said.contains(why), "{said}");
    }
    for (claim, why) in [
        (PodClaim::NotCreated, "not created yet"),
        (PodClaim::Own("p1".into()), "Pod is not owner"),
        (PodClaim::Shared("x".into()), "could not find"),
    ] {
        let said = w.place(&PodInfo::new("q").with_device_claim(claim).into());
        assert!(said.contains(why), "{said}");
    }
}

#[test]
fn a_hopeless_search_is_given_up_and_other_nodes_are_still_tried() {
    let hard = several([asked(16, "true"), asked(2, "d.numa == 1")]);
    let mut numa = [0; 64];
    numa[..2].fill(1);
    let said = World::new([pool("a", &numa)]).ask(hard.clone());
    assert!(said.starts_with("1 timed out trying"), "{said}");
    let mut w = World::new([pool("a", &numa), pool("b", &[1; 18])]);
    assert!(w.ask(hard).starts_with("b d0"));
    let too_many = several(vec![asked(1, "true"); 17]);
    assert_eq!(World::new([pool("a", &[0; 16])]).ask(too_many), NO_DEVICES);
}

#[test]
fn the_pods_of_a_group_do_not_count_on_the_same_device() {
    let mut w = World::new([pool("a", &[0]), pool("b", &[0])]);
    let pods = [(); 3].map(|()| w.pod(all()));
    let decide = |n| plugins::kubernetes().schedule(&pods[..n], &w.cluster);
    assert!(matches!(decide(2), Decision::Group(nodes) if nodes[0] != nodes[1]));
    assert!(matches!(decide(3), Decision::Wait(_)));
}

#[test]
fn a_simulated_drain_allocates_anew_and_touches_nothing() {
    let mut w = World::new([pool("a", &[0]), pool("c", &[0])]);
    let pod = w.pod(all());
    let first = w.place(&pod);
    let drained = [SimulatedChange::Drained(first[..1].into())];
    let got = simulate(&mut plugins::kubernetes(), &w.cluster, drained);
    assert_eq!(format!("{} d0", got.placed[0].1), w.ask(all()));
    assert_eq!(w.ask(all()), NO_DEVICES);
}

proptest! {
    /// A request is a count, the devices that it accepts, and whether the constraint is about it.
    #[test]
    fn the_search_finds_a_solution_just_when_there_is_one(
        numa in vec(0..2_i64, 5),
        requests in vec((1..3_usize, vec(0..5_usize, 2..7), any::<bool>()), 1..4),
    ) {
        let slots: Vec<_> = requests.iter().flat_map(|r| vec![r; r.0]).collect();
        let is_valid = |picks: &[usize]| {
            let pair = |i: usize, j: usize| {
                let bound = slots[i].2 && slots[j].2;
                picks[i] != picks[j] && (!bound || numa[picks[i]] == numa[picks[j]])
            };
            (0..slots.len()).all(|i| slots[i].1.contains(&picks[i]) && (0..i).all(|j| pair(i, j)))
        };
        let each = requests.iter().map(|r| asked(r.0, &format!("d.index in {:?}", r.1)));
        let mut devices = several(each);
        let bound = (0..requests.len()).filter(|i| requests[*i].2);
        let bound: Vec<_> = bound.map(|i| format!("r{i}")).collect();
        if !bound.is_empty() {
            devices["constraints"] = json!([{ "matchAttribute": "x.io/numa", "requests": bound }]);
        }
        let said = World::new([pool("a", &numa)]).ask(devices);
        if said == NO_DEVICES {
            let n = slots.len() as u32;
            let picks = |code: usize| (0..n).map(|i| code / 5_usize.pow(i) % 5).collect::<Vec<_>>();
            prop_assert!(!(0..5_usize.pow(n)).any(|code| is_valid(&picks(code))));
        } else {
            let picks: Vec<_> = said.split(" d").skip(1).map(|i| i.parse().unwrap()).collect();
            prop_assert!(picks.len() == slots.len() && is_valid(&picks), "{}", said);
        }
    }
}
