//! Creation and parsing of PKCS #10 certificate requests.

use crate::{
    CertificateTemplate, Error, ErrorKind, Generation, Result, Subject,
    alt_name::name_text,
    signature::{Fault, PublicKey, Scheme},
};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, SanType};
use rustls_pki_types::{CertificateSigningRequestDer, pem::PemObject};
use x509_parser::prelude::{
    FromDer, GeneralName, ParsedExtension, X509CertificationRequest as Parsed,
};

/// A parsed PKCS #10 certificate request whose signature has been verified.
///
/// ```
/// use luthier_pki::{CertificateTemplate, Credentials, SigningRequest};
///
/// let (pem, _key) = Credentials::request(&CertificateTemplate::kubelet_client("n1"))?;
/// assert_eq!(SigningRequest::parse(&pem)?.subject.user, "system:node:n1");
/// # Ok::<(), luthier_pki::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SigningRequest {
    /// The requested subject.
    pub subject: Subject,
    /// The requested DNS names and IP addresses.
    pub names: Vec<String>,
    /// The requested email addresses and URIs. As in Go, names of other types are dropped.
    pub other_names: Vec<String>,
    /// The same names with their types.
    pub(crate) typed_other_names: Vec<SanType>,
    pub(crate) raw_subject: Vec<u8>,
    pub(crate) public_key_info: Vec<u8>,
    pub(crate) generation: Option<Generation>,
}

impl SigningRequest {
    /// Parses the PEM text of a `CertificateSigningRequest`'s `spec.request`, after base64
    /// decoding.
    ///
    /// # Errors
    /// `Malformed` if the request cannot be parsed, its signature is invalid, its key is RSA below
    /// 2048 bits, or its common name or an organization is in an encoding other than UTF-8 or ASCII.
    pub fn parse(pem: &str) -> Result<Self> {
        let malformed = || Error::new(ErrorKind::Malformed, "read", "certificate request");
        let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes())
            .map_err(|e| malformed().with_source(e))?;
        let (_, parsed) = Parsed::from_der(&der).map_err(|_| malformed())?;
        verify_signature(&parsed).map_err(|e| malformed().with_source(e))?;
        let info = &parsed.certification_request_info;
        // The subject is signed as it is, and other programs would read a name that no rule saw.
        if !crate::der::is_whole(&info.subject) {
            let why = "the subject has bytes that are no attribute";
            return Err(malformed().with_source(std::io::Error::other(why)));
        }
        let mut identity = info
            .subject
            .iter_common_name()
            .chain(info.subject.iter_organization());
        if identity.any(|attribute| attribute.as_str().is_err()) {
            let why = "the common name and organizations must be UTF8String or PrintableString";
            return Err(malformed().with_source(std::io::Error::other(why)));
        }

        let mut names = Vec::new();
        let mut other_names = Vec::new();
        let mut typed_other_names = Vec::new();
        for extension in parsed.requested_extensions().into_iter().flatten() {
            let ParsedExtension::SubjectAlternativeName(requested) = extension else {
                continue;
            };
            for name in &requested.general_names {
                names.extend(name_text(name));
                let (text, typed): (&str, fn(_) -> SanType) = match name {
                    GeneralName::RFC822Name(text) => (text, SanType::Rfc822Name),
                    GeneralName::URI(text) => (text, SanType::URI),
                    _ => continue,
                };
                let ascii = text.try_into().map_err(|e| malformed().with_source(e))?;
                typed_other_names.push(typed(ascii));
                other_names.push(text.to_owned());
            }
        }
        Ok(Self {
            subject: Subject::from_name(&info.subject),
            names,
            other_names,
            typed_other_names,
            raw_subject: info.subject.as_raw().to_vec(),
            public_key_info: info.subject_pki.raw.to_vec(),
            generation: None,
        })
    }

    /// Sets the generation of the certificate. The text of a request cannot choose one.
    #[must_use]
    pub fn with_generation(mut self, generation: Option<Generation>) -> Self {
        self.generation = generation;
        self
    }

    /// Returns the request's public key as a DER SubjectPublicKeyInfo, which identifies the
    /// requester.
    pub fn public_key(&self) -> Vec<u8> {
        self.public_key_info.clone()
    }
}

fn verify_signature(request: &Parsed<'_>) -> std::result::Result<(), Fault> {
    let info = &request.certification_request_info;
    let scheme = Scheme::of_request(&request.signature_algorithm)?;
    PublicKey::of(&info.subject_pki)?.verify(scheme, info.raw, &request.signature_value.data)
}

/// Generates a key and a request, and returns `(request, key)` as PEM.
pub(crate) fn create(template: &CertificateTemplate) -> Result<(String, String)> {
    let failed = |e: rcgen::Error| {
        Error::new(ErrorKind::Malformed, "request", &template.subject.user).with_source(e)
    };
    let mut params = CertificateParams::new(template.names.clone()).map_err(failed)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    // rcgen can encode only one organization here, which is all that an agent needs.
    if let [group] = &template.subject.groups[..] {
        let kind = rcgen::DnType::OrganizationName;
        params.distinguished_name.push(kind, group.as_str());
    } else if !template.subject.groups.is_empty() {
        return Err(Error::new(
            ErrorKind::Malformed,
            "request more than one group for",
            &template.subject.user,
        ));
    }
    let kind = rcgen::DnType::CommonName;
    params
        .distinguished_name
        .push(kind, template.subject.user.as_str());
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let request = params.serialize_request(&key).map_err(failed)?;
    Ok((request.pem().map_err(failed)?, key.serialize_pem()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{DnType, DnValue};

    #[test]
    fn identity_in_a_legacy_encoding_is_rejected() {
        let parse = |kind: DnType, value: &DnValue| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(kind, value.clone());
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
            SigningRequest::parse(&params.serialize_request(&key).unwrap().pem().unwrap())
        };
        let name = "system:masters";
        for value in [
            DnValue::BmpString(name.try_into().unwrap()),
            DnValue::TeletexString(name.try_into().unwrap()),
        ] {
            assert!(parse(DnType::OrganizationName, &value).is_err());
            assert!(parse(DnType::CommonName, &value).is_err());
            assert!(parse(DnType::LocalityName, &value).is_ok());
        }
        let request = parse(DnType::OrganizationName, &name.into()).unwrap();
        assert_eq!(request.subject.groups, [name]);
    }
}
