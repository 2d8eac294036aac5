//! The outcome of the CertificateSigningRequest of a joining node.

use crate::{Error, ErrorKind};
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition,
};

/// Returns whether a request is signed, refused or deleted.
pub(super) fn is_decided(request: Option<&CertificateSigningRequest>) -> bool {
    request.is_none_or(|request| certificate(request).is_some() || refusal(request).is_some())
}

/// Returns the certificate of the [decided](is_decided) request `name`, in PEM.
pub(super) fn certificate_of(
    name: &str,
    request: Option<&CertificateSigningRequest>,
) -> Result<Vec<u8>, Error> {
    if let Some(pem) = request.and_then(certificate) {
        return Ok(pem.to_vec());
    }

    let message = match request.and_then(refusal) {
        Some(condition) => {
            let texts = [&condition.message, &condition.reason];
            let given = texts.into_iter().flatten().find(|text| !text.is_empty());
            let cause = given.unwrap_or(&condition.type_);
            format!("the cluster refused a certificate: {cause}")
        }
        None => format!(
            "the request {name} was deleted before it was signed: check that the servers' clocks \
             agree, and join again"
        ),
    };
    Err(Error::from_message(ErrorKind::Join, message))
}

fn certificate(request: &CertificateSigningRequest) -> Option<&[u8]> {
    Some(&request.status.as_ref()?.certificate.as_ref()?.0)
}

fn refusal(request: &CertificateSigningRequest) -> Option<&CertificateSigningRequestCondition> {
    let conditions = request.status.as_ref()?.conditions.as_ref()?;
    conditions
        .iter()
        .find(|condition| matches!(&*condition.type_, "Denied" | "Failed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::certificates::v1::CertificateSigningRequestStatus;

    fn denied(message: Option<&str>, reason: Option<&str>) -> CertificateSigningRequest {
        let condition = CertificateSigningRequestCondition {
            type_: "Denied".into(),
            message: message.map(str::to_owned),
            reason: reason.map(str::to_owned),
            ..Default::default()
        };
        let status = CertificateSigningRequestStatus {
            certificate: None,
            conditions: Some(vec![condition]),
        };
        CertificateSigningRequest {
            status: Some(status),
            ..Default::default()
        }
    }

    #[test]
    fn error_for_a_deleted_or_denied_request_names_a_cause() {
        for (request, cause) in [
            (None, "the request a was deleted"),
            (Some(denied(Some("taken"), Some("Name"))), ": taken"),
            (Some(denied(Some(""), Some("Name"))), ": Name"),
            (Some(denied(None, None)), ": Denied"),
        ] {
            assert!(is_decided(request.as_ref()));
            let error = certificate_of("a", request.as_ref()).unwrap_err();
            let text = luthier_env::error_chain(&error);
            assert!(text.contains(cause), "{text}");
        }
    }
}
