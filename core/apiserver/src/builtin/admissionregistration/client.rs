//! The address and protocol of an admission or conversion webhook.
//!
//! Sources: `pkg/apis/admissionregistration/validation/validation.go` and
//! `k8s.io/apiserver/pkg/util/webhook/validation.go`.

use crate::validation::{Errors, Field, name};
use luthier_cel::formats::is_uri;
use std::collections::BTreeSet;

/// The versions of AdmissionReview and ConversionReview that the server can send.
pub(crate) const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// Validates the versions of a review that a webhook accepts.
pub(crate) fn review_versions(versions: &Field<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for version in versions.items() {
        if seen.insert(version.text()) {
            errors.format(&version, name::label_1035);
        } else {
            errors.invalid(&version, "duplicate version");
        }
    }
    if seen.is_empty() {
        errors.required(versions, "must specify one of v1, v1beta1");
    } else if !REVIEW_VERSIONS.iter().any(|known| seen.contains(*known)) {
        errors.invalid(versions, "must include at least one of v1, v1beta1");
    }
}

/// Validates a webhook's `clientConfig`.
pub(crate) fn client_config(client: &Field<'_>, errors: &mut Errors) {
    let (url, service) = (client.get("url"), client.get("service"));
    if url.exists() == service.exists() {
        errors.required(client, "exactly one of url or service is required");
    } else if url.exists() {
        address(&url, errors);
    } else {
        self::service(&service, errors);
    }
}

fn address(url: &Field<'_>, errors: &mut Errors) {
    const FORM: &str = "desired format: https://host[/path]";
    let text = url.text();
    let (rest, fragment) = text.split_once('#').unwrap_or((&text, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let split = rest
        .split_once(':')
        .filter(|(first, _)| !first.contains('/'));
    let (scheme, tail) = split.unwrap_or(("", rest));
    // A relative reference is valid if it is so after a scheme or a slash.
    let base = match split {
        Some(_) => "",
        None if rest.starts_with('/') => "any:",
        None => "/",
    };
    if !is_uri(&format!("{base}{rest}?{query}")) || !is_uri(&format!("/{fragment}")) {
        return errors.required(url, &format!("url must be a valid URL; {FORM}"));
    }
    if !scheme.eq_ignore_ascii_case("https") {
        let why = format!("'https' is the only allowed URL scheme; {FORM}");
        errors.invalid_as(url, scheme, why);
    }
    let authority = tail
        .strip_prefix("//")
        .and_then(|rest| rest.split('/').next())
        .unwrap_or_default();
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if host.is_empty() {
        errors.invalid_as(url, "", format!("host must be specified; {FORM}"));
    }
    if authority.contains('@') {
        errors.invalid_as(url, user, "user information is not permitted in the URL");
    }
    for (part, what) in [(fragment, "fragments are"), (query, "query parameters are")] {
        if !part.is_empty() {
            errors.invalid_as(url, part, format!("{what} not permitted in the URL"));
        }
    }
}

fn service(service: &Field<'_>, errors: &mut Errors) {
    // Kubernetes swaps these two fields in its messages.
    for (field, of) in [("name", "namespace"), ("namespace", "name")] {
        if service.get(of).is_empty() {
            errors.required(&service.get(field), "");
        }
    }
    let port = service.get("port");
    let faults = name::port(port.number().unwrap_or(443));
    if !faults.is_empty() {
        errors.invalid(&port, format!("port is not valid: {}", faults.join(", ")));
    }
    let path = service.get("path");
    let text = path.text();
    match &*text {
        "" | "/" => return,
        "//" => return errors.invalid(&path, "segment[0] may not be empty"),
        _ if !text.starts_with('/') => errors.invalid(&path, "must start with a '/'"),
        _ => {}
    }
    let steps = text.get(1..).unwrap_or_default();
    let steps = steps.strip_suffix('/').unwrap_or(steps);
    for (i, step) in steps.split('/').enumerate() {
        if step.is_empty() {
            errors.invalid(&path, format!("segment[{i}] may not be empty"));
        } else {
            for fault in name::subdomain(step) {
                errors.invalid(&path, format!("segment[{i}]: {fault}"));
            }
        }
    }
}
