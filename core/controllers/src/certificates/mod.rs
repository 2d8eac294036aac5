//! Certificates for machines that join: requests are approved when the asker may have what he asks for, signed by the
//! cluster's authority, and cleaned up. Serving certificates are signed by the authority for nodes,
//! which clients of the API do not trust.

mod approving;
mod claims;
mod cleaning;
mod rules;
mod signing;

pub(crate) use approving::Approving;
pub(crate) use cleaning::Cleaning;
pub(crate) use signing::Signing;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use luthier_pki::SigningRequest;

/// Whether a condition of this type is there.
fn is(request: &CertificateSigningRequest, kind: &str) -> bool {
    let known = request.status.as_ref().and_then(|s| s.conditions.as_ref());
    known.into_iter().flatten().any(|c| c.type_ == kind)
}

fn is_issued(request: &CertificateSigningRequest) -> bool {
    let status = request.status.as_ref();
    status.is_some_and(|s| s.certificate.as_ref().is_some_and(|c| !c.0.is_empty()))
}

/// What is asked for, if it can be read and is signed by its own key.
fn read(request: &CertificateSigningRequest) -> Option<SigningRequest> {
    let text = String::from_utf8(request.spec.request.0.clone()).ok()?;
    SigningRequest::parse(&text).ok()
}
