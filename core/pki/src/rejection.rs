//! The reasons for which a certificate or a handshake is rejected, in words for users.

use rustls::{AlertDescription, Error as TlsError, OtherError, PeerIncompatible};
use std::{error::Error, fmt, io, sync::Arc};

/// Installers retry on this text of Go while a CA bundle is being injected.
const UNKNOWN_AUTHORITY: &str = "certificate signed by unknown authority";

const NOTHING_IN_COMMON: &str = "TLS 1.3 is required, or TLS 1.2 with ECDHE and AES-GCM or \
    ChaCha20; CBC suites and RSA key exchange are refused";

/// The reason why a certificate was rejected.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateError {
    reason: Reason,
    message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    UnknownAuthority,
    NotValidYet,
    Expired,
    Other,
}

impl CertificateError {
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }

    pub(crate) fn other(message: impl Into<String>) -> Self {
        Self::new(Reason::Other, message)
    }

    pub(crate) fn unknown_authority() -> Self {
        Self::new(Reason::UnknownAuthority, UNKNOWN_AUTHORITY)
    }

    /// Attributes the fault to the CA with this subject.
    pub(crate) fn of_issuer(self, subject: &str) -> Self {
        Self::new(self.reason, format!("issuer {subject:?}: {}", self.message))
    }

    /// Returns whether no trusted CA has signed the certificate.
    pub fn is_unknown_authority(&self) -> bool {
        self.reason == Reason::UnknownAuthority
    }

    /// Returns whether the certificate, or that of its issuer, has expired or is not valid yet.
    pub fn is_out_of_date(&self) -> bool {
        matches!(self.reason, Reason::NotValidYet | Reason::Expired)
    }

    /// Converts the rejection of a server's certificate, which the client's user reads.
    pub(crate) fn into_local_error(self) -> TlsError {
        if self.is_unknown_authority() {
            return rustls::CertificateError::UnknownIssuer.into();
        }
        rustls::CertificateError::Other(OtherError(Arc::new(self))).into()
    }

    /// Converts the rejection of a client's certificate. The client learns only the alert, which
    /// rustls chooses by the variant.
    pub(crate) fn into_alert(self) -> TlsError {
        match self.reason {
            Reason::NotValidYet => rustls::CertificateError::NotValidYet.into(),
            Reason::Expired => rustls::CertificateError::Expired.into(),
            Reason::UnknownAuthority | Reason::Other => self.into_local_error(),
        }
    }
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

// rustls displays the errors of a verifier with `Debug`.
impl fmt::Debug for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for CertificateError {}

/// Describes the TLS failure among the causes of `error`, if there is one. rustls's own messages
/// are often the names of its enum variants.
///
/// ```
/// use rustls::{CertificateError, Error};
///
/// let error = std::io::Error::other(Error::from(CertificateError::UnknownIssuer));
/// assert_eq!(
///     luthier_pki::explain_tls_error(&error).unwrap(),
///     "tls: failed to verify certificate: x509: certificate signed by unknown authority"
/// );
/// ```
pub fn explain_tls_error(error: &(dyn Error + 'static)) -> Option<String> {
    if let Some(error) = error.downcast_ref::<TlsError>() {
        return Some(format!("tls: {}", explain(error)));
    }
    // The `source` of an `io::Error` skips the error that it wraps.
    match error.downcast_ref::<io::Error>() {
        Some(wrapper) => explain_tls_error(wrapper.get_ref()?),
        None => explain_tls_error(error.source()?),
    }
}

fn explain(error: &TlsError) -> String {
    match error {
        TlsError::InvalidCertificate(cause) => {
            let cause = match cause {
                rustls::CertificateError::UnknownIssuer => UNKNOWN_AUTHORITY.to_owned(),
                rustls::CertificateError::Expired => "certificate has expired".to_owned(),
                rustls::CertificateError::NotValidYet => "certificate is not valid yet".to_owned(),
                rustls::CertificateError::Other(cause) => cause.to_string(),
                other => other.to_string(),
            };
            format!("failed to verify certificate: x509: {cause}")
        }
        TlsError::AlertReceived(alert) => explain_alert(*alert),
        TlsError::PeerIncompatible(PeerIncompatible::NoSignatureSchemesInCommon) => {
            "the peer supports no signature algorithm of this side's key".to_owned()
        }
        TlsError::PeerIncompatible(_) => format!("the peer is incompatible: {NOTHING_IN_COMMON}"),
        TlsError::InvalidMessage(_) => {
            "the peer's data is not TLS; it may be serving plain HTTP".to_owned()
        }
        TlsError::PeerMisbehaved(cause) => {
            format!("the peer violated the protocol: {}", words(cause))
        }
        other => other.to_string(),
    }
}

fn explain_alert(alert: AlertDescription) -> String {
    use AlertDescription::*;
    match alert {
        HandshakeFailure | InsufficientSecurity | ProtocolVersion => format!(
            "the peer refused the handshake ({}). It may need a client certificate, or offer no \
             acceptable cipher suite: {NOTHING_IN_COMMON}",
            words(&alert)
        ),
        CertificateExpired => "the peer rejected this side's certificate as expired or not valid \
            yet; compare the clocks of both machines"
            .to_owned(),
        UnknownCA => "the peer does not trust the CA of this side's certificate".to_owned(),
        CertificateRequired => "the peer requires a client certificate".to_owned(),
        BadCertificate | CertificateUnknown | UnsupportedCertificate => {
            "the peer rejected this side's certificate".to_owned()
        }
        other => format!("the peer ended the connection: {}", words(&other)),
    }
}

/// Turns the name of an enum variant into words.
fn words(variant: &dyn fmt::Debug) -> String {
    let mut text = String::new();
    for letter in format!("{variant:?}").chars() {
        if letter.is_ascii_uppercase() && !text.is_empty() {
            text.push(' ');
        }
        text.push(letter.to_ascii_lowercase());
    }
    text
}
