//! Tests of the resolution of environment variables.

use super::*;
use serde_json::{Value, from_value, json};

fn references() -> References {
    let map = json!({"metadata": {"name": "m"}, "data": {"a": "1", "b=": "never", "c": "3"}});
    let secret = json!({"metadata": {"name": "s"}, "data": {"pw": "aGk="}});
    let service = |namespace: &str, name: &str, ip: &str| {
        let ports = json!([{"port": 80, "name": "web"}, {"port": 53, "protocol": "UDP"}]);
        Arc::new(
            from_value(json!({"metadata": {"name": name, "namespace": namespace},
                "spec": {"clusterIP": ip, "ports": ports}}))
            .unwrap(),
        )
    };
    References {
        config_maps: [("m".into(), Some(Arc::new(from_value(map).unwrap())))].into(),
        secrets: [("s".into(), Some(Arc::new(from_value(secret).unwrap())))].into(),
        services: vec![
            service("default", "kubernetes", "10.96.0.1"),
            service("default", "other", "10.96.0.2"),
            service("ns", "my-db", "10.96.0.3"),
            service("ns", "headless", "None"),
        ],
        host_ips: vec!["192.0.2.1".parse().unwrap()],
        pod_ips: vec!["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()],
        allocatable: [("cpu".into(), Quantity("4".into()))].into(),
    }
}
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

fn run(container: Value, links: bool) -> Result<BTreeMap<String, String>, String> {
    let mut container = container;
    container["name"] = json!("c");
    let pod: Pod = from_value(json!({
        "metadata": {"name": "p", "namespace": "ns", "labels": {"app": "x", "q": "a\"b\n"}},
        "spec": {"nodeName": "n1", "enableServiceLinks": links, "containers": [container]}
    }))
    .unwrap();
    let c = &pod.spec.as_ref().unwrap().containers[0];
    let all = environment(&pod, c, &references()).map_err(|e| e.to_string())?;
    let map: BTreeMap<_, _> = all.iter().cloned().collect();
    assert_eq!(map.len(), all.len(), "a variable name is duplicated");
    Ok(map)
}

#[test]
fn later_variables_expand_and_override_earlier_ones() {
    let env = run(
        json!({
            "envFrom": [{"configMapRef": {"name": "m"}, "prefix": "M_"}, {"secretRef": {"name": "s"}},
                {"configMapRef": {"name": "none", "optional": true}}],
            "env": [
                {"name": "early", "value": "$(late)"},
                {"name": "late", "value": "$(M_a)-$(pw)-$$(pw)-$(KUBERNETES_SERVICE_HOST)"},
                {"name": "M_c", "value": "mine"},
                {"name": "twice", "value": "1"},
                {"name": "twice", "value": "$(twice)2"},
                {"name": "empty"}
            ]
        }),
        false,
    )
    .unwrap();
    for (name, value) in [
        ("early", "$(late)"),
        ("late", "1-hi-$(pw)-10.96.0.1"),
        ("M_c", "mine"),
        ("twice", "12"),
        ("empty", ""),
    ] {
        assert_eq!(env[name], value, "{name}");
    }
    assert!(!env.keys().any(|k| k.contains('=')));
}

#[test]
fn values_come_from_fields_resources_and_keys() {
    let from = |from: Value| {
        let env = json!({"env": [{"name": "X", "valueFrom": from}],
            "resources": {"limits": {"memory": "64Mi"}}});
        run(env, false).map(|env| env.get("X").cloned())
    };
    let key = |kind: &str, name: &str, key: &str, optional: bool| {
        from(json!({kind: {"name": name, "key": key, "optional": optional}}))
    };
    let some = |text: &str| Ok(Some(text.to_owned()));
    for (path, value) in [
        ("metadata.name", "p"),
        ("metadata.labels['app']", "x"),
        ("metadata.labels['none']", ""),
        ("metadata.labels", "app=\"x\"\nq=\"a\\\"b\\n\""),
        ("spec.nodeName", "n1"),
        ("status.podIP", "10.0.0.1"),
        ("status.podIPs", "10.0.0.1,fd00::1"),
        ("status.hostIP", "192.0.2.1"),
    ] {
        assert_eq!(
            from(json!({"fieldRef": {"fieldPath": path}})),
            some(value),
            "{path}"
        );
    }
    assert!(from(json!({"fieldRef": {"fieldPath": "spec.containers"}})).is_err());
    for (resource, divisor, value) in [
        ("limits.memory", "1Mi", "64"),
        ("requests.memory", "1", "67108864"),
        ("limits.cpu", "1m", "4000"),
        ("requests.cpu", "1", "0"),
    ] {
        let at = json!({"resourceFieldRef": {"resource": resource, "divisor": divisor}});
        assert_eq!(from(at), some(value), "{resource}");
    }
    assert_eq!(key("configMapKeyRef", "m", "a", false), some("1"));
    assert_eq!(key("secretKeyRef", "s", "pw", false), some("hi"));
    assert_eq!(key("secretKeyRef", "s", "no", true), Ok(None));
    assert_eq!(key("configMapKeyRef", "no", "a", true), Ok(None));
    assert!(
        key("configMapKeyRef", "no", "a", false)
            .unwrap_err()
            .contains("not found")
    );
    assert!(
        key("secretKeyRef", "s", "no", false)
            .unwrap_err()
            .contains("key no")
    );
}

#[test]
fn service_variables_use_docker_link_names() {
    let env = run(json!({}), true).unwrap();
    for (name, value) in [
        ("KUBERNETES_SERVICE_HOST", "10.96.0.1"),
        ("KUBERNETES_SERVICE_PORT", "80"),
        ("MY_DB_SERVICE_HOST", "10.96.0.3"),
        ("MY_DB_SERVICE_PORT_WEB", "80"),
        ("MY_DB_PORT", "tcp://10.96.0.3:80"),
        ("MY_DB_PORT_53_UDP", "udp://10.96.0.3:53"),
        ("MY_DB_PORT_53_UDP_ADDR", "10.96.0.3"),
    ] {
        assert_eq!(env[name], value, "{name}");
    }
    assert!(!env.contains_key("OTHER_SERVICE_HOST") && !env.contains_key("HEADLESS_SERVICE_HOST"));
    assert!(!run(json!({}), false).unwrap().contains_key("MY_DB_PORT"));
}

#[test]
fn variables_that_double_each_other_are_refused_at_the_size_limit() {
    let doubled = json!({"name": "A", "value": "x$(A)$(A)"});
    let error = run(json!({"env": vec![doubled; 60]}), false).unwrap_err();
    assert!(error.contains("exceed 6 MiB"), "{error}");
}

#[test]
fn unset_or_zero_limit_is_the_allocatable_amount_except_for_huge_pages() {
    let variables = ["limits.cpu", "limits.memory", "limits.hugepages-2Mi"].map(|resource| {
        let from = json!({"resourceFieldRef": {"containerName": "", "resource": resource}});
        json!({"name": resource, "valueFrom": from})
    });
    let container = json!({"name": "c", "env": variables, "resources": {"limits": {"cpu": "0"}}});
    let allocatable = json!({"cpu": "4", "memory": "1Ki", "hugepages-2Mi": "8Mi"});
    let refs = References {
        allocatable: from_value(allocatable).unwrap(),
        ..References::default()
    };

    let env = environment(&Pod::default(), &from_value(container).unwrap(), &refs).unwrap();
    let values: Vec<_> = env.iter().map(|(_, value)| value).collect();
    assert_eq!(values, ["4", "1024", "0"]);
}
