//! Parses the manifest of a static pod, and applies the defaults that the API server would.
//!
//! Source: `pkg/kubelet/config/common.go`.

use super::validation;
use crate::{
    agent::capacity,
    spec::{MIRROR_ANNOTATION, SOURCE_ANNOTATION, UID_BYTES, quantity},
};
use k8s_openapi::{
    api::core::v1::{Container, Pod, Toleration},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use luthier_env::hex;
use luthier_object::{limits::MAX_VALUES, wire::read_manifests};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

/// Returns the pod that a file defines on the node `node_name`, and a warning for each unknown
/// field. Its UID depends on the pod's fields and the node, and not on formatting or comments.
///
/// # Errors
/// The file is not one valid Pod in YAML or JSON, or refers to an object in the API.
pub(super) fn parse(bytes: &[u8], node_name: &str) -> Result<(Pod, Vec<String>), String> {
    let mut document = decode(bytes)?;
    if document["apiVersion"] != "v1" || document["kind"] != "Pod" {
        return Err("expected apiVersion: v1 and kind: Pod".to_owned());
    }
    quote_quantities(&mut document["spec"], false);
    let given = pod_of(&document).map_err(|e| format!("{}: {e}", faulty_field(&document)))?;
    let mut warnings = Vec::new();
    find_unknown_fields(&document["spec"], &json!(given.spec), "spec", &mut warnings);

    let ObjectMeta {
        name,
        namespace,
        labels,
        annotations,
        ..
    } = given.metadata;
    let name = name
        .filter(|name| !name.is_empty())
        .ok_or("metadata.name: required")?;
    let namespace = namespace.filter(|name| !name.is_empty());
    let mut pod = Pod {
        metadata: ObjectMeta {
            name: Some(format!("{name}-{}", node_name.to_lowercase())),
            namespace: namespace.or_else(|| Some("default".to_owned())),
            labels,
            annotations,
            ..ObjectMeta::default()
        },
        spec: given.spec,
        ..Pod::default()
    };
    // Hashed before the defaults, so that a release with other defaults restarts no pod.
    let hash = digest(
        &SHA256,
        &serde_json::to_vec(&pod).map_err(|e| e.to_string())?,
    );
    let uid = hex(&hash.as_ref()[..UID_BYTES]);
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.remove(MIRROR_ANNOTATION);
    annotations.insert(SOURCE_ANNOTATION.to_owned(), "file".to_owned());
    annotations.insert("kubernetes.io/config.hash".to_owned(), uid.clone());
    pod.metadata.uid = Some(uid);
    validation::check(&pod)?;
    apply_defaults(&mut pod, node_name);
    Ok((pod, warnings))
}

fn decode(bytes: &[u8]) -> Result<Value, String> {
    let text = luthier_env::decode_text(bytes).map_err(|e| e.to_string())?;
    let documents = read_manifests(&text, MAX_VALUES).map_err(|e| e.to_string())?;
    match <[Value; 1]>::try_from(documents) {
        Ok([document]) => Ok(document),
        Err(all) => Err(format!("expected one Pod, found {} documents", all.len())),
    }
}

/// Turns numbers such as `cpu: 0.5` into the strings that a `Quantity` is read from.
fn quote_quantities(value: &mut Value, is_quantity: bool) {
    match value {
        Value::Number(number) if is_quantity => *value = number.to_string().into(),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| quote_quantities(item, false)),
        Value::Object(fields) => {
            for (name, value) in fields {
                let names = ["requests", "limits", "overhead", "sizeLimit", "divisor"];
                quote_quantities(value, is_quantity || names.contains(&name.as_str()));
            }
        }
        _ => {}
    }
}

/// Returns the path of a field that cannot be deserialized, which serde's errors lack. At each
/// level it keeps one child with which the document still fails.
fn faulty_field(document: &Value) -> String {
    let (mut document, mut pointer, mut path) = (document.clone(), String::new(), String::new());
    loop {
        let children: Vec<_> = match document.pointer(&pointer) {
            Some(Value::Object(fields)) => (fields.iter())
                .map(|(name, value)| {
                    (
                        name.replace('/', "~1"),
                        format!(".{name}"),
                        json!({name: value}),
                    )
                })
                .collect(),
            Some(Value::Array(items)) => (items.iter().enumerate())
                .map(|(index, item)| ("0".to_owned(), format!("[{index}]"), json!([item])))
                .collect(),
            _ => Vec::new(),
        };
        let faulty = children.into_iter().find_map(|(token, step, alone)| {
            *document.pointer_mut(&pointer)? = alone;
            pod_of(&document).is_err().then_some((token, step))
        });
        let Some((token, step)) = faulty else {
            return path.trim_start_matches('.').to_owned();
        };
        pointer.extend(["/", &token]);
        path.push_str(&step);
    }
}

/// Decodes through text, as the informers do. Decoding the `Value` would compile a second decoder
/// for every type within a pod.
fn pod_of(document: &Value) -> Result<Pod, String> {
    serde_json::from_str(&document.to_string()).map_err(|error| {
        // The position is not one in the file.
        let position = format!(" at line {} column {}", error.line(), error.column());
        error.to_string().trim_end_matches(&position).to_owned()
    })
}

fn find_unknown_fields(given: &Value, parsed: &Value, path: &str, warnings: &mut Vec<String>) {
    if parsed.is_null() && !given.is_null() {
        return warnings.push(format!("{path}: unknown field, which has no effect"));
    }
    for (name, value) in given.as_object().into_iter().flatten() {
        find_unknown_fields(value, &parsed[name], &format!("{path}.{name}"), warnings);
    }
    for (index, item) in given.as_array().into_iter().flatten().enumerate() {
        find_unknown_fields(item, &parsed[index], &format!("{path}[{index}]"), warnings);
    }
}

/// Sets the fields whose absence the kubelet does not already read as their default.
fn apply_defaults(pod: &mut Pod, node_name: &str) {
    let spec = pod.spec.get_or_insert_default();
    spec.node_name = Some(node_name.to_owned());
    let toleration = Toleration {
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        ..Toleration::default()
    };
    let tolerations = spec.tolerations.get_or_insert_default();
    if !tolerations.contains(&toleration) {
        tolerations.push(toleration);
    }
    for container in spec
        .init_containers
        .iter_mut()
        .flatten()
        .chain(&mut spec.containers)
    {
        apply_container_defaults(container, spec.host_network == Some(true));
    }
    for volume in spec.volumes.iter_mut().flatten() {
        if let Some(image) = &mut volume.image {
            image
                .pull_policy
                .get_or_insert_with(|| pull_policy(image.reference.as_deref()));
        } else if json!(volume) == json!({"name": volume.name}) {
            volume.empty_dir.get_or_insert_default();
        }
    }
    let requested = capacity::requests(pod);
    if let Some(resources) = &mut pod.spec.get_or_insert_default().resources {
        for (name, limit) in resources.limits.iter().flatten() {
            let sum = requested
                .get(name)
                .filter(|_| name == "cpu" || name == "memory");
            let request = sum.map_or(limit.clone(), |sum| quantity::from_units(name, *sum));
            resources
                .requests
                .get_or_insert_default()
                .entry(name.clone())
                .or_insert(request);
        }
    }
}

fn apply_container_defaults(container: &mut Container, host_network: bool) {
    let image = container.image.as_deref();
    container
        .image_pull_policy
        .get_or_insert_with(|| pull_policy(image));
    let resources = container.resources.get_or_insert_default();
    for (name, limit) in resources.limits.iter().flatten() {
        let requests = resources.requests.get_or_insert_default();
        requests
            .entry(name.clone())
            .or_insert_with(|| limit.clone());
    }
    for port in container
        .ports
        .iter_mut()
        .flatten()
        .filter(|_| host_network)
    {
        port.host_port.get_or_insert(port.container_port);
    }
}

/// Returns `Always` for the tag `latest`, which a name without tag and digest implies.
fn pull_policy(image: Option<&str>) -> String {
    let last = image
        .and_then(|image| image.rsplit('/').next())
        .unwrap_or_default();
    let name = last.split('@').next().unwrap_or_default();
    let is_latest = !last.contains(':') || name.ends_with(":latest");
    if is_latest { "Always" } else { "IfNotPresent" }.to_owned()
}
