//! Admission and resize on a simulated node with 4 processors, in virtual time.

use crate::{admission::placement, agent::capacity, spec::sysctls::AllowList, test_node::TestNode};
use k8s_openapi::api::core::v1::Node;
use luthier_runtime::{ContainerRuntime, Feature, Program};
use serde_json::{Value, from_value, json};
use std::time::Duration;

const RUNNING: &str = "Running ready c#0:runs";

/// Starts a node on which `host:` programs have no runtime features, and other images have all.
fn test_node() -> TestNode {
    TestNode::new(1, |runtime| {
        let runtime = runtime.with_features("host:", [] as [Feature; 0]);
        runtime.with_programs(|c| match c.image.as_str() {
            "job" => Program::new().with_exit(Duration::from_secs(3), 0),
            "stubborn" => Program::new().with_stop(None),
            _ => Program::new(),
        })
    })
}

fn pod(name: &str, image: &str, mut spec: Value, mut container: Value) -> Value {
    (container["name"], container["image"]) = (json!("c"), json!(image));
    spec["containers"] = json!([container]);
    json!({"metadata": {"name": name}, "spec": spec})
}

fn with_cpus(name: &str, image: &str, cpus: &str) -> Value {
    let container = json!({"resources": {"requests": {"cpu": cpus}}});
    pod(name, image, json!({"restartPolicy": "Never"}), container)
}

fn status(node: &TestNode, name: &str) -> Value {
    json!(node.get(name).unwrap().status)
}

#[tokio::test(start_paused = true)]
async fn unsupported_or_unfitting_pod_fails_with_reason_field_and_event() {
    let context = |context: Value| json!({"securityContext": context});
    let sysctl = |name: &str| context(json!({"sysctls": [{"name": name, "value": "1"}]}));
    let requests = |requests: Value| json!({"resources": {"requests": requests}});
    let limits = |limits: Value| json!({"resources": {"limits": limits}});
    let (none, unsupported) = (|| json!({}), super::UNSUPPORTED);
    let default = json!({"type": "RuntimeDefault"});
    #[rustfmt::skip]
    let cases = [
        (json!({"os": {"name": "windows"}}), none(), "PodOSNotSupported", "spec.os.name"),
        (json!({"nodeSelector": {"a": "b"}}), none(), "NodeAffinity", "spec.nodeSelector[a]"),
        (sysctl("kernel.sem"), none(), "SysctlForbidden", "not allowlisted"),
        (sysctl("net/ipv4/tcp_rmem"), none(), "SysctlForbidden", "host net"),
        (json!({"overhead": {"cpu": "1"}}), requests(json!({"cpu": "3001m"})), "OutOfcpu", "requested: 4001"),
        (requests(json!({"memory": "1Ti"})), none(), "OutOfmemory", "memory"),
        (none(), requests(json!({"memory": "1e999"})), "OutOfmemory", "memory"),
        (none(), requests(json!({"ephemeral-storage": "1Ti"})), "OutOfephemeral-storage", "storage"),
        (none(), requests(json!({"hugepages-2Mi": "2Mi"})), "OutOfhugepages-2Mi", "capacity: 0"),
        (context(json!({"appArmorProfile": default})), none(), "AppArmor", "appArmorProfile"),
        (context(json!({"supplementalGroupsPolicy": "Strict"})), none(), "SupplementalGroupsPolicyNotSupported", "supplementalGroupsPolicy"),
        (limits(json!({"memory": "1Gi"})), none(), unsupported, "spec.resources.limits"),
        (context(json!({"seccompProfile": default})), none(), unsupported, "spec.securityContext.seccompProfile"),
        (none(), context(json!({"capabilities": {"drop": ["ALL"]}})), unsupported, "spec.containers[c].securityContext.capabilities.drop"),
        (none(), context(json!({"readOnlyRootFilesystem": true})), unsupported, "readOnlyRootFilesystem"),
        (none(), context(json!({"procMount": "Unmasked"})), unsupported, "procMount"),
        (none(), limits(json!({"cpu": "1"})), unsupported, "limits.cpu"),
        (none(), json!({"volumeDevices": [{"name": "v", "devicePath": "/d"}]}), unsupported, "volumeDevices"),
    ];
    for (spec, container, reason, names) in cases {
        let node = test_node();
        node.add(pod("a", "host:/bin/sh", spec, container));
        node.after(60.0).await;
        let status = status(&node, "a");
        assert_eq!(
            [&status["phase"], &status["reason"]],
            ["Failed", reason],
            "{status}"
        );
        assert!(
            status["message"].as_str().unwrap().contains(names),
            "{status}"
        );
        assert!(
            matches!(&node.events()[..], [one] if one.starts_with(reason) && one.contains(names))
        );
        assert!(node.runtime.views().await.unwrap().is_empty());
        assert_eq!(node.writes(), 1);
        node.delete("a", 30);
        node.after(1.0).await;
        assert_eq!(node.summary("a"), "gone");
    }
}

#[tokio::test(start_paused = true)]
async fn app_armor_annotation_is_held_against_the_runtime() {
    let node = test_node();
    for (name, profile) in [("a", "localhost/x"), ("b", "unconfined")] {
        let mut pod = pod(name, "host:/bin/sh", json!({}), json!({}));
        let key = format!("{}c", crate::spec::security::APP_ARMOR_ANNOTATION);
        pod["metadata"]["annotations"] = json!({key: profile});
        node.add(pod);
    }
    node.after(1.0).await;
    assert_eq!(status(&node, "a")["reason"], "AppArmor");
    assert_eq!(node.summary("b"), RUNNING);
}

#[tokio::test(start_paused = true)]
async fn unprivileged_container_without_app_armor_profile_gets_the_runtimes_default() {
    let node = TestNode::new(1, |runtime| {
        runtime.with_programs(|c| {
            if format!("{:?}", c.app_armor).to_lowercase() == c.image {
                Program::new()
            } else {
                Program::new().with_cannot_run("another profile")
            }
        })
    });
    for (name, expected, context) in [
        ("a", "runtimedefault", json!({})),
        ("b", "unconfined", json!({"privileged": true})),
        (
            "c",
            "unconfined",
            json!({"appArmorProfile": {"type": "Unconfined"}}),
        ),
    ] {
        node.add(pod(
            name,
            expected,
            json!({}),
            json!({"securityContext": context}),
        ));
        node.after(1.0).await;
        assert_eq!(node.summary(name), RUNNING);
    }
}

#[tokio::test(start_paused = true)]
async fn overridden_empty_or_ineffective_fields_do_not_refuse_a_pod() {
    let node = test_node();
    let spec = json!({"shareProcessNamespace": true, "securityContext": {
        "seccompProfile": {"type": "RuntimeDefault"},
        "seLinuxOptions": {"level": "s0"},
        "sysctls": [{"name": "kernel.msgmax", "value": "1"}]
    }});
    let container = json!({"resources": {"requests": {"example.test/unlisted": "1"}}, "securityContext": {
        "seccompProfile": {"type": "Unconfined"}, "capabilities": {"add": []}, "privileged": false
    }});
    node.add(pod("a", "host:/bin/sh", spec, container));
    node.after(1.0).await;
    assert_eq!(node.summary("a"), RUNNING);
    let warning = "FieldHasNoEffect: spec.securityContext.seLinuxOptions.level";
    assert!(node.events()[0].starts_with(warning), "{:?}", node.events());
}

#[tokio::test(start_paused = true)]
async fn later_containers_and_images_are_checked_without_failing_the_pod() {
    let node = test_node();
    let read_only = json!({"securityContext": {"readOnlyRootFilesystem": true}});
    node.add(pod("a", "web", json!({}), read_only.clone()));
    node.after(1.0).await;
    let debug = pod("", "host:/bin/sh", json!({}), read_only)["spec"]["containers"].take();
    node.update("a", |spec| {
        spec["ephemeralContainers"] = debug;
        spec["ephemeralContainers"][0]["name"] = json!("debug");
    });
    node.after(1.0).await;
    assert_eq!(node.summary("a"), RUNNING);
    let waiting = &status(&node, "a")["ephemeralContainerStatuses"][0]["state"]["waiting"];
    assert!(
        waiting["message"]
            .as_str()
            .unwrap()
            .contains("readOnlyRootFilesystem")
    );
    node.update("a", |spec| {
        spec["containers"][0]["image"] = json!("host:/bin/sh");
    });
    node.after(2.0).await;
    assert_eq!(node.summary("a"), "Running c#0:CreateContainerConfigError");
}

#[tokio::test(start_paused = true)]
async fn pods_are_admitted_in_creation_order() {
    let node = test_node();
    for (name, second) in [("a", 3), ("b", 1), ("c", 4), ("d", 2)] {
        let mut pod = with_cpus(name, "web", "2");
        pod["metadata"]["creationTimestamp"] = json!(format!("2026-01-01T00:00:0{second}Z"));
        node.add(pod);
    }
    node.after(2.0).await;
    assert_eq!(
        ["a", "b", "c", "d"].map(|name| node.summary(name)),
        ["Failed", RUNNING, "Failed", RUNNING]
    );
}

#[tokio::test(start_paused = true)]
async fn pod_beyond_the_count_or_with_a_host_port_in_use_fails() {
    let node = test_node();
    let on = |name, ip: &str, protocol: &str| {
        let port = json!({"containerPort": 80, "hostPort": 80, "hostIP": ip, "protocol": protocol});
        node.add(pod(name, "web", json!({}), json!({"ports": [port]})));
    };
    on("a", "192.0.2.1", "TCP");
    on("b", "192.0.2.2", "TCP");
    on("c", "192.0.2.1", "UDP");
    on("d", "0.0.0.0", "TCP");
    for i in 3..=1000 {
        node.add(pod(&format!("p{i}"), "web", json!({}), json!({})));
    }
    node.after(10.0).await;
    assert_eq!(
        ["a", "b", "c", "p999"].map(|name| node.summary(name)),
        [RUNNING; 4]
    );
    assert_eq!(status(&node, "d")["reason"], "NodePorts");
    assert_eq!(status(&node, "p1000")["reason"], "OutOfpods");
}

#[tokio::test(start_paused = true)]
async fn finished_deleted_or_terminating_predecessor_causes_no_rejection() {
    let mut node = test_node();
    node.add(with_cpus("finishes", "job", "4"));
    node.after(1.0).await;
    node.agent.env.kill();
    node.add(with_cpus("a", "stubborn", "4"));
    // The job exits while no agent is running to report it.
    node.after(5.0).await;
    node.restart_agent();
    node.after(1.0).await;
    assert_eq!(node.summary("a"), RUNNING);

    node.delete("a", 0);
    node.add(with_cpus("b", "stubborn", "4"));
    node.after(1.0).await;
    assert_eq!(node.summary("b"), RUNNING);

    node.delete("b", 10);
    node.add(with_cpus("c", "web", "4"));
    node.after(9.0).await;
    assert_eq!(node.summary("c"), "new");
    node.after(3.0).await;
    assert_eq!(node.summary("c"), RUNNING);
}

#[tokio::test(start_paused = true)]
async fn running_pod_that_would_now_be_refused_survives_a_restart() {
    let mut node = test_node();
    node.add(with_cpus("a", "web", "4"));
    node.after(1.0).await;
    let mut agent = (*node.agent).clone();
    agent.allocatable.clear();
    agent.policy.os = "other".into();
    node.agent = agent.into();
    node.restart_agent();
    node.after(60.0).await;
    assert_eq!(node.summary("a"), RUNNING);
}

#[tokio::test(start_paused = true)]
async fn rejections_of_one_controllers_pods_slow_down() {
    let node = test_node();
    let mut seconds = Vec::new();
    for i in 0..14 {
        let name = format!("p{i}");
        let mut pod = with_cpus(&name, "web", "5");
        pod["metadata"]["ownerReferences"] = json!([{
            "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true
        }]);
        node.add(pod);
        let begun = node.env.now();
        while node.summary(&name) != "Failed" {
            node.after(0.1).await;
        }
        seconds.push((node.env.now() - begun).as_secs());
    }
    assert_eq!(seconds[9..], [0, 1, 2, 4, 8]);
}

/// Returns the request in force, the allocated one, restarts and resize conditions.
fn resized(node: &TestNode, name: &str) -> String {
    let status = status(node, name);
    let c = &status["containerStatuses"][0];
    let (in_force, allocated) = (
        &c["resources"]["requests"]["cpu"],
        &c["allocatedResources"]["cpu"],
    );
    let conditions = status["conditions"].as_array().unwrap().iter();
    let resizes = conditions.filter(|c| c["type"].as_str().unwrap().starts_with("PodResize"));
    let reasons: Vec<_> = resizes.map(|c| &c["reason"]).collect();
    format!(
        "{in_force} {allocated} #{} {}",
        c["restartCount"],
        json!(reasons)
    )
    .replace('"', "")
}

async fn resize(node: &TestNode, name: &str, cpus: &str) -> String {
    node.update(name, |spec| {
        spec["containers"][0]["resources"]["requests"]["cpu"] = json!(cpus);
    });
    node.after(2.0).await;
    resized(node, name)
}

#[tokio::test(start_paused = true)]
async fn resize_is_applied_deferred_or_infeasible_and_the_status_shows_what_is_in_force() {
    let mut node = test_node();
    node.add(with_cpus("a", "web", "1"));
    node.add(with_cpus("other", "web", "2"));
    node.after(1.0).await;
    assert_eq!(resize(&node, "a", "2").await, "2 2 #0 []");
    assert_eq!(resize(&node, "a", "5").await, "2 2 #0 [Infeasible]");
    node.restart_agent();
    node.after(1.0).await;
    assert_eq!(resized(&node, "a"), "2 2 #0 [Infeasible]");
    assert_eq!(resize(&node, "a", "3").await, "2 2 #0 [Deferred]");
    node.delete("other", 30);
    node.after(7.0).await;
    assert_eq!(resized(&node, "a"), "3 3 #0 []");
    node.add(with_cpus("late", "web", "2"));
    node.after(1.0).await;
    assert_eq!(status(&node, "late")["reason"], "OutOfcpu");
}

#[tokio::test(start_paused = true)]
async fn resize_restarts_a_container_whose_policy_asks_for_it() {
    let node = test_node();
    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let container = json!({"resizePolicy": policy, "resources": {"requests": {"cpu": "1"}}});
    node.add(pod("a", "web", json!({}), container));
    node.after(1.0).await;
    assert_eq!(resize(&node, "a", "2").await, "2 2 #1 []");
}

#[tokio::test(start_paused = true)]
async fn resize_to_a_limit_that_the_runtime_lacks_is_infeasible() {
    let node = test_node();
    node.add(with_cpus("a", "host:/bin/sh", "1"));
    node.after(1.0).await;
    node.update("a", |spec| {
        spec["containers"][0]["resources"]["limits"] = json!({"memory": "1Gi"});
    });
    node.after(1.0).await;
    assert_eq!(resized(&node, "a"), "1 1 #0 [Infeasible]");
    assert!(status(&node, "a")["containerStatuses"][0]["resources"]["limits"].is_null());
}

#[test]
fn requests_are_the_peak_of_init_containers_sidecars_and_main_containers() {
    let c = |cpu: &str| json!({"name": cpu, "resources": {"requests": {"cpu": cpu}}});
    let mut sidecar = c("100m");
    sidecar["restartPolicy"] = json!("Always");
    let cpu = |init: Value| {
        let spec = json!({"initContainers": init, "containers": [c("200m"), c("300m")]});
        capacity::requests(&from_value(json!({"spec": spec})).unwrap())["cpu"]
    };
    assert_eq!(cpu(json!([sidecar, c("400m")])), 600);
    assert_eq!(cpu(json!([sidecar, c("700m")])), 800);
    assert_eq!(cpu(json!([c("700m"), sidecar])), 700);
}

#[test]
fn node_affinity_and_no_execute_taints_decide_placement() {
    let taints = json!([
        {"key": "soft", "effect": "NoSchedule"}, {"key": "hard", "value": "v", "effect": "NoExecute"}
    ]);
    let node =
        json!({"metadata": {"name": "n", "labels": {"size": "5"}}, "spec": {"taints": taints}});
    let node: Node = from_value(node).unwrap();
    let reason = |term: Value, toleration: Value| {
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{}, term]}});
        let spec = json!({"affinity": {"nodeAffinity": required}, "tolerations": [toleration]});
        let pod = from_value(pod("a", "web", spec, json!({}))).unwrap();
        placement::check(&pod, &node).err().map(|e| e.reason)
    };
    let all = || json!({"operator": "Exists"});
    for (key, operator, value, matches) in [
        ("size", "In", "5", true),
        ("size", "NotIn", "5", false),
        ("other", "NotIn", "5", true),
        ("other", "Exists", "", false),
        ("size", "DoesNotExist", "", false),
        ("size", "Gt", "4", true),
        ("size", "Lt", "5", false),
    ] {
        let term =
            json!({"matchExpressions": [{"key": key, "operator": operator, "values": [value]}]});
        assert_eq!(
            reason(term, all()).is_none(),
            matches,
            "{key} {operator} {value}"
        );
    }
    let by_name =
        json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n"]}]});
    assert_eq!(
        reason(by_name.clone(), json!({"key": "hard", "value": "v"})),
        None
    );
    for toleration in [
        json!({"key": "hard", "value": "w"}),
        json!({"operator": "Exists", "effect": "NoSchedule"}),
    ] {
        assert_eq!(
            reason(by_name.clone(), toleration).unwrap(),
            "TaintToleration"
        );
    }
}

#[test]
fn sysctl_pattern_outside_a_namespace_is_rejected() {
    for pattern in ["*", "kernel.*", "vm.swappiness", "net.*.x", ""] {
        assert!(
            AllowList::new("6.1", &[pattern.into()]).is_err(),
            "{pattern}"
        );
    }
    assert!(AllowList::new("6.1", &["net/core/*".into(), "kernel.sem".into()]).is_ok());
}
