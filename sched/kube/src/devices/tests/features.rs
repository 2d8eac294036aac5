//! Tests of taints, partitions, shares and extended resources.

use super::*;
use luthier_sched::{
    Event, Framework,
    plugins::{DynamicResources, NodeResourcesFit, ScoringStrategy},
};

const GPU: &str = "x.io/gpu";

/// Returns a slice of node `a` whose devices `d0`, `d1`, ... have these fields.
fn devices_with(fields: impl IntoIterator<Item = Value>) -> Value {
    let device = |(i, fields)| with(json!({ "name": format!("d{i}") }), fields);
    let devices: Value = fields.into_iter().enumerate().map(device).collect();
    with(pool("a", &[]), json!({ "devices": devices }))
}

/// Returns a pool of `devices` and a second slice, with 6Gi of memory in the counter set `gpu`.
fn partitioned(mut devices: Value) -> [Value; 2] {
    devices["pool"]["resourceSliceCount"] = 2.into();
    let set = json!({ "name": "gpu", "counters": { "memory": { "value": "6Gi" } } });
    let counters = json!({ "pool": devices["pool"], "sharedCounters": [set] });
    [with(pool("a", &[]), counters), devices]
}

fn consuming(memory: &str) -> Value {
    let counters = json!({ "memory": { "value": memory } });
    json!({ "consumesCounters": [{ "counterSet": "gpu", "counters": counters }] })
}

/// Returns the fields of a device with 8Gi, of which a share has a multiple of 1Gi, by default one.
fn shareable() -> Value {
    let policy = json!({ "default": "1Gi", "validRange": { "min": "1Gi", "step": "1Gi" } });
    let memory = json!({ "value": "8Gi", "requestPolicy": policy });
    json!({ "allowMultipleAllocations": true, "capacity": { "memory": memory } })
}

fn memory(amount: &str) -> Value {
    json!({ "deviceClassName": "any", "capacity": { "requests": { "memory": amount } } })
}

#[test]
fn tainted_device_needs_a_toleration_for_each_taint_with_an_effect() {
    let taint = |key: &str, effect: &str| json!({ "key": key, "value": "v", "effect": effect });
    let taints = [
        taint("hot", "NoSchedule"),
        taint("old", "NoExecute"),
        taint("note", "None"),
    ];
    let hot = json!({ "key": "hot", "value": "v" });
    let of_effect = |effect: &str| json!({ "operator": "Exists", "effect": effect });
    for (tolerations, expected) in [
        (json!([]), NO_DEVICES),
        (json!([hot]), NO_DEVICES),
        (json!([hot, of_effect("None")]), NO_DEVICES),
        (json!([hot, { "key": "old", "value": "w" }]), NO_DEVICES),
        (json!([hot, of_effect("NoExecute")]), "a d0"),
        (json!([{ "operator": "Exists" }]), "a d0"),
    ] {
        let mut harness = Harness::new([devices_with([json!({ "taints": taints })])]);
        let result = harness.schedule_claim(one(json!({ "tolerations": tolerations })));
        assert_eq!(result, expected, "{tolerations}");
    }
}

#[test]
fn partitions_consume_shared_counters_until_their_pod_ends() {
    let devices = devices_with(["4Gi", "4Gi", "3Gi", "3Gi"].map(consuming));
    let mut harness = Harness::new(partitioned(devices));
    assert_eq!(harness.schedule_claim(all()), NO_DEVICES);

    // The search has to give back the counters of both larger partitions.
    let pair = harness.pod(one(json!({ "count": 2 })));
    assert_eq!(harness.place(&pair), "a d2 d3");
    assert_eq!(harness.schedule_claim(one(json!({}))), NO_DEVICES);

    harness.cluster = harness.without(&pair);
    assert_eq!(harness.schedule_claim(one(json!({}))), "a d0");
}

#[test]
fn pool_whose_device_consumes_an_unknown_counter_is_invalid() {
    let mut harness = Harness::new([devices_with([json!({}), consuming("1Gi")])]);
    let result = harness.schedule_claim(one(json!({})));
    assert!(result.starts_with("1 invalid resource pools"), "{result}");
}

#[test]
fn devices_select_their_own_nodes_and_share_counters_across_them() {
    let rack =
        json!([{ "matchExpressions": [{ "key": "rack", "operator": "In", "values": ["2"] }] }]);
    let in_rack = json!({ "nodeSelector": { "nodeSelectorTerms": rack } });
    let devices = devices_with([
        with(consuming("3Gi"), json!({ "nodeName": "b" })),
        with(consuming("3Gi"), in_rack),
        with(consuming("3Gi"), json!({ "nodeName": "a" })),
    ]);
    let per_device = json!({ "nodeName": null, "perDeviceNodeSelection": true });
    let mut harness = Harness::new(partitioned(with(devices, per_device)));
    assert_eq!(
        harness.schedule_claim(one(json!({ "count": 2 }))),
        NO_DEVICES
    );

    let placed = [(); 2].map(|()| harness.schedule_claim(all()));
    assert_ne!(placed[0], placed[1]);
    for result in placed {
        assert!(["b d0", "c d1", "a d2"].contains(&&*result), "{result}");
    }
    assert_eq!(harness.schedule_claim(all()), NO_DEVICES);
}

#[test]
fn shares_are_rounded_by_the_policy_and_add_up_to_the_capacity() {
    let mut harness = Harness::new([devices_with([shareable()])]);
    let first = harness.pod(one(memory("3500Mi")));
    assert_eq!(harness.place(&first), "a d0");
    assert_eq!(harness.schedule_claim(one(memory("4100Mi"))), NO_DEVICES);
    let twice = |amount: &str| several([memory(amount), json!({ "deviceClassName": "any" })]);
    assert_eq!(harness.schedule_claim(twice("4Gi")), NO_DEVICES);
    assert_eq!(harness.schedule_claim(twice("3Gi")), "a d0 d0");
    assert_eq!(harness.schedule_claim(one(json!({}))), NO_DEVICES);

    harness.cluster = harness.without(&first);
    assert_eq!(harness.schedule_claim(one(memory("5Gi"))), NO_DEVICES);
    assert_eq!(harness.schedule_claim(one(memory("4Gi"))), "a d0");
}

#[test]
fn written_share_counts_once_while_it_is_still_assumed() {
    let mut harness = Harness::new([devices_with([shareable()])]);
    assert_eq!(harness.schedule_claim(one(memory("4Gi"))), "a d0");
    let devices = harness.cluster.devices();
    let mut written = (**devices.claim(&"".into(), &"p1".into()).unwrap()).clone();
    written.allocation = devices.allocation(&written.id).cloned();
    harness.cluster.set_device_claim(written);

    assert_eq!(harness.schedule_claim(one(memory("4Gi"))), "a d0");
    assert_eq!(harness.schedule_claim(one(memory("1Gi"))), NO_DEVICES);
}

#[test]
fn only_the_first_share_of_a_partition_consumes_counters() {
    let device = with(shareable(), consuming("4Gi"));
    let mut harness = Harness::new(partitioned(devices_with([device.clone(), device])));
    let two = several([memory("3Gi"), memory("3Gi")]);
    assert_eq!(harness.schedule_claim(two), "a d0 d0");
    assert_eq!(harness.schedule_claim(one(memory("2Gi"))), "a d0");
    assert_eq!(harness.schedule_claim(one(memory("1Gi"))), NO_DEVICES);
}

#[test]
fn capacity_request_is_a_minimum_for_an_exclusive_device() {
    let having = |value: &str| json!({ "capacity": { "memory": { "value": value } } });
    let devices = devices_with([json!({}), having("2Gi"), having("8Gi"), shareable()]);
    let mut harness = Harness::new([devices]);
    let exclusive =
        json!({ "selectors": [{ "cel": { "expression": "!device.allowMultipleAllocations" } }] });
    let request = one(with(memory("4Gi"), exclusive));
    assert_eq!(harness.schedule_claim(request.clone()), "a d2");
    assert_eq!(harness.schedule_claim(request), NO_DEVICES);
}

#[test]
fn distinct_attribute_must_differ_between_all_devices() {
    let distinct = json!({ "constraints": [{ "distinctAttribute": "x.io/numa" }] });
    let devices = |count: usize| with(one(json!({ "count": count })), distinct.clone());
    let mut harness = Harness::new([pool("a", &[0, 0, 1, 0, 2])]);
    assert_eq!(harness.schedule_claim(devices(4)), NO_DEVICES);
    assert_eq!(harness.schedule_claim(devices(3)), "a d0 d2 d4");
}

#[test]
fn device_with_binding_conditions_is_tried_last_and_can_bind_to_its_node() {
    let attachable =
        json!({ "name": "late", "bindsToNode": true, "bindingConditions": ["Attached"] });
    let everywhere = json!({ "nodeName": null, "allNodes": true });
    let late = with(pool("fabric", &[]), json!({ "devices": [attachable] }));
    let slices = [late, pool("shelf", &[0])].map(|slice| with(slice, everywhere.clone()));
    let mut harness = Harness::new(slices);
    assert!(harness.schedule_claim(one(json!({}))).ends_with(" d0"));

    let pod = harness.pod(one(json!({})));
    let first = harness.place(&pod);
    assert!(first.ends_with(" late"), "{first}");
    for uid in ["x", "y", "z"] {
        assert_eq!(harness.place(&(*pod).clone().with_uid(uid).into()), first);
    }
}

fn gpu_pod(name: &str, resource: &str, count: i64) -> Arc<PodInfo> {
    let requests = Resources::new(100, 0).with(resource, count);
    Arc::new(PodInfo::new(name).with_requests(requests))
}

impl Harness {
    fn without(&self, pod: &PodInfo) -> Snapshot {
        let ended = SimulatedChange::Ended(pod.uid.clone());
        simulate(&mut plugins::kubernetes(), &self.cluster, [ended]).cluster
    }

    fn provide_gpus(&mut self) {
        let class =
            json!({ "metadata": { "name": "any" }, "spec": { "extendedResourceName": GPU } });
        store_class(&from_value(class).unwrap(), &mut self.cluster);
    }

    fn set_plugin_gpus(&mut self, node: &str, count: i64) {
        let allocatable = Resources::new(1_000, 1 << 30).with(GPU, count);
        self.cluster
            .set_node(NodeInfo::new(node).with_allocatable(allocatable));
    }
}

#[test]
fn extended_resource_comes_from_devices_only_where_the_node_has_none() {
    let mut harness = Harness::new([pool("a", &[0, 0]), pool("b", &[0, 0, 0])]);
    harness.set_plugin_gpus("a", 0);
    harness.set_plugin_gpus("b", 1);
    let first = gpu_pod("first", GPU, 2);
    assert_eq!(harness.place(&first), "3 Insufficient x.io/gpu.");

    harness.provide_gpus();
    assert_eq!(harness.place(&first), "a d0 d1");
    assert_eq!(harness.place(&gpu_pod("second", GPU, 1)), "b");
    let third = gpu_pod("third", GPU, 1);
    let full = "1 Insufficient x.io/gpu, 2 cannot allocate all claims.";
    assert_eq!(harness.place(&third), full);

    let implicit = gpu_pod("implicit", "deviceclass.resource.kubernetes.io/any", 3);
    assert_eq!(harness.place(&implicit), "b d0 d1 d2");
    harness.cluster = harness.without(&first);
    assert_eq!(harness.place(&third), "a d0");
}

#[test]
fn extended_resource_and_claims_get_different_devices() {
    let mut harness = Harness::new([pool("a", &[0, 0])]);
    harness.provide_gpus();
    let claim = harness.pod(one(json!({}))).device_claims[0].clone();
    let pod = |count| {
        Arc::new(
            (*gpu_pod("p", GPU, count))
                .clone()
                .with_device_claim(claim.clone()),
        )
    };
    assert!(harness.place(&pod(33)).contains("claim limit of 32"));
    assert_eq!(harness.place(&pod(2)), NO_DEVICES);
    assert_eq!(harness.place(&pod(1)), "a d0 d1");
}

#[test]
fn cached_rejection_ends_when_a_class_provides_the_resource() {
    let mut harness = Harness::new([pool("a", &[0])]);
    let mut scheduler = plugins::kubernetes();
    let pods = [gpu_pod("p", GPU, 1)];
    // The second attempt fills the cache.
    for _ in 0..2 {
        let Decision::Wait(why) = scheduler.schedule(&pods, &harness.cluster) else {
            panic!("no node has the resource");
        };
        let provided = |name: &str| Event::ExtendedResourceProvided(name.into());
        assert!(scheduler.may_help(&pods[0], &why, &provided(GPU)));
        assert!(!scheduler.may_help(&pods[0], &why, &provided("x.io/other")));
    }

    harness.provide_gpus();
    let a = harness.cluster.node("a").unwrap();
    assert_eq!(
        scheduler.schedule(&pods, &harness.cluster),
        Decision::Bind(a)
    );
}

#[test]
fn new_node_without_a_provided_resource_requeues_a_pod_that_lacked_cpu() {
    let mut harness = Harness::new([]);
    harness.provide_gpus();
    let requests = Resources::new(2_000, 0).with(GPU, 1);
    let pod = PodInfo::new("p").with_requests(requests);
    let mut scheduler = plugins::kubernetes();
    let why = scheduler.feasible(&pod, &harness.cluster).unwrap_err();

    let large = NodeInfo::new("d").with_allocatable(Resources::new(4_000, 1 << 30));
    assert!(scheduler.may_help(&pod, &why, &Event::NodeAdded(large.into())));
}

#[test]
fn resource_score_counts_the_devices_of_each_node() {
    for (strategy, expected) in [
        (ScoringStrategy::MostAllocated, "a"),
        (ScoringStrategy::LeastAllocated, "b"),
    ] {
        let mut harness = Harness::new([pool("a", &[0, 0, 1]), pool("b", &[0, 0, 0])]);
        harness.provide_gpus();
        assert_eq!(
            harness.schedule_claim(one(matching(1, "d.numa == 1"))),
            "a d2"
        );

        let fit = NodeResourcesFit::new(strategy, [(GPU.into(), 1)]);
        let mut scheduler = Framework::default().filter(DynamicResources).score(fit, 1);
        let node = harness.cluster.node(expected).unwrap();
        let decision = scheduler.schedule(&[gpu_pod("p", GPU, 1)], &harness.cluster);
        assert_eq!(decision, Decision::Bind(node), "{expected}");
    }
}
