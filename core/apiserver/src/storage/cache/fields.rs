//! The fields that selectors can match, which the cache locates when an object arrives.

use luthier_object::kinds::Kind;

/// A selectable field of a built-in resource.
#[derive(Debug)]
pub(super) struct Selectable {
    pub(super) name: &'static str,
    /// A top-level field, and its member or nothing.
    pub(super) path: (&'static str, &'static str),
    /// The value that is matched if the field is absent.
    pub(super) absent: &'static str,
}

const fn field(
    name: &'static str,
    path: (&'static str, &'static str),
    absent: &'static str,
) -> Selectable {
    Selectable { name, path, absent }
}

#[rustfmt::skip]
static FIELDS: &[(&str, &[Selectable])] = &[
    ("/pods", &[
        field("spec.nodeName", ("spec", "nodeName"), ""),
        field("spec.restartPolicy", ("spec", "restartPolicy"), ""),
        field("spec.schedulerName", ("spec", "schedulerName"), ""),
        field("spec.serviceAccountName", ("spec", "serviceAccountName"), ""),
        field("spec.hostNetwork", ("spec", "hostNetwork"), "false"),
        field("status.phase", ("status", "phase"), ""),
        field("status.podIP", ("status", "podIP"), ""),
        field("status.nominatedNodeName", ("status", "nominatedNodeName"), ""),
        // Kubernetes accepts this name, and gives it no value.
        field("status.podIPs", ("", ""), ""),
    ]),
    ("/events", &[
        field("involvedObject.kind", ("involvedObject", "kind"), ""),
        field("involvedObject.namespace", ("involvedObject", "namespace"), ""),
        field("involvedObject.name", ("involvedObject", "name"), ""),
        field("involvedObject.uid", ("involvedObject", "uid"), ""),
        field("involvedObject.apiVersion", ("involvedObject", "apiVersion"), ""),
        field("involvedObject.resourceVersion", ("involvedObject", "resourceVersion"), ""),
        field("involvedObject.fieldPath", ("involvedObject", "fieldPath"), ""),
        field("reason", ("reason", ""), ""),
        field("reportingComponent", ("reportingComponent", ""), ""),
        field("source", ("source", "component"), ""),
        field("type", ("type", ""), ""),
    ]),
    ("/namespaces", &[
        field("status.phase", ("status", "phase"), ""),
    ]),
    ("/nodes", &[
        field("spec.unschedulable", ("spec", "unschedulable"), "false"),
    ]),
    ("/replicationcontrollers", &[
        field("status.replicas", ("status", "replicas"), "0"),
    ]),
    ("/secrets", &[
        field("type", ("type", ""), ""),
    ]),
    ("/services", &[
        field("spec.clusterIP", ("spec", "clusterIP"), ""),
        field("spec.type", ("spec", "type"), ""),
    ]),
    ("batch/jobs", &[
        field("status.successful", ("status", "succeeded"), "0"),
    ]),
    ("certificates.k8s.io/certificatesigningrequests", &[
        field("spec.signerName", ("spec", "signerName"), ""),
    ]),
    ("resource.k8s.io/resourceslices", &[
        field("spec.nodeName", ("spec", "nodeName"), ""),
        field("spec.driver", ("spec", "driver"), ""),
    ]),
];

/// Returns the selectable fields of a built-in resource, besides name and namespace.
pub(super) fn fields_of(resource: &str) -> &'static [Selectable] {
    let found = FIELDS.iter().find(|(name, _)| *name == resource);
    found.map_or(&[], |(_, fields)| fields)
}

/// Returns whether one of `selectable` is a member of the top-level field `outer`.
pub(super) fn has_selectable_member(selectable: &[Selectable], outer: &[u8]) -> bool {
    selectable
        .iter()
        .any(|field| field.path.0.as_bytes() == outer && !field.path.1.is_empty())
}

/// Returns the name that [`Object::field`](super::Object::field) takes for a field in a selector of
/// `kind`. The error is the message for the client.
pub(crate) fn stored_field(resource: &str, kind: &Kind, name: &str) -> Result<String, String> {
    let unsupported = || unsupported(resource, &kind.kind, name);
    let has_own_fields = kind.custom || !fields_of(resource).is_empty();
    match name {
        "metadata.namespace" if has_own_fields && !kind.namespaced => Err(unsupported()),
        "metadata.name" | "metadata.namespace" => Ok(name.into()),
        _ if kind.custom => {
            let mut paths = kind
                .definition
                .iter()
                .flat_map(|definition| &definition.selectable);
            let is_declared = paths.any(|path| path.trim_start_matches('.') == name);
            is_declared.then(|| name.into()).ok_or_else(unsupported)
        }
        "spec.host" if resource == "/pods" => Ok("spec.nodeName".into()),
        _ if kind.group == "events.k8s.io" => {
            let stored = match name {
                "reportingController" => Some("reportingComponent".into()),
                "reason" | "type" => Some(name.into()),
                _ => name
                    .strip_prefix("regarding.")
                    .map(|member| format!("involvedObject.{member}")),
            };
            stored
                .filter(|name| check_selectable(resource, "", name).is_ok())
                .ok_or_else(unsupported)
        }
        _ => check_selectable(resource, &kind.kind, name).map(|()| name.into()),
    }
}

/// Checks that a built-in resource supports a field selector on `name`. The error is the message
/// for the client.
pub fn check_selectable(resource: &str, kind: &str, name: &str) -> Result<(), String> {
    let known = fields_of(resource);
    if matches!(name, "metadata.name" | "metadata.namespace")
        || known.iter().any(|f| f.name == name)
    {
        return Ok(());
    }
    Err(match known {
        [] => format!(
            r#""{name}" is not a known field selector: only "metadata.name", "metadata.namespace""#
        ),
        _ => unsupported(resource, kind, name),
    })
}

fn unsupported(resource: &str, kind: &str, name: &str) -> String {
    match resource {
        "batch/jobs" => format!("field label \"{name}\" not supported for {kind}"),
        "resource.k8s.io/resourceslices" => {
            format!("field label not supported for resource.k8s.io/v1, Kind={kind}: {name}")
        }
        _ => format!("field label not supported: {name}"),
    }
}
