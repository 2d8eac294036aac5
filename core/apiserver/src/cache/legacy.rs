//! Brings what the first release stored into the form that is stored now.
//!
//! That release kept base64 as it was sent, with line breaks, and `null` for a value of a Secret.
//! Strict decoders reject such an object, and since an update is normalised, it would seem to
//! change an immutable field.

use crate::{
    schema::normal_base64,
    tree::{At, Tree},
};

/// Stands for every member of an object or array.
const EACH: &str = "*";

/// The paths of a resource's fields that hold base64.
fn base64_fields(resource: &str) -> &'static [&'static [&'static str]] {
    match resource {
        "/secrets" => &[&["data", EACH]],
        "/configmaps" => &[&["binaryData", EACH]],
        "certificates.k8s.io/certificatesigningrequests" => {
            &[&["spec", "request"], &["status", "certificate"]]
        }
        "admissionregistration.k8s.io/mutatingwebhookconfigurations"
        | "admissionregistration.k8s.io/validatingwebhookconfigurations" => {
            &[&["webhooks", EACH, "clientConfig", "caBundle"]]
        }
        "apiextensions.k8s.io/customresourcedefinitions" => {
            &[&["spec", "conversion", "webhook", "clientConfig", "caBundle"]]
        }
        "apiregistration.k8s.io/apiservices" => &[&["spec", "caBundle"]],
        _ => &[],
    }
}

/// Normalises a stored object of `resource` (`GROUP/PLURAL`), and returns whether it changed.
pub(super) fn normalise(resource: &str, object: &mut Tree) -> bool {
    let mut changed = false;
    for path in base64_fields(resource) {
        let mut values = Vec::new();
        find(object, object.root(), path, &mut values);
        for at in values {
            let normal = match object.str(at) {
                // what is not base64 at all stays as it is
                Some(text) => normal_base64(&text).unwrap_or(None),
                None => (object.is_null(at) && path.ends_with(&[EACH])).then(String::new),
            };
            if let Some(normal) = normal {
                object.replace(at, &normal);
                changed = true;
            }
        }
    }
    changed
}

fn find(tree: &Tree, at: At, path: &[&str], found: &mut Vec<At>) {
    match path {
        [] => found.push(at),
        [EACH, rest @ ..] => {
            let members = std::iter::successors(tree.first(at), |member| tree.next(*member));
            members.for_each(|member| find(tree, member, rest, found));
        }
        [name, rest @ ..] => {
            if let Some(member) = tree.get(at, name) {
                find(tree, member, rest, found);
            }
        }
    }
}
