//! A stand-in for cert-manager: a Secret for each Certificate, and the `caBundle` that its
//! annotations ask for. All certificates come from the run's authority.
//!
//! Source: cert-manager's `pkg/controller/cainjector`.

use super::{object::Object, scenario::Scenario, workload::Written};
use k8s_openapi::ByteString;
use luthier_testing::{Result, TestCluster};
use serde_json::{Value, json};

pub(super) const GROUP: &str = "cert-manager.io";
const INJECT_FROM_CERTIFICATE: &str = "cert-manager.io/inject-ca-from";
const INJECT_FROM_SECRET: &str = "cert-manager.io/inject-ca-from-secret";
const ALLOW_INJECTION: &str = "cert-manager.io/allow-direct-injection";
/// The empty bundles that manifests hold until one is injected. Kubebuilder has scaffolded a newline.
const PLACEHOLDER_BUNDLES: [&str; 2] = ["", "Cg=="];

/// Returns a Certificate for the Secret that the operator mounts for its webhooks, if nothing else
/// provides that. A project that is meant for the Operator Lifecycle Manager leaves it to that.
pub(super) fn missing_certificate(scenario: &Scenario) -> Option<Object> {
    let workload = scenario.workload.as_ref()?;
    let secret = workload.webhook_secret.as_ref()?;
    let namespace = workload.reference.namespace_or("");
    let neighbours = Vec::from_iter(scenario.written().filter(|it| it.namespace == namespace));
    let provides = |it: &Object| match it.kind() {
        "Secret" => it.name() == secret,
        "Certificate" => it.text("/spec/secretName") == secret,
        _ => false,
    };
    // A command may create any object.
    if neighbours.iter().any(|it| provides(it.object)) || scenario.commands().next().is_some() {
        return None;
    }

    let services = neighbours.iter().filter(|it| it.object.kind() == "Service");
    let hosts = services.map(|it| format!("{}.{namespace}.svc", it.object.name()));
    let place = workload.reference.place.clone();
    let metadata = json!({ "namespace": namespace, "name": secret });
    let mut certificate = Object::pattern(place, "cert-manager.io/v1", "Certificate", metadata);
    certificate.value["spec"] =
        json!({ "secretName": secret, "dnsNames": Value::from_iter(hosts) });
    Some(certificate)
}

/// Returns the Secret that `object` asks for, if it is a Certificate.
pub(super) fn secret_for(
    cluster: &TestCluster,
    object: &Object,
    namespace: &str,
) -> Result<Option<Object>> {
    let name = object.text("/spec/secretName");
    if !is_certificate(object) || name.is_empty() {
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

/// Returns whether an annotation of `object` names a Certificate that the run issues, or the Secret
/// of one if that allows it.
pub(super) fn asks_for_authority(scenario: &Scenario, object: &Value) -> bool {
    let annotations = &object["metadata"]["annotations"];
    let allows = |metadata: &Value| metadata["annotations"][ALLOW_INJECTION] == "true";
    let is_allowed_by_placeholder = || {
        scenario.written().any(|it| {
            let path = format!("{}/{}", it.namespace, it.object.name());
            it.object.kind() == "Secret"
                && annotations[INJECT_FROM_SECRET] == path
                && allows(&it.object.value["metadata"])
        })
    };

    let mut certificates = scenario.written().filter(|it| is_certificate(it.object));
    certificates.any(
        |Written {
             object, namespace, ..
         }| {
            let secret = object.text("/spec/secretName");
            annotations[INJECT_FROM_CERTIFICATE] == format!("{namespace}/{}", object.name())
                || annotations[INJECT_FROM_SECRET] == format!("{namespace}/{secret}")
                    && (allows(&object.value["spec"]["secretTemplate"])
                        || is_allowed_by_placeholder())
        },
    )
}

fn is_certificate(object: &Object) -> bool {
    object.group() == GROUP && object.kind() == "Certificate"
}

/// Sets each `caBundle` of `object`, if it [asks for that](asks_for_authority). With `fills_gaps`,
/// it also sets those that are missing.
pub(super) fn inject_authority(
    cluster: &TestCluster,
    scenario: &Scenario,
    object: &mut Value,
    fills_gaps: bool,
) {
    let is_asked = asks_for_authority(scenario, object);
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
        let is_missing = PLACEHOLDER_BUNDLES.contains(&holder["caBundle"].as_str().unwrap_or(""));
        if is_asked || fills_gaps && is_missing && holder["service"].is_object() {
            holder["caBundle"] = json!(bundle);
        }
    }
}
