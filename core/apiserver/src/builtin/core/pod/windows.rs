//! Validates the fields that depend on a pod's operating system.
//!
//! Source: `validateWindows` in `pkg/apis/core/validation/validation.go`.

use super::each_container;
use crate::validation::{Errors, Field, name};

/// The fields of either security context that only Linux has.
const LINUX_ONLY: [&str; 16] = [
    "allowPrivilegeEscalation",
    "appArmorProfile",
    "capabilities",
    "fsGroup",
    "fsGroupChangePolicy",
    "privileged",
    "procMount",
    "readOnlyRootFilesystem",
    "runAsGroup",
    "runAsUser",
    "seLinuxChangePolicy",
    "seLinuxOptions",
    "seccompProfile",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "sysctls",
];
const HOST_PROCESS: &str = "securityContext.windowsOptions.hostProcess";
const MAX_CREDENTIAL_SPEC_BYTES: usize = 64 << 10;
const MAX_DOMAIN_BYTES: usize = 255;
const MAX_NETBIOS_CHARS: usize = 15;
const MAX_USER_BYTES: usize = 104;

pub(super) fn operating_system(spec: &Field<'_>, errors: &mut Errors) {
    let name = spec.dig("os.name");
    let (detail, of_spec, of_context): (_, &[&str], &[&str]) = match &*name.text() {
        "linux" => ("cannot be set for a linux pod", &[], &["windowsOptions"]),
        "windows" => (
            "cannot be set for a windows pod",
            &["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"],
            &LINUX_ONLY,
        ),
        "" => return errors.required(&name, ""),
        _ => {
            return errors.not_supported(&name.reported_at(&spec.get("os")), &["linux", "windows"]);
        }
    };
    for field in of_spec {
        errors.forbid(&spec.get(field), detail);
    }
    let mut check = |owner: &Field<'_>| {
        for field in of_context {
            errors.forbid(&owner.get("securityContext").get(field), detail);
        }
    };
    check(spec);
    each_container(spec, &mut check);
}

pub(super) fn host_processes(spec: &Field<'_>, errors: &mut Errors) {
    let of_pod = spec.peek(HOST_PROCESS);
    let mut any = false;
    let mut all = true;
    each_container(spec, &mut |container| {
        let own = container.dig(HOST_PROCESS);
        if of_pod.exists() && own.exists() && own.flag() != of_pod.flag() {
            errors.invalid(&own, "must equal the pod's hostProcess");
        }
        let is_host_process = own.present().unwrap_or(of_pod).flag();
        any |= is_host_process;
        all &= is_host_process;
    });
    if any && !all {
        errors.invalid_as(
            spec,
            "",
            "hostProcess must be set for all containers or for none",
        );
    }
    if any && !spec.get("hostNetwork").flag() {
        errors.invalid_as(
            &spec.get("hostNetwork"),
            false,
            "hostProcess containers need the host's network",
        );
    }
}

pub(super) fn options(options: &Field<'_>, errors: &mut Errors) {
    errors.optional_format(&options.get("gmsaCredentialSpecName"), name::subdomain);
    let credentials = options.get("gmsaCredentialSpec");
    if credentials.exists() && !(1..=MAX_CREDENTIAL_SPEC_BYTES).contains(&credentials.text().len())
    {
        errors.invalid(
            &credentials,
            format!("must have 1 to {MAX_CREDENTIAL_SPEC_BYTES} bytes"),
        );
    }
    errors.optional_format(&options.get("runAsUserName"), account_name);
}

fn account_name(text: &str) -> name::Faults {
    if text.contains(|c: char| c.is_ascii_control()) || text.matches('\\').count() > 1 {
        return vec![r"must be USER or DOMAIN\USER, without control characters".into()];
    }
    let (domain, user) = text
        .split_once('\\')
        .map_or((None, text), |(domain, user)| (Some(domain), user));
    let reserved = r#""/:;|=,+*?<>@[]"#;
    let faults = [
        (
            domain.is_some_and(|domain| domain.len() > MAX_DOMAIN_BYTES),
            format!("the domain must have at most {MAX_DOMAIN_BYTES} bytes"),
        ),
        (
            domain.is_some_and(|domain| !is_domain(domain)),
            "the domain must be a NetBIOS or DNS name".into(),
        ),
        (
            user.len() > MAX_USER_BYTES,
            format!("the user must have at most {MAX_USER_BYTES} bytes"),
        ),
        (
            user.trim_matches(['.', ' ']).is_empty(),
            "the user needs a character other than dot and space".into(),
        ),
        (
            user.contains(|c| reserved.contains(c)),
            format!("the user must not contain any of {reserved}"),
        ),
    ];
    faults
        .into_iter()
        .filter_map(|(applies, fault)| applies.then_some(fault))
        .collect()
}

fn is_domain(domain: &str) -> bool {
    let is_netbios = (1..=MAX_NETBIOS_CHARS).contains(&domain.chars().count())
        && !domain.starts_with('.')
        && !domain.contains(['/', ':', '*', '?', '"', '<', '>', '|']);
    is_netbios || domain.to_ascii_lowercase().split('.').all(name::is_label)
}
