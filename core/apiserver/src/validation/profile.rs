//! Requires the legacy seccomp and AppArmor annotations of a pod to agree with its fields.
//!
//! Pod Security reads only the seccomp annotations before version 1.19, and a node reads the field.

use super::field::{Errors, Field};
use crate::preparation::APP_ARMOR;

const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";

/// Validates a new pod, or a template.
pub(super) fn annotations_match(pod: &Field<'_>, errors: &mut Errors) {
    let (metadata, spec) = (pod.get("metadata"), pod.get("spec"));
    let notes = metadata.get("annotations");
    if notes.is_empty() {
        return;
    }
    let (shared, os) = (spec.get("securityContext"), spec.get("os"));
    let (seccomp, note) = (shared.get("seccompProfile"), notes.get(SECCOMP_POD));
    compare("seccomp", &note, &seccomp, errors);
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            let (name, context) = (container.get("name"), container.get("securityContext"));
            let key = format!("{SECCOMP_CONTAINER}{}", name.text());
            let seccomp = context.get("seccompProfile");
            compare("seccomp", &notes.get(&key), &seccomp, errors);
            if os.get("name").text() == "windows" {
                continue;
            }
            let (key, own) = (
                format!("{APP_ARMOR}{}", name.text()),
                context.get("appArmorProfile"),
            );
            // An inherited profile is reported at the container.
            let path = own.path();
            let inherited = shared.get("appArmorProfile").called(&path);
            let profile = if own.exists() { &own } else { &inherited };
            compare("apparmor", &notes.get(&key), profile, errors);
        }
    }
}

fn compare(module: &str, note: &Field<'_>, profile: &Field<'_>, errors: &mut Errors) {
    if !note.exists() {
        return;
    }
    let (text, kind, local) = (
        note.text(),
        profile.get("type"),
        profile.get("localhostProfile"),
    );
    let named = text.strip_prefix("localhost/");
    let same_type = match &*kind.text() {
        "Unconfined" => text == "unconfined",
        "RuntimeDefault" => {
            text == "runtime/default" || module == "seccomp" && text == "docker/default"
        }
        "Localhost" => named.is_some(),
        _ => return,
    };
    if !same_type {
        errors.forbidden(
            &kind,
            format!("{module} type in annotation and field must match"),
        );
    } else if named.is_some_and(|name| local.text() != name) {
        errors.forbidden(
            &local,
            format!("{module} profile in annotation and field must match"),
        );
    }
}
