//! Validates the security contexts of pods and containers.

use super::{
    field::{Errors, Field},
    internal, name,
    volume::local_path,
};
use std::collections::BTreeSet;

const MAX_ID: i64 = i32::MAX as i64;

fn ids(context: &Field<'_>, fields: &[&str], errors: &mut Errors) {
    for field in fields {
        let id = context.get(field);
        if let Some(number) = id.number() {
            errors.faults(&id, name::between(number, 0, MAX_ID));
        }
    }
}

fn optional(context: &Field<'_>, field: &str, supported: &[&str], errors: &mut Errors) {
    let value = context.get(field);
    if value.exists() && !supported.contains(&&*value.text()) {
        errors.not_supported(&value, supported);
    }
}

pub(super) fn container(context: &Field<'_>, host_users: bool, errors: &mut Errors) {
    if !context.exists() {
        return;
    }
    ids(context, &["runAsUser", "runAsGroup"], errors);
    optional(context, "procMount", &["Default", "Unmasked"], errors);
    let mount = context.get("procMount");
    if host_users && mount.text() == "Unmasked" {
        errors.invalid(&mount, "`hostUsers` must be false to use `Unmasked`");
    }
    seccomp(&context.get("seccompProfile"), errors);
    let escalation = context.get("allowPrivilegeEscalation");
    if escalation.exists() && !escalation.flag() {
        let shown = || internal::show(context, "core.SecurityContext");
        if context.get("privileged").flag() {
            let detail = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
            errors.invalid_as(context, shown(), detail);
        }
        let capabilities = context.get("capabilities");
        let added = capabilities.get("add");
        if added.texts().iter().any(|c| c == "CAP_SYS_ADMIN") {
            let detail = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            errors.invalid_as(context, shown(), detail);
        }
    }
    windows(&context.get("windowsOptions"), errors);
    app_armor(&context.get("appArmorProfile"), errors);
}

/// Validates a pod's security context. `spec` has `hostPID` and the related fields.
pub(super) fn pod(context: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let share = spec.get("shareProcessNamespace");
    if share.flag() && spec.get("hostPID").flag() {
        let path = format!("{}.shareProcessNamespace", context.path());
        let detail = "ShareProcessNamespace and HostPID cannot both be enabled";
        errors.invalid(&share.called(&path), detail);
    }
    if !context.exists() {
        return;
    }
    ids(context, &["fsGroup", "runAsUser", "runAsGroup"], errors);
    for group in context.get("supplementalGroups").items() {
        let number = group.number().unwrap_or(0);
        errors.faults(&group, name::between(number, 0, MAX_ID));
    }
    let mut seen = BTreeSet::new();
    for sysctl in context.get("sysctls").items() {
        let name = sysctl.get("name");
        let text = name.text();
        if text.is_empty() {
            errors.required(&name, "");
        } else if text.len() > 253 || !is_sysctl(&text) {
            let part = "[a-z0-9]([-_a-z0-9]*[a-z0-9])?";
            errors.invalid(
                &name,
                format!("must have at most 253 characters and match regex ^({part}[\\./])*{part}$"),
            );
        } else if seen.contains(&*text) {
            errors.duplicate(&name);
        }
        let first = text.split(['.', '/']).next().unwrap_or_default();
        let dotted = text.replace('/', ".");
        let of_ipc = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."]
            .iter()
            .any(|prefix| dotted.starts_with(prefix));
        if spec.get("hostNetwork").flag() && first == "net" {
            errors.invalid(&name, "may not be specified when 'hostNetwork' is true");
        } else if spec.get("hostIPC").flag() && of_ipc {
            errors.invalid(&name, "may not be specified when 'hostIPC' is true");
        }
        seen.insert(text.into_owned());
    }
    optional(
        context,
        "fsGroupChangePolicy",
        &["Always", "OnRootMismatch"],
        errors,
    );
    optional(
        context,
        "supplementalGroupsPolicy",
        &["Merge", "Strict"],
        errors,
    );
    optional(
        context,
        "seLinuxChangePolicy",
        &["MountOption", "Recursive"],
        errors,
    );
    seccomp(&context.get("seccompProfile"), errors);
    windows(&context.get("windowsOptions"), errors);
    app_armor(&context.get("appArmorProfile"), errors);
}

fn is_sysctl(text: &str) -> bool {
    let good = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    text.split(['.', '/']).all(|part| {
        let bytes = part.as_bytes();
        bytes.first().is_some_and(|b| good(*b))
            && bytes.last().is_some_and(|b| good(*b))
            && bytes.iter().all(|b| good(*b) || b"-_".contains(b))
    })
}

const PROFILES: [&str; 3] = ["Localhost", "RuntimeDefault", "Unconfined"];

fn seccomp(profile: &Field<'_>, errors: &mut Errors) {
    if !profile.exists() {
        return;
    }
    let (kind, local) = (profile.get("type"), profile.get("localhostProfile"));
    match &*kind.text() {
        "" => errors.required(&kind, "type is required when seccompProfile is set"),
        known if PROFILES.contains(&known) => {}
        _ => errors.not_supported(&kind, &PROFILES),
    }
    match (&*kind.text(), local.exists()) {
        ("Localhost", false) => {
            errors.required(&local, "must be set when seccomp type is Localhost");
        }
        ("Localhost", true) => local_path(&local, errors),
        (_, true) => {
            let shown = internal::show(profile, "core.SeccompProfile");
            errors.invalid_as(
                &local,
                shown,
                "can only be set when seccomp type is Localhost",
            );
        }
        _ => {}
    }
}

fn app_armor(profile: &Field<'_>, errors: &mut Errors) {
    if !profile.exists() {
        return;
    }
    let (kind, local) = (profile.get("type"), profile.get("localhostProfile"));
    match &*kind.text() {
        "Localhost" => {
            let text = local.text();
            if text.trim().is_empty() && text.trim() == text {
                errors.required(&local, "must be set when AppArmor type is Localhost");
            } else if text.trim() != text {
                errors.invalid(&local, "must not be padded with whitespace");
            }
            if text.len() > 4095 {
                errors.too_long(&local, 4095);
            }
        }
        "RuntimeDefault" | "Unconfined" => {
            if local.exists() {
                errors.invalid(&local, "can only be set when AppArmor type is Localhost");
            }
        }
        "" => errors.required(&kind, "type is required when appArmorProfile is set"),
        _ => errors.not_supported(&kind, &PROFILES),
    }
}

fn windows(options: &Field<'_>, errors: &mut Errors) {
    let spec_name = options.get("gmsaCredentialSpecName");
    if spec_name.exists() {
        errors.faults(&spec_name, name::subdomain(&spec_name.text()));
    }
    let spec = options.get("gmsaCredentialSpec");
    if spec.exists() && spec.is_empty() {
        errors.invalid(&spec, "gmsaCredentialSpec cannot be an empty string");
    } else if spec.text().len() > 64 * 1024 {
        errors.invalid(&spec, "gmsaCredentialSpec size must be under 64 KiB");
    }
    let user = options.get("runAsUserName");
    if user.exists() && user.is_empty() {
        errors.invalid(&user, "runAsUserName cannot be an empty string");
    } else if user.text().chars().any(char::is_control) {
        errors.invalid(&user, "runAsUserName cannot contain control characters");
    } else if user.text().matches('\\').count() > 1 {
        errors.invalid(
            &user,
            "runAsUserName cannot contain more than one backslash",
        );
    }
}
