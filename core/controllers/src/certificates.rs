//! The CertificateSigningRequest (CSR) controllers: approver, signer and cleaner.
//!
//! A joining node's request is approved if the requester is authorized for it, and is then signed
//! by the cluster's CA. Serving certificates are signed by the separate node CA, which API clients
//! do not trust.

mod approver;
mod cleaner;
mod name_claims;
mod rules;
mod signer;

pub(crate) use approver::CsrApprover;
pub(crate) use cleaner::CsrCleaner;
pub(crate) use signer::CsrSigner;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use luthier_pki::SigningRequest;

/// Returns whether the request has a condition of this type.
fn has_condition(request: &CertificateSigningRequest, kind: &str) -> bool {
    let conditions = request.status.as_ref().and_then(|s| s.conditions.as_ref());
    conditions.into_iter().flatten().any(|c| c.type_ == kind)
}

fn is_issued(request: &CertificateSigningRequest) -> bool {
    let status = request.status.as_ref();
    status.is_some_and(|s| s.certificate.as_ref().is_some_and(|c| !c.0.is_empty()))
}

/// Parses the PKCS #10 request. Returns `None` if it is malformed or its self-signature is invalid.
fn parse_csr(request: &CertificateSigningRequest) -> Option<SigningRequest> {
    let text = String::from_utf8(request.spec.request.0.clone()).ok()?;
    SigningRequest::parse(&text).ok()
}
