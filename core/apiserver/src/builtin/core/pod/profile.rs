//! Seccomp and AppArmor profiles, as fields and as the annotations that preceded them.
//!
//! Sources: `validateSeccompProfileField` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/pod/strategy.go`.

use super::{each_container, volumes::descending_path};
use crate::{
    request::Request,
    validation::{Errors, Field},
};
use luthier_object::tree::Tree;

pub(super) const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// A container's name follows this prefix.
pub(super) const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// A container's name follows this prefix.
pub(super) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP_FIELD: &str = "securityContext.seccompProfile";
const APP_ARMOR_FIELD: &str = "securityContext.appArmorProfile";
const TYPES: [&str; 3] = ["Localhost", "RuntimeDefault", "Unconfined"];
const MAX_APP_ARMOR_NAME_BYTES: usize = 4095;

/// Returns the `type` and `localhostProfile` that an AppArmor annotation stands for.
pub(super) fn parse(annotation: &str) -> Option<(&'static str, &str)> {
    match annotation {
        "runtime/default" => Some(("RuntimeDefault", "")),
        "unconfined" => Some(("Unconfined", "")),
        other => Some(("Localhost", other.strip_prefix("localhost/")?)),
    }
}

/// Like [`parse`], for a seccomp annotation.
pub(super) fn parse_seccomp(annotation: &str) -> Option<(&'static str, &str)> {
    parse(if annotation == "docker/default" {
        "runtime/default"
    } else {
        annotation
    })
}

/// Validates the profiles of a security context.
pub(super) fn validate_fields(context: &Field<'_>, errors: &mut Errors) {
    for (field, is_seccomp) in [("seccompProfile", true), ("appArmorProfile", false)] {
        let Some(profile) = context.get(field).present() else {
            continue;
        };
        let (kind, name) = (profile.get("type"), profile.get("localhostProfile"));
        errors.one_of(&kind, &TYPES);
        if !kind.is("Localhost") {
            if name.exists() && (is_seccomp || kind.is_in(&TYPES)) {
                errors.invalid(&name, "requires the type Localhost");
            }
        } else if is_seccomp && name.exists() {
            descending_path(&name, &name.text(), errors);
        } else if errors.require(&name) {
            if !name.is(name.text().trim()) {
                errors.invalid(&name, "must not start or end with white space");
            }
            errors.max_bytes(&name, MAX_APP_ARMOR_NAME_BYTES);
        }
    }
}

/// Calls `visit` with each container that has an annotation with this prefix, and with the
/// annotation's key and value.
fn each_annotated(pod: &Field<'_>, prefix: &str, visit: &mut dyn FnMut(&Field<'_>, &str, &str)) {
    let annotations = pod.peek("metadata.annotations");
    if !annotations
        .entries()
        .any(|(key, _)| key.starts_with(prefix))
    {
        return;
    }
    let annotation = annotations.indexed();
    each_container(&pod.get("spec"), &mut |container| {
        let key = format!("{prefix}{}", container.get("name").text());
        if let Some(value) = annotation(&key).present() {
            visit(container, &key, &value.text());
        }
    });
}

/// Like [`each_annotated`], for the seccomp annotations of the spec and of its containers.
fn each_seccomp(pod: &Field<'_>, visit: &mut dyn FnMut(&Field<'_>, &str, &str)) {
    if let Some(value) = pod.peek("metadata.annotations").get(POD_SECCOMP).present() {
        visit(&pod.get("spec"), POD_SECCOMP, &value.text());
    }
    each_annotated(pod, SECCOMP, visit);
}

/// Returns the field in which a profile differs from a parsed annotation.
fn difference(profile: &Field<'_>, annotation: Option<(&str, &str)>) -> Option<&'static str> {
    match annotation.filter(|(kind, _)| profile.get("type").is(kind)) {
        None => Some("type"),
        Some(("Localhost", name)) if !profile.get("localhostProfile").is(name) => {
            Some("localhostProfile")
        }
        Some(_) => None,
    }
}

/// Rejects the profiles of a pod or template that its annotations contradict.
pub(super) fn annotations_match(pod: &Field<'_>, errors: &mut Errors) {
    let mut compare = |profile: &Field<'_>, key: &str, annotation: Option<(&str, &str)>| {
        if let Some(field) =
            difference(profile, annotation).filter(|_| profile.get("type").is_in(&TYPES))
        {
            errors.forbidden(
                &profile.get(field),
                format!("must match the annotation {key}"),
            );
        }
    };
    each_seccomp(pod, &mut |owner, key, value| {
        compare(&owner.dig(SECCOMP_FIELD), key, parse_seccomp(value));
    });
    if !pod.peek("spec.os.name").is("windows") {
        each_annotated(pod, APP_ARMOR, &mut |container, key, value| {
            let own = container.dig(APP_ARMOR_FIELD);
            let inherited = pod.peek("spec").peek(APP_ARMOR_FIELD).reported_at(&own);
            compare(&own.present().unwrap_or(inherited), key, parse(value));
        });
    }
}

pub(super) fn seccomp_warnings(pod: &Field<'_>, warnings: &mut Vec<String>) {
    each_seccomp(pod, &mut |owner, key, _| {
        if !owner.peek(SECCOMP_FIELD).exists() {
            let path = pod.dig("metadata.annotations").path();
            warnings.push(format!("{path}[{key}]: has no effect; use {SECCOMP_FIELD}"));
        }
    });
}

/// Like [`each_annotated`], for the AppArmor annotations that no field repeats.
fn each_legacy_app_armor(pod: &Field<'_>, visit: &mut dyn FnMut(&Field<'_>, &str, &str)) {
    each_annotated(pod, APP_ARMOR, &mut |container, key, value| {
        let inherited = pod.peek("spec").peek(APP_ARMOR_FIELD);
        if !container.peek(APP_ARMOR_FIELD).exists()
            && difference(&inherited, parse(value)).is_some()
        {
            visit(container, key, value);
        }
    });
}

pub(super) fn app_armor_warnings(pod: &Field<'_>, warnings: &mut Vec<String>) {
    each_legacy_app_armor(pod, &mut |_, key, _| {
        let path = pod.dig("metadata.annotations").path();
        warnings.push(format!("{path}[{key}]: deprecated; use {APP_ARMOR_FIELD}"));
    });
}

/// Copies the AppArmor annotations of a new pod to its containers' fields, with a warning.
pub(super) fn adopt_app_armor(request: &Request, new: &mut Tree) {
    let pod = Field::root(new);
    let mut warnings = Vec::new();
    let mut found = Vec::new();
    if pod.peek("spec.os.name").is("windows") {
        return;
    }
    app_armor_warnings(&pod, &mut warnings);
    warnings
        .into_iter()
        .for_each(|warning| request.warn(warning));
    each_legacy_app_armor(&pod, &mut |container, _, value| {
        found.extend(container.position().1.zip(Some(value.to_owned())));
    });
    for (container, value) in found {
        let is_name = |name: &str| {
            name == name.trim() && (1..=MAX_APP_ARMOR_NAME_BYTES).contains(&name.len())
        };
        let Some((kind, name)) =
            parse(&value).filter(|(kind, name)| *kind != "Localhost" || is_name(name))
        else {
            continue;
        };
        let context = new.object_at(container, "securityContext");
        let profile = new.object_at(context, "appArmorProfile");
        new.set(profile, "type", kind);
        if !name.is_empty() {
            new.set(profile, "localhostProfile", name);
        }
    }
}
