//! A stand-in for cert-manager: a Secret for each Certificate, and the `caBundle` that its
//! annotations ask for. All certificates come from the run's authority.
//!
//! Source: cert-manager's `pkg/controller/cainjector`.

use super::object::{Object, group_of};
use k8s_openapi::ByteString;
use luthier_testing::{Result, TestCluster};
use serde_json::{Value, json};

const GROUP: &str = "cert-manager.io";
const INJECTION_ANNOTATIONS: [&str; 2] = [
    "cert-manager.io/inject-ca-from",
    "cert-manager.io/inject-ca-from-secret",
];

/// Returns whether only a cluster with cert-manager's definitions accepts `object`.
pub(super) fn needs_definition(object: &Value) -> bool {
    group_of(object) == GROUP
}

pub(super) fn is_definition(object: &Object) -> bool {
    object.is_definition() && object.text("/spec/group") == GROUP
}

/// Returns the Secret that `object` asks for, if it is a Certificate.
pub(super) fn secret_for(
    cluster: &TestCluster,
    object: &Object,
    namespace: &str,
) -> Result<Option<Object>> {
    let name = object.text("/spec/secretName");
    if object.group() != GROUP || object.kind() != "Certificate" || name.is_empty() {
        return Ok(None);
    }
    let hosts = object
        .list("/spec/dnsNames")
        .iter()
        .chain(object.list("/spec/ipAddresses"));
    let mut hosts = Vec::from_iter(hosts.filter_map(Value::as_str));
    if hosts.is_empty() {
        hosts.push(object.name());
    }
    let issued = cluster.issue_certificate(hosts);
    let issued = issued.map_err(|why| format!("{}: cannot issue {object}: {why}", object.place))?;

    let template = &object.value["spec"]["secretTemplate"];
    let metadata = json!({
        "namespace": object.namespace_or(namespace),
        "name": name,
        "labels": template["labels"],
        "annotations": template["annotations"],
    });
    let mut secret = Object::pattern(object.place.clone(), "v1", "Secret", metadata);
    secret.value["type"] = json!("kubernetes.io/tls");
    secret.value["stringData"] = json!({
        "tls.crt": issued.chain_pem,
        "tls.key": issued.key_pem,
        "ca.crt": cluster.authority_pem(),
    });
    Ok(Some(secret))
}

/// Sets each `caBundle` of `object`, if an annotation asks for that.
pub(super) fn inject_authority(cluster: &TestCluster, object: &mut Value) {
    let annotations = object
        .pointer("/metadata/annotations")
        .unwrap_or(&Value::Null);
    if !INJECTION_ANNOTATIONS
        .iter()
        .any(|key| annotations[key].is_string())
    {
        return;
    }
    let holders = match object["kind"].as_str().unwrap_or_default() {
        "APIService" => Vec::from_iter(object.get_mut("spec")),
        "CustomResourceDefinition" => {
            Vec::from_iter(object.pointer_mut("/spec/conversion/webhook/clientConfig"))
        }
        _ => {
            let webhooks = object.get_mut("webhooks").and_then(Value::as_array_mut);
            let webhooks = webhooks.into_iter().flatten();
            webhooks
                .filter_map(|it| it.get_mut("clientConfig"))
                .collect()
        }
    };
    let bundle = ByteString(cluster.authority_pem().into());
    for holder in holders.into_iter().filter(|it| it.is_object()) {
        holder["caBundle"] = json!(bundle);
    }
}
