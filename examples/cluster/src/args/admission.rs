//! The flags that select admission plugins. Source: `pkg/kubeapiserver/options/plugins.go`.

use crate::{
    Outcome,
    args::{access::DENY_EXTERNAL_IPS, envtest::KubeApiserver},
};

/// The plugins that run unless they are disabled.
const DEFAULT: [&str; 23] = [
    "NamespaceLifecycle",
    "LimitRanger",
    "ServiceAccount",
    "TaintNodesByCondition",
    "PodSecurity",
    "Priority",
    "DefaultTolerationSeconds",
    "DefaultStorageClass",
    "StorageObjectInUseProtection",
    "PersistentVolumeClaimResize",
    "RuntimeClass",
    "CertificateApproval",
    "CertificateSigning",
    "CertificateSubjectRestriction",
    "DefaultIngressClass",
    "PodTopologyLabels",
    "NodeDeclaredFeatureValidator",
    "PodResizeValidator",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionWebhook",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionWebhook",
    "ResourceQuota",
];

/// The plugin that runs only if it is enabled.
const OPTIONAL: &str = "NodeRestriction";

/// The plugins that do nothing, or nothing while their feature gates are off.
const IDLE: [&str; 5] = [
    "AlwaysAdmit",
    "ClusterTrustBundleAttest",
    "JobValidation",
    "PodGroupProtection",
    "PodGroupWorkloadExists",
];

/// The plugins that are off by default, and that Luthier lacks.
const ABSENT: [&str; 11] = [
    "AlwaysDeny",
    "AlwaysPullImages",
    "EventRateLimit",
    "ExtendedResourceToleration",
    "ImagePolicyWebhook",
    "LimitPodHardAntiAffinityTopology",
    "NamespaceAutoProvision",
    "NamespaceExists",
    "OwnerReferencesPermissionEnforcement",
    "PodNodeSelector",
    "PodTolerationRestriction",
];

/// Parses a plugin that `luthier server` is to enable. Naming one that is always on has no effect.
pub(crate) fn available_name(name: &str) -> Result<String, &'static str> {
    let available = [&DEFAULT[..], &[OPTIONAL, DENY_EXTERNAL_IPS], &IDLE].concat();
    if name.is_empty() || available.contains(&name) {
        Ok(name.to_owned())
    } else {
        Err("expected DenyServiceExternalIPs, NodeRestriction or a default plugin of Kubernetes")
    }
}

/// Returns the plugins of the API server that must not run.
pub(crate) fn disabled(args: &KubeApiserver) -> Outcome<Vec<&'static str>> {
    let enabled = names(&args.enable_admission_plugins, "--enable-admission-plugins")?;
    let disabled = names(
        &args.disable_admission_plugins,
        "--disable-admission-plugins",
    )?;
    for name in &enabled {
        if ABSENT.contains(name) {
            return Err(format!("--enable-admission-plugins: Luthier has no plugin {name}").into());
        }
        if disabled.contains(name) {
            return Err(format!("the admission plugin {name} is both enabled and disabled").into());
        }
    }

    let mut off = Vec::from_iter(DEFAULT.into_iter().filter(|name| disabled.contains(name)));
    if !enabled.contains(&OPTIONAL) {
        off.push(OPTIONAL);
    }
    Ok(off)
}

/// Returns the names in a flag's list, if Kubernetes has all of them.
fn names<'a>(given: &'a [String], flag: &str) -> Outcome<Vec<&'a str>> {
    let known = [&DEFAULT[..], &[OPTIONAL, DENY_EXTERNAL_IPS], &IDLE, &ABSENT].concat();
    let names = Vec::from_iter(
        given
            .iter()
            .map(String::as_str)
            .filter(|name| !name.is_empty()),
    );
    match names.iter().find(|name| !known.contains(name)) {
        Some(name) => Err(format!("{flag}: unknown plugin {name:?}").into()),
        None => Ok(names),
    }
}
