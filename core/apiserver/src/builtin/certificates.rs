//! The group `certificates.k8s.io`: CertificateSigningRequest.
//!
//! Sources: `pkg/apis/certificates/validation/validation.go` and
//! `pkg/registry/certificates/certificates/strategy.go`.

mod status;

use crate::{
    builtin::Rules,
    extend::{Context, Extensions, FieldMask, Resource},
    request::Write,
    revocation,
    tables::{Column, Row, human},
    validation::{Errors, Field, name},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_object::{
    kinds::Kind,
    tree::{self, Tree},
};
use luthier_pki::Generation;
use std::{collections::BTreeSet, sync::Arc};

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
/// Room for a domain, a namespace and a name.
const MAX_SIGNER_BYTES: usize = 571;

pub(super) fn install(extensions: &mut Extensions) {
    extensions.add_builtin(
        "certificates.k8s.io",
        "certificatesigningrequests",
        &resource,
    );
}

fn resource(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate)
        .with_prepare(record_requestor)
        .resource(kind, COLUMNS)
        .with_name_rule(name::path_segment)
        .with_mask(FieldMask::except(&["spec", "status"]))
        .with_status(status::SIGNING)
        .with_part(
            "approval",
            FieldMask::only(&["status", "conditions"]),
            status::APPROVAL,
        )
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::AGE,
    Column::string("SignerName", |row| row.or("spec.signerName", "<none>"))
        .like("certificates.v1.CertificateSigningRequestSpec.signerName"),
    Column::string("Requestor", |row| row.text("spec.username"))
        .like("certificates.v1.CertificateSigningRequestSpec.username"),
    Column::string("RequestedDuration", |row| {
        match row.number("spec.expirationSeconds") {
            0 => "<none>".into(),
            seconds => human(seconds),
        }
    })
    .like("certificates.v1.CertificateSigningRequestSpec.expirationSeconds"),
    Column::string("Condition", state)
        .like("certificates.v1.CertificateSigningRequestStatus.conditions"),
];

fn state(row: Row<'_>) -> String {
    let has = |kind: &&str| row.condition(kind).has("");
    let mut parts = vec![
        ["Denied", "Approved"]
            .into_iter()
            .find(has)
            .unwrap_or("Pending"),
    ];
    parts.extend(Some("Failed").filter(has));
    parts.extend(row.has("status.certificate").then_some("Issued"));
    parts.join(",")
}

fn record_requestor(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    if write.old.is_some() {
        return;
    }
    let user = &write.request.identity;
    let spec = new.object_at(new.root(), "spec");
    new.set(spec, "username", &user.name);
    new.set(spec, "uid", &user.uid);
    let groups = new.set(spec, "groups", tree::Value::Array);
    for group in &user.groups {
        new.push(groups, group);
    }
    let extra = new.set(spec, "extra", tree::Value::Object);
    for (key, values) in &user.extra {
        let list = new.array_at(extra, key);
        for value in values {
            new.push(list, value);
        }
    }

    // The signer copies this into the certificate. The spec of a request never changes.
    new.remove(extra, Generation::ATTRIBUTE);
    let pem = decoded(&Field::root(new).peek("spec.request"));
    if let Some(generation) = revocation::generation_for(&cx.view(), user, &pem) {
        let list = new.array_at(extra, Generation::ATTRIBUTE);
        new.push(list, &generation.to_string());
    }
}

fn validate(spec: &Field<'_>, _: Option<&Field<'_>>, errors: &mut Errors) {
    let (request, usages) = (spec.get("request"), spec.get("usages"));
    let pem = decoded(&request);
    if !pem
        .split("-----BEGIN ")
        .nth(1)
        .is_some_and(|first| first.starts_with("CERTIFICATE REQUEST-----"))
    {
        errors.invalid(
            &request,
            "must be a PEM block of the type CERTIFICATE REQUEST",
        );
    } else if let Err(fault) = luthier_pki::SigningRequest::parse(&pem) {
        errors.invalid(&request, luthier_env::error_chain(&fault));
    }
    errors.require(&usages);
    let mut seen = BTreeSet::new();
    for usage in usages.items() {
        errors.optional_one_of(&usage, &USAGES);
        errors.unique(&usage, &mut seen);
    }
    validate_signer(&spec.get("signerName"), errors);
    errors.at_least(&spec.get("expirationSeconds"), MIN_EXPIRATION_SECONDS);
}

/// Returns the text in a field of bytes, whose base64 the decoder has checked.
fn decoded(field: &Field<'_>) -> String {
    let bytes = STANDARD.decode(field.text().as_bytes()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn validate_signer(signer: &Field<'_>, errors: &mut Errors) {
    let text = signer.text();
    let (domain, path) = match Vec::from_iter(text.split('/'))[..] {
        [""] => return errors.required(signer, ""),
        ["kubernetes.io", "legacy-unknown"] => {
            return errors.invalid(signer, "cannot be requested in version 1");
        }
        [domain, path] => (domain, path),
        _ => return errors.invalid(signer, "must have the form example.com/signer"),
    };
    if domain.len() > MAX_DOMAIN_BYTES {
        errors.too_long(signer, MAX_DOMAIN_BYTES);
    }
    if !domain.contains('.') {
        errors.invalid(signer, "must start with a domain of two or more DNS labels");
    }
    for (part, rule) in [domain, path]
        .into_iter()
        .zip([name::label, name::subdomain])
    {
        if let Some(label) = part.split('.').find(|label| !rule(label).is_empty()) {
            errors.faults_of(signer, label, rule(label));
        }
    }
    errors.max_bytes(signer, MAX_SIGNER_BYTES);
}
