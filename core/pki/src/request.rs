use crate::{Error, ErrorKind, Result, Subject, Template, credentials::name_text};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use rustls_pki_types::{CertificateSigningRequestDer, pem::PemObject};
use x509_parser::prelude::{
    FromDer, GeneralName, ParsedExtension, X509CertificationRequest as Parsed,
};

/// A request for a certificate (PKCS #10) whose signature was checked: what an approver looks at.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SigningRequest {
    /// Whom the certificate would speak for.
    pub subject: Subject,
    /// DNS names and addresses asked for.
    pub names: Vec<String>,
    /// Mail addresses and URIs asked for, which [`Authority::sign`](crate::Authority::sign) refuses.
    pub other_names: Vec<String>,
    pub(crate) raw_subject: Vec<u8>,
    pub(crate) public_key: rcgen::SubjectPublicKeyInfo,
}

impl SigningRequest {
    /// Reads the PEM text that `spec.request` of a `CertificateSigningRequest` holds (there in base64 once more).
    ///
    /// # Errors
    /// `Malformed` when it is no such request, or its signature is wrong.
    pub fn parse(pem: &str) -> Result<Self> {
        let wrong = || Error::new(ErrorKind::Malformed, "read", "certificate request");
        let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes())
            .map_err(|e| wrong().because(e))?;
        let (_, parsed) = Parsed::from_der(&der).map_err(|e| wrong().because(e))?;
        parsed.verify_signature().map_err(|e| wrong().because(e))?;
        let info = &parsed.certification_request_info;
        let public_key = rcgen::SubjectPublicKeyInfo::from_der(info.subject_pki.raw)
            .map_err(|e| wrong().because(e))?;
        let (mut names, mut other_names) = (Vec::new(), Vec::new());
        for extension in parsed.requested_extensions().into_iter().flatten() {
            let ParsedExtension::SubjectAlternativeName(asked) = extension else {
                continue;
            };
            for name in &asked.general_names {
                match (name_text(name), name) {
                    (Some(text), _) => names.push(text),
                    (None, GeneralName::RFC822Name(t) | GeneralName::URI(t)) => {
                        other_names.push((*t).to_owned());
                    }
                    (None, other) => other_names.push(format!("{other:?}")),
                }
            }
        }
        Ok(Self {
            subject: Subject::from_name(&info.subject),
            names,
            other_names,
            raw_subject: info.subject.as_raw().to_vec(),
            public_key,
        })
    }

    /// The public key asked for (SubjectPublicKeyInfo in DER), to recognise its owner again.
    pub fn public_key(&self) -> Vec<u8> {
        self.public_key.subject_public_key_info()
    }
}

/// A request and its key, both PEM.
pub(crate) fn create(template: &Template) -> Result<(String, String)> {
    let op = |e: rcgen::Error| {
        Error::new(ErrorKind::Malformed, "request", &template.subject.user).because(e)
    };
    let mut params = CertificateParams::new(template.names.clone()).map_err(op)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    // One group is all that rcgen can hold here, and all that an agent has.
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
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(op)?;
    let request = params.serialize_request(&key).map_err(op)?;
    Ok((request.pem().map_err(op)?, key.serialize_pem()))
}
