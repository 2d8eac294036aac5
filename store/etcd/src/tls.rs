//! The text of a failed TLS handshake.

use std::io;

/// Unwraps the reason of a custom certificate verifier, which rustls would display with `Debug`.
pub(crate) fn readable(error: io::Error) -> io::Error {
    use rustls::{CertificateError, Error::InvalidCertificate};
    let why = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(InvalidCertificate(CertificateError::Other(why))) => why.to_string(),
        Some(InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "certificate signed by unknown authority".to_owned()
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("invalid peer certificate: {why}"))
}
