//! Minimal DER and PEM encoding, for RSA keys and to replace the subject of a certificate.
//!
//! rcgen holds one value per attribute type, but a Kubernetes user needs one organization per
//! group.

use crate::{Error, ErrorKind, Result};
use base64::{Engine, engine::general_purpose::STANDARD};

const SEQUENCE: u8 = 0x30;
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

/// Returns the certificate `der` with its subject replaced, re-signed by `sign`.
pub(crate) fn with_subject(
    der: &[u8],
    subject: &[u8],
    sign: impl FnOnce(&[u8]) -> Result<Vec<u8>>,
) -> Result<Vec<u8>> {
    // Certificate ::= SEQUENCE { tbsCertificate, signatureAlgorithm, signature } (RFC 5280, 4.1)
    let outer = children(der)?;
    let [tbs, algorithm, _] = outer[..] else {
        return Err(malformed());
    };
    // TBSCertificate ::= SEQUENCE { version, serialNumber, signature, issuer, validity, subject, ..
    // }
    let mut fields = children(tbs)?;
    *fields.get_mut(5).ok_or_else(malformed)? = subject;
    let tbs = element(SEQUENCE, &fields.concat());
    let mut signature = vec![0]; // no unused bits
    signature.extend(sign(&tbs)?);
    let parts = [tbs, algorithm.to_vec(), element(BIT_STRING, &signature)];
    Ok(element(SEQUENCE, &parts.concat()))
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

fn malformed() -> Error {
    Error::new(ErrorKind::Malformed, "read", "certificate")
}

fn element(tag: u8, content: &[u8]) -> Vec<u8> {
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
fn children(der: &[u8]) -> Result<Vec<&[u8]>> {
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
