//! Validates CertificateSigningRequests.

use super::{
    field::{Errors, Field},
    name,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use std::collections::BTreeSet;

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
const MIN_EXPIRATION_SECONDS: i64 = 600;
const MAX_DOMAIN_BYTES: usize = 253;

/// Validates a signer name, such as `example.com/signer-name`.
fn signer(target: &Field<'_>, errors: &mut Errors) {
    let text = target.text();
    if text.is_empty() {
        return errors.required(target, "");
    }
    let [domain, path] = text.split('/').collect::<Vec<_>>()[..] else {
        let detail =
            "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return errors.invalid(target, detail);
    };
    if domain.len() > MAX_DOMAIN_BYTES {
        errors.too_long(target, MAX_DOMAIN_BYTES);
    }
    let check: [(&str, fn(&str) -> name::Faults); 2] =
        [(domain, name::label), (path, name::subdomain)];
    for (part, faults) in check {
        let labels = part.split('.').map(|label| (label, faults(label)));
        for (label, faults) in labels.filter(|(_, f)| !f.is_empty()).take(1) {
            for fault in faults {
                let detail = format!("validating label {label:?}: {fault}");
                errors.invalid_as(target, part, detail);
            }
        }
        if part == domain && !domain.contains('.') {
            let detail = "should be a domain with at least two segments separated by dots";
            errors.invalid_as(target, domain, detail);
        }
    }
}

pub(super) fn request(
    new: &Field<'_>,
    old: Option<&Field<'_>>,
    subresource: &str,
    errors: &mut Errors,
) {
    let spec = new.get("spec");
    let (request, usages) = (spec.get("request"), spec.get("usages"));
    let pem = STANDARD
        .decode(request.text().as_bytes())
        .unwrap_or_default();
    let pem = String::from_utf8_lossy(&pem);
    if !pem.contains("-----BEGIN CERTIFICATE REQUEST-----") {
        errors.invalid(&request, "PEM block type must be CERTIFICATE REQUEST");
    } else if let Err(e) = luthier_pki::SigningRequest::parse(&pem) {
        errors.invalid(&request, luthier_env::error_chain(&e));
    }
    if usages.is_empty() {
        errors.required(&usages, "");
    }
    let mut seen = BTreeSet::new();
    for usage in usages.items() {
        if !USAGES.contains(&&*usage.text()) {
            errors.not_supported(&usage, &USAGES);
        }
        if !seen.insert(usage.text().into_owned()) {
            errors.duplicate(&usage);
        }
    }
    let (by, seconds) = (spec.get("signerName"), spec.get("expirationSeconds"));
    match &*by.text() {
        "kubernetes.io/legacy-unknown" => errors.invalid(
            &by,
            "the legacy signerName is not allowed via this API version",
        ),
        _ => signer(&by, errors),
    }
    if seconds.number().is_some_and(|s| s < MIN_EXPIRATION_SECONDS) {
        let detail = "may not specify a duration less than 600 seconds (10 minutes)";
        errors.invalid(&seconds, detail);
    }
    conditions(new, errors);
    let status = new.get("status");
    let certificate = status.get("certificate");
    let before = old.map(|old| old.get("status"));
    let known = before.is_some_and(|before| before.get("certificate").same(&certificate));
    if !known && let Err(why) = check_certificates(&certificate.text()) {
        errors.invalid_as(&certificate, "<certificate data>", why);
    }
    if let Some(old) = old {
        changes(new, old, subresource, errors);
    }
}

/// Checks that the data is empty or has only PEM certificates.
fn check_certificates(data: &str) -> Result<(), String> {
    if data.is_empty() {
        return Ok(());
    }
    let text = STANDARD.decode(data.as_bytes()).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let blocks: Vec<&str> = text.split("-----BEGIN ").skip(1).collect();
    for block in &blocks {
        let (label, body) = block.split_once("-----").unwrap_or((block, ""));
        if label != "CERTIFICATE" {
            return Err(format!(
                "only CERTIFICATE PEM blocks are allowed, found {label:?}"
            ));
        }
        let body = body.split("-----END").next().unwrap_or_default();
        if body.contains(':') {
            return Err("no PEM block headers are permitted".into());
        }
    }
    if blocks.is_empty() {
        return Err("must contain at least one CERTIFICATE PEM block".into());
    }
    for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
        let certificate = certificate.map_err(|e| e.to_string())?;
        luthier_pki::Subject::of(&certificate)
            .map_err(|_| "x509: malformed certificate".to_owned())?;
    }
    Ok(())
}

fn conditions(request: &Field<'_>, errors: &mut Errors) {
    let status = request.get("status");
    let list = status.get("conditions");
    let mut seen = BTreeSet::new();
    for condition in list.items() {
        let (kind, state) = (condition.get("type"), condition.get("status"));
        if kind.is_empty() {
            errors.required(&kind, "");
        }
        let states: &[&str] = match &*kind.text() {
            "Approved" | "Denied" | "Failed" => &["True"],
            _ => &["False", "True", "Unknown"],
        };
        errors.one_of(&state, states);
        let other = match &*kind.text() {
            "Approved" => "Denied",
            "Denied" => "Approved",
            _ => "",
        };
        if seen.contains(other) {
            let detail = "Approved and Denied conditions are mutually exclusive";
            errors.invalid_as(&list, kind.text(), detail);
        }
        if !seen.insert(kind.text().into_owned()) {
            errors.duplicate(&kind);
        }
    }
}

fn changes(new: &Field<'_>, old: &Field<'_>, subresource: &str, errors: &mut Errors) {
    let (status, before) = (new.get("status"), old.get("status"));
    let list = status.get("conditions");
    let has = |status: &Field<'_>, kind: &str| {
        let list = status.get("conditions");
        list.items().any(|c| c.get("type").text() == kind)
    };
    for kind in ["Approved", "Denied", "Failed"] {
        let change = match (has(&before, kind), has(&status, kind)) {
            (true, false) => "remove",
            (false, true) if subresource != "approval" && kind != "Failed" => "add",
            _ => continue,
        };
        let detail = format!("updates may not {change} a condition of type \"{kind}\"");
        errors.forbidden(&list, detail);
    }
    let (certificate, was) = (status.get("certificate"), before.get("certificate"));
    if !certificate.same(&was) {
        if subresource != "status" {
            errors.forbidden(&certificate, "updates may not set certificate content");
        } else if !was.is_empty() {
            let detail = "updates may not modify existing certificate content";
            errors.forbidden(&certificate, detail);
        }
    }
}
