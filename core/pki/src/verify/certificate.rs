//! The parts of a certificate that verification reads, parsed as strictly as by Go's `parser.go`.

use super::{
    constraints::{Constraints, Name},
    policies::Policies,
};
use crate::{
    CertificateError, Subject, Validity, der,
    signature::{Fault, PublicKey, Scheme},
};
use std::collections::BTreeSet;
use x509_parser::prelude::{
    ExtendedKeyUsage, FromDer, ParsedExtension, X509Certificate, X509Extension, X509Version,
};

/// The extensions that Go reads, by the last number of their identifier under 2.5.29. It ignores
/// the others, unless they are critical.
const KNOWN_EXTENSIONS: [u8; 12] = [14, 15, 17, 19, 30, 31, 32, 33, 35, 36, 37, 54];

/// The right of a certificate to issue others, by its basic constraints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Versions 1 and 2 have no extensions, so they do not say.
    Unstated,
    Leaf,
    Authority {
        max_intermediates: Option<u32>,
    },
}

#[derive(Debug)]
pub(crate) struct Certificate {
    pub(super) der: Vec<u8>,
    /// The subject and the issuer, in DER.
    pub(crate) subject: Vec<u8>,
    pub(super) issuer: Vec<u8>,
    pub(super) common_name: String,
    pub(crate) validity: Validity,
    pub(crate) public_key_info: Vec<u8>,
    /// A key or an algorithm that is not supported is an error only when it is needed.
    pub(super) key: Result<PublicKey, Fault>,
    scheme: Result<Scheme, Fault>,
    signed_part: Vec<u8>,
    signature: Vec<u8>,
    pub(super) role: Role,
    /// Whether the key usages, if there are any, include signing certificates.
    pub(super) may_sign_certificates: bool,
    /// Whether the extended key usages, if there are any, include these purposes.
    pub(super) may_serve: bool,
    pub(super) may_be_client: bool,
    pub(super) names: Vec<Name>,
    pub(super) constraints: Option<Constraints>,
    pub(super) policies: Policies,
    /// The identifier of a critical extension that is not understood.
    pub(super) unhandled_extension: Option<String>,
}

impl Certificate {
    pub(crate) fn parse(der: &[u8]) -> Result<Self, CertificateError> {
        let malformed =
            |why: &str| CertificateError::other(format!("malformed certificate: {why}"));
        let Ok(([], parsed)) = X509Certificate::from_der(der) else {
            return Err(malformed("it is not X.509 in DER"));
        };
        check_form(&parsed).map_err(malformed)?;

        let mut certificate = Self {
            der: der.to_vec(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            common_name: Subject::from_name(parsed.subject()).user,
            validity: Validity::of(&parsed),
            public_key_info: parsed.public_key().raw.to_vec(),
            key: PublicKey::of(parsed.public_key()),
            scheme: Scheme::of_certificate(&parsed.signature_algorithm),
            signed_part: parsed.tbs_certificate.as_ref().to_vec(),
            signature: parsed.signature_value.data.to_vec(),
            role: if parsed.version() == X509Version::V3 {
                Role::Leaf
            } else {
                Role::Unstated
            },
            may_sign_certificates: true,
            may_serve: true,
            may_be_client: true,
            names: Vec::new(),
            constraints: None,
            policies: Policies::default(),
            unhandled_extension: None,
        };
        for extension in parsed.extensions() {
            let id = &extension.oid;
            let invalid = || malformed(&format!("its extension {id} is invalid"));
            let is_handled = certificate.apply(extension).ok_or_else(invalid)?;
            if extension.critical && !is_handled {
                certificate.unhandled_extension = Some(id.to_id_string());
            }
        }
        Ok(certificate)
    }

    /// Records an extension, and returns whether all of it is understood; `None` if it is invalid.
    fn apply(&mut self, extension: &X509Extension<'_>) -> Option<bool> {
        let is_known = matches!(extension.oid.as_bytes(), [0x55, 29, number]
            if KNOWN_EXTENSIONS.contains(number));
        if !is_known {
            return Some(false);
        }
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(basic) if basic.ca => {
                self.role = Role::Authority {
                    max_intermediates: basic.path_len_constraint,
                };
            }
            ParsedExtension::KeyUsage(usage) => {
                self.may_sign_certificates = usage.flags == 0 || usage.key_cert_sign();
            }
            ParsedExtension::ExtendedKeyUsage(usage) => {
                let allows_all = usage.any || is_empty(usage);
                self.may_serve = allows_all || usage.server_auth;
                self.may_be_client = allows_all || usage.client_auth;
            }
            ParsedExtension::SubjectAlternativeName(all) => {
                self.names = Name::parse_all(&all.general_names)?;
                return Some(!self.names.is_empty());
            }
            ParsedExtension::NameConstraints(parsed) => {
                let constraints = Constraints::parse(parsed, extension.value)?;
                return Some(!self.constraints.insert(constraints).has_unknown_type);
            }
            ParsedExtension::AuthorityKeyIdentifier(_)
            | ParsedExtension::SubjectKeyIdentifier(_)
                if extension.critical =>
            {
                return None;
            }
            ParsedExtension::ParseError { .. } => return None,
            other => self.policies.apply(other)?,
        }
        Some(true)
    }

    /// Checks the signature alone, not whether `issuer` may sign.
    pub(crate) fn check_signature_by(&self, issuer: &Self) -> Result<(), CertificateError> {
        let scheme = self.scheme.clone().map_err(|fault| {
            CertificateError::other(format!("certificate {:?}: {fault}", self.common_name))
        })?;
        let key = issuer.key.as_ref().map_err(|fault| {
            CertificateError::other(fault.to_string()).of_issuer(&issuer.common_name)
        })?;
        // The CA of another cluster, or an earlier one, often has the same name.
        key.verify(scheme, &self.signed_part, &self.signature)
            .map_err(|_| CertificateError::unknown_authority())
    }
}

/// Checks what x509-parser tolerates and Go does not.
fn check_form(parsed: &X509Certificate<'_>) -> Result<(), &'static str> {
    let has_extensions = !parsed.extensions().is_empty();
    let version = parsed.version();
    if version.0 > X509Version::V3.0 || has_extensions && version != X509Version::V3 {
        return Err("its version is unknown, or allows no extensions");
    }
    if parsed.raw_serial().first().is_none_or(|byte| *byte >= 0x80) {
        return Err("its serial number is negative");
    }
    if !has_plain_envelope(parsed) {
        return Err("its signature is misencoded, or it names two algorithms for it");
    }
    if !der::is_whole(parsed.subject()) || !der::is_whole(parsed.issuer()) {
        return Err("its subject or issuer has bytes that are no attribute");
    }
    let subject = parsed.subject().iter_attributes();
    let mut attributes = subject.chain(parsed.issuer().iter_attributes());
    if attributes.any(|attribute| der::text(attribute).is_none()) {
        return Err("its subject or issuer has an invalid string");
    }
    let mut seen = BTreeSet::new();
    let mut extensions = parsed.extensions().iter();
    if !extensions.all(|extension| seen.insert(extension.oid.as_bytes())) {
        return Err("it has an extension twice");
    }
    Ok(())
}

/// Checks the bytes that the signature does not cover, so that no one can vary a certificate.
fn has_plain_envelope(parsed: &X509Certificate<'_>) -> bool {
    let signed_part = parsed.tbs_certificate.as_ref();
    let fields = der::children(signed_part).unwrap_or_default();
    // The version and the serial number before it are no sequences.
    let algorithm = fields.iter().find(|field| field[0] == der::SEQUENCE);
    algorithm.is_some_and(|algorithm| {
        der::envelope(signed_part, algorithm, &parsed.signature_value.data) == parsed.as_raw()
    })
}

fn is_empty(usage: &ExtendedKeyUsage<'_>) -> bool {
    let named = [
        usage.server_auth,
        usage.client_auth,
        usage.code_signing,
        usage.email_protection,
        usage.time_stamping,
        usage.ocsp_signing,
    ];
    !named.contains(&true) && usage.other.is_empty()
}
