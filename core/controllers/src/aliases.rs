//! The names and aliases that kube-controller-manager's `--controllers` flag accepts.
//!
//! Source: `cmd/kube-controller-manager/names/controller_names.go`.

/// Kubernetes controllers that Luthier does not implement. Disabling one is not an error.
const ABSENT: &[&str] = &[
    "kube-apiserver-serving-clustertrustbundle-publisher-controller",
    "podcertificaterequest-cleaner-controller",
    "resourcepoolstatusrequest-controller",
    "selinux-warning-controller",
    "storage-version-migrator-controller",
    "storageversion-garbage-collector-controller",
    "validatingadmissionpolicy-status-controller",
];

/// Legacy names that are not simply the current name without `-controller`.
const ALIASES: &[(&str, &str)] = &[
    ("attachdetach", "persistentvolume-attach-detach"),
    ("bootstrapsigner", "bootstrap-signer"),
    ("csrapproving", "certificatesigningrequest-approving"),
    ("csrcleaner", "certificatesigningrequest-cleaner"),
    ("csrsigning", "certificatesigningrequest-signing"),
    ("endpoint", "endpoints"),
    ("endpointslicemirroring", "endpointslice-mirroring"),
    ("garbagecollector", "garbage-collector"),
    ("horizontalpodautoscaling", "horizontal-pod-autoscaler"),
    (
        "legacy-service-account-token-cleaner",
        "legacy-serviceaccount-token-cleaner",
    ),
    ("nodeipam", "node-ipam"),
    ("nodelifecycle", "node-lifecycle"),
    ("podgc", "pod-garbage-collector"),
    ("pv-protection", "persistentvolume-protection"),
    ("pvc-protection", "persistentvolumeclaim-protection"),
    ("resource-claim-controller", "resourceclaim"),
    ("root-ca-cert-publisher", "root-ca-certificate-publisher"),
    ("storage-version-gc", "storageversion-garbage-collector"),
    ("svm", "storage-version-migrator"),
    ("tokencleaner", "token-cleaner"),
];

/// Returns whether `word` is the name of a controller or an alias of it.
pub(crate) fn refers_to(word: &str, controller: &str) -> bool {
    let alias = ALIASES.iter().find(|(alias, _)| *alias == word);
    let short = alias.map_or(word, |(_, short)| short);
    word == controller || controller.strip_suffix("-controller") == Some(short)
}

/// Returns whether `word` refers to a controller that only Kubernetes has.
pub(crate) fn is_absent(word: &str) -> bool {
    ABSENT.iter().any(|controller| refers_to(word, controller))
}
