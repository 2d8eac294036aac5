//! Validates the security contexts of pods and containers.
//!
//! Source: `ValidateSecurityContext` in `pkg/apis/core/validation/validation.go`.

use super::{profile, windows};
use crate::validation::{Errors, Field, Seen};

const MAX_SYSCTL_BYTES: usize = 253;
/// The names below `kernel` that belong to the IPC namespace.
const IPC_SYSCTLS: [&str; 10] = [
    "msg",
    "msgmax",
    "msgmnb",
    "msgmni",
    "sem",
    "shm",
    "shm_rmid_forced",
    "shmall",
    "shmmax",
    "shmmni",
];

/// Validates the security context in `spec`. `old` is the stored pod or template.
pub(super) fn of_pod(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let context = spec.get("securityContext");
    if spec.get("hostPID").flag() && spec.get("shareProcessNamespace").flag() {
        errors.invalid_as(
            &context.get("shareProcessNamespace"),
            true,
            "cannot be combined with hostPID",
        );
    }
    if context.is_empty() {
        return;
    }
    common(&context, errors);
    id(&context.get("fsGroup"), errors);
    context
        .get("supplementalGroups")
        .items()
        .for_each(|group| id(&group, errors));
    sysctls(&context.get("sysctls"), spec, errors);
    errors.optional_one_of(
        &context.get("fsGroupChangePolicy"),
        &["Always", "OnRootMismatch"],
    );
    errors.optional_one_of(
        &context.get("supplementalGroupsPolicy"),
        &["Merge", "Strict"],
    );
    // MountOption belongs to a feature that is off, except for objects that have the field.
    let had_policy = old.is_some_and(|old| {
        old.peek("spec.securityContext.seLinuxChangePolicy")
            .exists()
    });
    let policies: &[&str] = if had_policy {
        &["MountOption", "Recursive"]
    } else {
        &["Recursive"]
    };
    errors.optional_one_of(&context.get("seLinuxChangePolicy"), policies);
}

pub(super) fn of_container(context: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    common(context, errors);
    let proc_mount = context.get("procMount");
    errors.optional_one_of(&proc_mount, &["Default", "Unmasked"]);
    if proc_mount.is("Unmasked") && !spec.get("hostUsers").is_false() {
        errors.invalid(&proc_mount, "requires `hostUsers: false`");
    }
    if context.get("allowPrivilegeEscalation").is_false() {
        let detail = "cannot be combined with `allowPrivilegeEscalation: false`";
        if context.get("privileged").flag() {
            errors.invalid_as(context, "privileged", detail);
        }
        for capability in context
            .peek("capabilities.add")
            .each()
            .filter(|added| added.is("CAP_SYS_ADMIN"))
        {
            errors.invalid_as(context, capability.text(), detail);
        }
    }
}

fn common(context: &Field<'_>, errors: &mut Errors) {
    id(&context.get("runAsUser"), errors);
    id(&context.get("runAsGroup"), errors);
    profile::validate_fields(context, errors);
    windows::options(&context.get("windowsOptions"), errors);
}

/// Validates a user or group ID, if present.
pub(super) fn id(id: &Field<'_>, errors: &mut Errors) {
    errors.between(id, 0, i32::MAX.into());
}

fn sysctls(sysctls: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let mut names = Seen::new();
    for sysctl in sysctls.items() {
        let name = sysctl.get("name");
        let text = sysctl.peek("name").text();
        if let Some(shared) = host_namespace(&text).filter(|field| spec.get(field).flag()) {
            errors.invalid(
                &name,
                format!("would change the node itself in a pod with {shared}"),
            );
        }
        if !errors.require(&name) {
            continue;
        }
        if text.len() > MAX_SYSCTL_BYTES || !text.split(['.', '/']).all(is_sysctl_segment) {
            errors.invalid(&name, format!("must be a name like net.ipv4.tcp_syncookies, of at most {MAX_SYSCTL_BYTES} bytes"));
        } else if !names.insert(text) {
            errors.duplicate(&name);
        }
    }
}

fn is_sysctl_segment(segment: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    segment.starts_with(is_plain)
        && segment.ends_with(is_plain)
        && segment.chars().all(|c| is_plain(c) || "-_".contains(c))
}

/// Returns the field by which a pod shares the namespace of a sysctl with the host.
fn host_namespace(sysctl: &str) -> Option<&'static str> {
    let separator = sysctl.chars().find(|c| "./".contains(*c))?;
    match sysctl.split('*').next()?.split_once(separator)? {
        ("net", _) => Some("hostNetwork"),
        ("kernel", rest) if IPC_SYSCTLS.contains(&rest) => Some("hostIPC"),
        ("fs", rest) if rest.split_once(separator)?.0 == "mqueue" => Some("hostIPC"),
        _ => None,
    }
}
