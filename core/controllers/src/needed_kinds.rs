//! The kinds without which each controller cannot work.
//!
//! A controller waits for its caches, so one that watches a kind which is not served would never
//! run, and would fail the server's health check.

/// The kinds of each controller, as `PLURAL` or `PLURAL.GROUP`. Those that it only watches if they
/// are served are left out.
const NEEDED_KINDS: &[(&str, &str)] = &[
    ("bootstrap-signer-controller", "configmaps secrets"),
    (
        "certificatesigningrequest-approving-controller",
        "certificatesigningrequests.certificates.k8s.io nodes",
    ),
    (
        "certificatesigningrequest-cleaner-controller",
        "certificatesigningrequests.certificates.k8s.io",
    ),
    (
        "certificatesigningrequest-signing-controller",
        "certificatesigningrequests.certificates.k8s.io",
    ),
    (
        "clusterrole-aggregation-controller",
        "clusterroles.rbac.authorization.k8s.io",
    ),
    ("cronjob-controller", "cronjobs.batch jobs.batch"),
    (
        "daemonset-controller",
        "daemonsets.apps controllerrevisions.apps pods nodes",
    ),
    (
        "deployment-controller",
        "deployments.apps replicasets.apps pods",
    ),
    ("device-taint-eviction-controller", "pods"),
    (
        "disruption-controller",
        "poddisruptionbudgets.policy pods deployments.apps replicasets.apps statefulsets.apps \
         replicationcontrollers",
    ),
    ("endpoints-controller", "endpoints services pods"),
    (
        "endpointslice-controller",
        "endpointslices.discovery.k8s.io services pods nodes",
    ),
    (
        "endpointslice-mirroring-controller",
        "endpointslices.discovery.k8s.io services endpoints",
    ),
    ("ephemeral-volume-controller", "persistentvolumeclaims pods"),
    ("garbage-collector-controller", ""),
    ("horizontal-pod-autoscaler-controller", "pods"),
    ("job-controller", "jobs.batch pods"),
    // It spares the tokens that pods use.
    (
        "legacy-serviceaccount-token-cleaner-controller",
        "secrets pods",
    ),
    (
        "local-path-provisioner",
        "storageclasses.storage.k8s.io persistentvolumeclaims persistentvolumes nodes",
    ),
    ("namespace-controller", "namespaces"),
    ("node-ipam-controller", "nodes"),
    (
        "node-lifecycle-controller",
        "nodes pods leases.coordination.k8s.io",
    ),
    (
        "persistentvolume-attach-detach-controller",
        "volumeattachments.storage.k8s.io csidrivers.storage.k8s.io persistentvolumeclaims \
         persistentvolumes pods nodes",
    ),
    (
        "persistentvolume-binder-controller",
        "persistentvolumes persistentvolumeclaims storageclasses.storage.k8s.io",
    ),
    (
        "persistentvolume-expander-controller",
        "persistentvolumeclaims",
    ),
    (
        "persistentvolume-protection-controller",
        "persistentvolumes",
    ),
    (
        "persistentvolumeclaim-protection-controller",
        "persistentvolumeclaims pods",
    ),
    ("pod-garbage-collector-controller", "pods nodes"),
    ("podgroup-protection-controller", "pods"),
    (
        "replicaset-controller",
        "replicasets.apps deployments.apps pods",
    ),
    (
        "replicationcontroller-controller",
        "replicationcontrollers deployments.apps pods",
    ),
    ("resourceclaim-controller", "pods"),
    (
        "resourcequota-controller",
        "resourcequotas pods services persistentvolumeclaims",
    ),
    // It publishes the certificate for pods.
    (
        "root-ca-certificate-publisher-controller",
        "namespaces configmaps pods",
    ),
    ("service-cidr-controller", "services"),
    ("serviceaccount-controller", "serviceaccounts namespaces"),
    ("serviceaccount-token-controller", "serviceaccounts secrets"),
    (
        "statefulset-controller",
        "statefulsets.apps controllerrevisions.apps pods persistentvolumeclaims",
    ),
    ("taint-eviction-controller", "pods nodes"),
    ("token-cleaner-controller", "secrets"),
    ("ttl-after-finished-controller", "jobs.batch"),
    ("ttl-controller", "nodes"),
    (
        "volumeattributesclass-protection-controller",
        "volumeattributesclasses.storage.k8s.io persistentvolumeclaims persistentvolumes",
    ),
];

/// Returns the kinds that the controller `name` needs.
pub(crate) fn of(name: &str) -> impl Iterator<Item = &'static str> {
    let entries = NEEDED_KINDS.iter().filter(move |(own, _)| *own == name);
    entries.flat_map(|(_, kinds)| kinds.split_whitespace())
}

/// Returns the kinds that some controller needs, and for whose group and plural `is_served` is
/// false.
pub(crate) fn unserved(
    is_served: impl Fn(&str, &str) -> bool,
) -> impl Iterator<Item = &'static str> {
    let all = NEEDED_KINDS.iter().map(|(_, kinds)| *kinds);
    all.flat_map(str::split_whitespace).filter(move |kind| {
        let (plural, group) = kind.split_once('.').unwrap_or((kind, ""));
        !is_served(group, plural)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_controller_lists_its_kinds() {
        let mut names = Vec::from_iter(crate::names());
        names.sort_unstable();

        let listed = Vec::from_iter(NEEDED_KINDS.iter().map(|(name, _)| *name));
        assert_eq!(listed, names);
    }
}
