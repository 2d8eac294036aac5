//! The flags that select admission plugins. Source: `pkg/kubeapiserver/options/plugins.go`.

use super::InvalidValue;
use crate::{
    Outcome,
    args::{
        access::{DENY_EXTERNAL_IPS, OWNER_REFERENCES},
        envtest::KubeApiserver,
    },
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

/// The plugins that Luthier has, and that are off by default in every command.
const ADDITIONAL: [&str; 2] = [DENY_EXTERNAL_IPS, OWNER_REFERENCES];

/// The plugin whose check NamespaceLifecycle includes.
const NAMESPACE_EXISTS: &str = "NamespaceExists";

const VALIDATING_POLICY: &str = "a ValidatingAdmissionPolicy can take its place";
const MUTATING_POLICY: &str = "a MutatingAdmissionPolicy can take its place";

/// The plugins that are off by default and that Luthier lacks, each with a remedy.
const ABSENT: [(&str, &str); 10] = [
    ("AlwaysDeny", VALIDATING_POLICY),
    ("AlwaysPullImages", MUTATING_POLICY),
    (
        "EventRateLimit",
        "a FlowSchema can limit the writers of Events",
    ),
    ("ExtendedResourceToleration", MUTATING_POLICY),
    (
        "ImagePolicyWebhook",
        "a validating webhook can take its place",
    ),
    ("LimitPodHardAntiAffinityTopology", VALIDATING_POLICY),
    (
        "NamespaceAutoProvision",
        "create each namespace before its objects",
    ),
    (NAMESPACE_EXISTS, "NamespaceLifecycle includes its check"),
    ("PodNodeSelector", MUTATING_POLICY),
    ("PodTolerationRestriction", MUTATING_POLICY),
];

/// Parses a plugin that `luthier server` is to enable. Naming one that is always on has no effect.
pub(crate) fn available_name(name: &str) -> Result<String, InvalidValue> {
    if name.is_empty() || name == NAMESPACE_EXISTS || is_available(name) {
        return Ok(name.to_owned());
    }
    Err(match ABSENT.iter().find(|(absent, _)| *absent == name) {
        Some((_, remedy)) => InvalidValue::new(format!("Luthier has no plugin {name}; {remedy}")),
        None => "expected DenyServiceExternalIPs, OwnerReferencesPermissionEnforcement, \
                 NodeRestriction or a default plugin of Kubernetes"
            .into(),
    })
}

/// Returns the plugins that the flags of the API server enable by name.
pub(crate) fn enabled(args: &KubeApiserver) -> &[String] {
    let only = args.admission_control.as_ref();
    only.unwrap_or(&args.enable_admission_plugins)
}

/// Returns the plugins of the API server that must not run.
pub(crate) fn disabled(args: &KubeApiserver) -> Outcome<Vec<&'static str>> {
    let is_complete = args.admission_control.is_some();
    let flag = if is_complete {
        "--admission-control"
    } else {
        "--enable-admission-plugins"
    };
    let enabled = names(enabled(args), flag)?;
    let disabled = names(
        &args.disable_admission_plugins,
        "--disable-admission-plugins",
    )?;
    if let Some(name) = enabled.iter().find(|name| disabled.contains(name)) {
        return Err(format!("the admission plugin {name} is both enabled and disabled").into());
    }

    let mut off = DEFAULT.to_vec();
    off.retain(|name| disabled.contains(name) || is_complete && !enabled.contains(name));
    if !enabled.contains(&OPTIONAL) {
        off.push(OPTIONAL);
    }

    for (name, remedy) in ABSENT {
        let is_included = name == NAMESPACE_EXISTS && !off.contains(&"NamespaceLifecycle");
        if enabled.contains(&name) && !is_included {
            return Err(format!("{flag}: Luthier has no plugin {name}; {remedy}").into());
        }
    }
    Ok(off)
}

fn is_available(name: &str) -> bool {
    [&DEFAULT[..], &[OPTIONAL], &ADDITIONAL, &IDLE]
        .concat()
        .contains(&name)
}

/// Returns the names in a flag's list, if Kubernetes has all of them.
fn names<'a>(given: &'a [String], flag: &str) -> Outcome<Vec<&'a str>> {
    let is_known =
        |name: &str| is_available(name) || ABSENT.iter().any(|(absent, _)| *absent == name);
    let names = Vec::from_iter(
        given
            .iter()
            .map(String::as_str)
            .filter(|name| !name.is_empty()),
    );
    match names.iter().find(|name| !is_known(name)) {
        Some(name) => Err(format!("{flag}: unknown plugin {name:?}").into()),
        None => Ok(names),
    }
}
