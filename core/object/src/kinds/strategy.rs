//! The per-kind strategies for writes and deletions. Kubernetes does not publish them, so they are
//! listed here.

/// The behaviour of a kind on writes and deletions, like a REST strategy in Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Strategy {
    /// Whether PUT creates a missing object.
    pub create_on_update: bool,
    /// Whether PUT without a `resourceVersion` is accepted.
    pub unconditional_update: bool,
    /// Whether `metadata.generation` counts changes of the spec.
    pub generation: bool,
    /// Whether DELETE returns the object instead of a Status.
    pub returns_deleted: bool,
}

/// Group, resource and flags: `c` create on update, `u` unconditional update, `g` generation, `d`
/// returns the deleted object.
const ROWS: [(&str, &str, &str); 60] = [
    ("", "configmaps", "u"),
    ("", "endpoints", "cu"),
    ("", "events", "cu"),
    ("", "limitranges", "cu"),
    ("", "namespaces", "ud"),
    ("", "nodes", "u"),
    ("", "persistentvolumeclaims", "ud"),
    ("", "persistentvolumes", "ud"),
    ("", "pods", "ugd"),
    ("", "podtemplates", "ugd"),
    ("", "replicationcontrollers", "ug"),
    ("", "resourcequotas", "ud"),
    ("", "secrets", "u"),
    ("", "serviceaccounts", "ud"),
    ("", "services", "cud"),
    (
        "admissionregistration.k8s.io",
        "mutatingadmissionpolicies",
        "g",
    ),
    (
        "admissionregistration.k8s.io",
        "mutatingadmissionpolicybindings",
        "g",
    ),
    (
        "admissionregistration.k8s.io",
        "mutatingwebhookconfigurations",
        "g",
    ),
    (
        "admissionregistration.k8s.io",
        "validatingadmissionpolicies",
        "g",
    ),
    (
        "admissionregistration.k8s.io",
        "validatingadmissionpolicybindings",
        "g",
    ),
    (
        "admissionregistration.k8s.io",
        "validatingwebhookconfigurations",
        "g",
    ),
    ("apiextensions.k8s.io", "customresourcedefinitions", "g"),
    ("apiregistration.k8s.io", "apiservices", ""),
    ("apps", "controllerrevisions", "u"),
    ("apps", "daemonsets", "ug"),
    ("apps", "deployments", "ug"),
    ("apps", "replicasets", "ug"),
    ("apps", "statefulsets", "ug"),
    ("autoscaling", "horizontalpodautoscalers", "u"),
    ("batch", "cronjobs", "ug"),
    ("batch", "jobs", "ug"),
    ("certificates.k8s.io", "certificatesigningrequests", "u"),
    ("coordination.k8s.io", "leases", "c"),
    ("discovery.k8s.io", "endpointslices", "ug"),
    ("events.k8s.io", "events", "cu"),
    ("flowcontrol.apiserver.k8s.io", "flowschemas", "ug"),
    (
        "flowcontrol.apiserver.k8s.io",
        "prioritylevelconfigurations",
        "ug",
    ),
    ("networking.k8s.io", "ingressclasses", "ug"),
    ("networking.k8s.io", "ingresses", "ug"),
    ("networking.k8s.io", "ipaddresses", "u"),
    ("networking.k8s.io", "networkpolicies", "ug"),
    ("networking.k8s.io", "servicecidrs", "u"),
    ("node.k8s.io", "runtimeclasses", "c"),
    ("policy", "poddisruptionbudgets", "g"),
    ("rbac.authorization.k8s.io", "clusterrolebindings", "cu"),
    ("rbac.authorization.k8s.io", "clusterroles", "cu"),
    ("rbac.authorization.k8s.io", "rolebindings", "cu"),
    ("rbac.authorization.k8s.io", "roles", "cu"),
    ("resource.k8s.io", "deviceclasses", "ugd"),
    ("resource.k8s.io", "resourceclaims", "ud"),
    ("resource.k8s.io", "resourceclaimtemplates", "ud"),
    ("resource.k8s.io", "resourceslices", "ugd"),
    ("scheduling.k8s.io", "podgroups", "u"),
    ("scheduling.k8s.io", "priorityclasses", "ug"),
    ("storage.k8s.io", "csidrivers", "d"),
    ("storage.k8s.io", "csinodes", "d"),
    ("storage.k8s.io", "csistoragecapacities", ""),
    ("storage.k8s.io", "storageclasses", "ud"),
    ("storage.k8s.io", "volumeattachments", "d"),
    ("storage.k8s.io", "volumeattributesclasses", "ud"),
];

/// The warnings for deprecated resources.
const DEPRECATED: [(&str, &str, &str, &str); 2] = [
    (
        "",
        "v1",
        "endpoints",
        "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    ),
    (
        "",
        "v1",
        "componentstatuses",
        "v1 ComponentStatus is deprecated in v1.19+",
    ),
];

impl super::Kind {
    /// Returns the deprecation warning for this version, if any.
    pub fn deprecation(&self) -> Option<&str> {
        if let Some(definition) = &self.definition {
            return definition.warning.as_deref();
        }
        let row = DEPRECATED
            .iter()
            .find(|row| (row.0, row.1, row.2) == (&*self.group, &*self.version, &*self.plural));
        row.map(|row| row.3)
    }
}

/// Returns the strategy of a built-in resource.
pub(super) fn of(group: &str, plural: &str) -> Strategy {
    let row = ROWS.iter().find(|row| row.0 == group && row.1 == plural);
    let has = |flag: char| row.is_some_and(|row| row.2.contains(flag));
    Strategy {
        create_on_update: has('c'),
        unconditional_update: has('u'),
        generation: has('g'),
        returns_deleted: has('d'),
    }
}
