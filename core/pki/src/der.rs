//! The parts of DER and PEM that rcgen and x509-parser lack.
//!
//! rcgen holds one value per attribute type, but a Kubernetes user needs one organization per
//! group. Over ring it also knows no P-521. So a certificate gets its names, its key and its
//! signature here.

use crate::{Error, ErrorKind, Result};
use base64::{Engine, engine::general_purpose::STANDARD};
use x509_parser::{
    asn1_rs::Tag,
    prelude::{AttributeTypeAndValue, FromDer, X509Certificate, X509Name},
};

pub(crate) const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const UTF8_STRING: u8 = 0x0c;
const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OBJECT_IDENTIFIER: u8 = 0x06;
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ORGANIZATION: &[u8] = &[0x55, 4, 10];

/// Encodes a distinguished name: organizations first, then the common name, in client-go's order.
pub(crate) fn name(common_name: &str, organizations: &[String]) -> Vec<u8> {
    let organizations = organizations.iter().map(|o| (ORGANIZATION, o.as_str()));
    let parts: Vec<u8> = organizations
        .chain((!common_name.is_empty()).then_some((COMMON_NAME, common_name)))
        .flat_map(|(kind, value)| {
            let pair = [
                element(OBJECT_IDENTIFIER, kind),
                element(UTF8_STRING, value.as_bytes()),
            ]
            .concat();
            element(SET, &element(SEQUENCE, &pair))
        })
        .collect();
    element(SEQUENCE, &parts)
}

/// The fields that [`complete`] puts into a certificate, each in DER.
pub(crate) struct Fields<'a> {
    pub(crate) issuer: &'a [u8],
    pub(crate) subject: &'a [u8],
    pub(crate) public_key_info: &'a [u8],
    /// The content of the signature's AlgorithmIdentifier, if it is not the draft's.
    pub(crate) algorithm: Option<&'a [u8]>,
}

/// Returns the certificate `draft` with `fields` replaced, signed by `sign`.
pub(crate) fn complete(
    draft: &[u8],
    fields: &Fields<'_>,
    sign: impl FnOnce(&[u8]) -> Result<Vec<u8>>,
) -> Result<Vec<u8>> {
    // A field whose length is wrong would shift all that follows, and so let a requester's bytes be
    // read as extensions.
    let inserted = [fields.issuer, fields.subject, fields.public_key_info];
    if inserted
        .iter()
        .any(|der| exact_children(SEQUENCE, der).is_none())
    {
        return Err(malformed());
    }

    // The layout is that of RFC 5280, section 4.1.
    let [tbs, drafted_algorithm, _] = children(draft)?[..] else {
        return Err(malformed());
    };
    let [version, serial, _, _, validity, _, _, extensions] = children(tbs)?[..] else {
        return Err(malformed());
    };
    let algorithm = match fields.algorithm {
        Some(content) => element(SEQUENCE, content),
        None => drafted_algorithm.to_vec(),
    };
    let tbs = [
        version,
        serial,
        &algorithm,
        fields.issuer,
        validity,
        fields.subject,
        fields.public_key_info,
        extensions,
    ];
    let tbs = element(SEQUENCE, &tbs.concat());
    Ok(envelope(&tbs, &algorithm, &sign(&tbs)?))
}

/// Encodes a certificate from its signed part and its AlgorithmIdentifier, both in DER.
pub(crate) fn envelope(tbs: &[u8], algorithm: &[u8], signature: &[u8]) -> Vec<u8> {
    let without_unused_bits = element(BIT_STRING, &[&[0], signature].concat());
    element(SEQUENCE, &[tbs, algorithm, &without_unused_bits].concat())
}

/// Parses a certificate, without verifying it, and passes it to `inspect`.
pub(crate) fn read<T>(der: &[u8], inspect: impl FnOnce(&X509Certificate<'_>) -> T) -> Result<T> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| malformed())?;
    Ok(inspect(&certificate))
}

/// Returns whether the parsed attributes of a name are all that its encoding has. x509-parser stops
/// without an error at an element that it cannot read, and cuts the raw bytes there.
pub(crate) fn is_whole(name: &X509Name<'_>) -> bool {
    let Some(sets) = exact_children(SEQUENCE, name.as_raw()) else {
        return false;
    };
    let mut count = 0;
    for set in sets {
        let Some(attributes) = exact_children(SET, set) else {
            return false;
        };
        for attribute in attributes {
            if exact_children(SEQUENCE, attribute).is_none_or(|pair| pair.len() != 2) {
                return false;
            }
            count += 1;
        }
    }
    count == name.iter_attributes().count()
}

/// Returns the children of `der`, if it is exactly one element with this tag.
fn exact_children(tag: u8, der: &[u8]) -> Option<Vec<&[u8]>> {
    let all = children(der).ok()?;
    (element(tag, &all.concat()) == der).then_some(all)
}

/// Decodes an attribute of a name, in the encodings that Go reads.
pub(crate) fn text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        Tag::TeletexString => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let bytes = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes);
            let (pairs, []) = bytes.as_chunks::<2>() else {
                return None;
            };
            let decode = |pair: &[u8; 2]| char::from_u32(u16::from_be_bytes(*pair).into());
            pairs.iter().map(decode).collect()
        }
        Tag::Utf8String => attribute.as_str().ok().map(str::to_owned),
        Tag::PrintableString if !bytes.iter().all(is_printable) => None,
        _ if bytes.is_ascii() => attribute.as_str().ok().map(str::to_owned),
        _ => None,
    }
}

/// Returns whether a PrintableString may have this byte. Go adds `*` and `&` to the standard.
fn is_printable(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)
}

/// Returns the content of the first child of the constructed element `der`.
pub(crate) fn first_content(der: &[u8]) -> Option<&[u8]> {
    content(children(der).ok()?.first().copied()?)
}

/// Returns one element without its header.
pub(crate) fn content(der: &[u8]) -> Option<&[u8]> {
    der.get(header(der).ok()?.0..)
}

/// Encodes a sequence of unsigned big-endian integers.
pub(crate) fn integers(all: &[Box<[u8]>]) -> Vec<u8> {
    let mut parts = Vec::new();
    for bytes in all {
        let mut digits = Vec::from_iter(bytes.iter().copied().skip_while(|b| *b == 0));
        if digits.first().is_none_or(|b| *b >= 0x80) {
            digits.insert(0, 0);
        }
        parts.extend(element(INTEGER, &digits));
    }
    element(SEQUENCE, &parts)
}

/// Encodes a SubjectPublicKeyInfo. `algorithm` is the content of its AlgorithmIdentifier.
pub(crate) fn public_key_info(algorithm: &[u8], key: &[u8]) -> Vec<u8> {
    let parts = [
        element(SEQUENCE, algorithm),
        element(BIT_STRING, &[&[0], key].concat()),
    ];
    element(SEQUENCE, &parts.concat())
}

/// Encodes `der` as PEM with 64-character lines (RFC 7468).
pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let mut out = format!("-----BEGIN {label}-----\n");
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (line, after) = rest.split_at(rest.len().min(64));
        out.push_str(line);
        out.push('\n');
        rest = after;
    }
    out + "-----END " + label + "-----\n"
}

pub(crate) fn malformed() -> Error {
    Error::new(ErrorKind::Malformed, "read", "certificate")
}

pub(crate) fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut out = vec![tag];
    if content.len() < 0x80 {
        out.push(content.len() as u8);
    } else {
        let length = content.len().to_be_bytes();
        let length = &length[length.iter().take_while(|b| **b == 0).count()..];
        out.push(0x80 | length.len() as u8);
        out.extend(length);
    }
    out.extend(content);
    out
}

/// Returns the children of the constructed element at the start of `der`, each with its header.
pub(crate) fn children(der: &[u8]) -> Result<Vec<&[u8]>> {
    let (header, length) = header(der)?;
    let mut rest = der.get(header..header + length).ok_or_else(malformed)?;
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (header, length) = self::header(rest)?;
        if rest.len() < header + length {
            return Err(malformed());
        }
        let (child, after) = rest.split_at(header + length);
        found.push(child);
        rest = after;
    }
    Ok(found)
}

/// Returns an element's header and content lengths. Certificates have no multi-byte tags.
fn header(der: &[u8]) -> Result<(usize, usize)> {
    let first = *der.get(1).ok_or_else(malformed)?;
    if first < 0x80 {
        return Ok((2, usize::from(first)));
    }
    let bytes = usize::from(first & 0x7f);
    if !(1..=4).contains(&bytes) {
        return Err(malformed());
    }
    let length = der.get(2..2 + bytes).ok_or_else(malformed)?;
    Ok((
        2 + bytes,
        length.iter().fold(0, |n, b| n << 8 | usize::from(*b)),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SigningRequest;
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SigningKey};
    use rustls_pki_types::alg_id;

    /// Returns a correctly signed request whose subject has this content.
    fn request(subject: &[u8]) -> String {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let fields = [
            element(INTEGER, &[0]),
            element(SEQUENCE, subject),
            key.subject_public_key_info(),
            element(0xa0, &[]),
        ];
        let info = element(SEQUENCE, &fields.concat());
        let algorithm = element(SEQUENCE, alg_id::ECDSA_SHA256.as_ref());
        let signature = key.sign(&info).unwrap();
        pem(
            "CERTIFICATE REQUEST",
            &envelope(&info, &algorithm, &signature),
        )
    }

    #[test]
    fn request_whose_subject_has_bytes_that_are_no_attribute_is_rejected() {
        let ann = name("ann", &[]);
        let set = children(&ann).unwrap()[0].to_vec();
        let parsed = SigningRequest::parse(&request(&set)).unwrap();
        assert_eq!(parsed.subject.user, "ann");

        let attribute = children(&set).unwrap()[0].to_vec();
        for subject in [
            [set.clone(), vec![0, 0]].concat(),
            [set.clone(), vec![5, 0], set.clone()].concat(),
            element(SET, &[attribute.clone(), vec![5, 0], attribute].concat()),
        ] {
            assert!(SigningRequest::parse(&request(&subject)).is_err());
        }
    }
}
