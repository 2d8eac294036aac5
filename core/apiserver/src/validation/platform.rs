//! Rejects the fields of a pod that its `spec.os` does not have.
//!
//! Pod Security depends on this: `restricted` does not check the capabilities, seccomp profile or
//! privilege escalation of a Windows pod.

use super::field::{Errors, Field};

/// The fields of a pod's security context that only Linux has.
const LINUX_POD_FIELDS: [&str; 11] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
/// The fields of a container's security context that only Linux has.
const LINUX_CONTAINER_FIELDS: [&str; 10] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];
const NOT_ON_WINDOWS: &str = "cannot be set for a windows pod";
const NOT_ON_LINUX: &str = "windows options cannot be set for a linux pod";

pub(super) fn fields(spec: &Field<'_>, errors: &mut Errors) {
    let os = spec.get("os");
    let (of_pod, of_container, detail): (&[&str], &[&str], _) = match &*os.get("name").text() {
        "linux" => (&["windowsOptions"], &["windowsOptions"], NOT_ON_LINUX),
        "windows" => {
            namespaces(spec, errors);
            (&LINUX_POD_FIELDS, &LINUX_CONTAINER_FIELDS, NOT_ON_WINDOWS)
        }
        _ => return,
    };
    let mut forbid = |owner: &Field<'_>, names: &[&str]| {
        let context = owner.get("securityContext");
        for name in names {
            let value = context.get(name);
            if value.exists() && !(*name == "sysctls" && value.is_empty()) {
                errors.forbidden(&value, detail);
            }
        }
    };
    forbid(spec, of_pod);
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            forbid(&container, of_container);
        }
    }
}

/// Rejects the settings for Linux namespaces.
fn namespaces(spec: &Field<'_>, errors: &mut Errors) {
    for name in ["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"] {
        let value = spec.get(name);
        let is_set = match name {
            "hostPID" | "hostIPC" => value.flag(),
            _ => value.exists(),
        };
        if is_set {
            errors.forbidden(&value, NOT_ON_WINDOWS);
        }
    }
}
