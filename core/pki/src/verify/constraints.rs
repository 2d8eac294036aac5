//! Subject alternative names, and the name constraints of a CA, as in Go's `constraints.go`.

use crate::CertificateError;
use std::{fmt, net::IpAddr};
use x509_parser::{
    asn1_rs::Tag,
    prelude::{GeneralName, GeneralSubtree, NameConstraints},
};

/// The limit on the number of names times the number of constraints.
const MAX_COMPARISONS: usize = 250_000;

/// A subject alternative name, of one of the types that Go reads.
#[derive(Clone, Debug)]
pub(super) enum Name {
    Dns(String),
    Ip(IpAddr),
    Email(String),
    Uri(String),
}

impl Name {
    /// Skips names of other types. Returns `None` if one is invalid.
    pub(super) fn parse_all(all: &[GeneralName<'_>]) -> Option<Vec<Self>> {
        let ascii = |text: &str| text.is_ascii().then(|| text.to_owned());
        let mut names = Vec::new();
        for name in all {
            names.push(match name {
                GeneralName::DNSName(text) => Self::Dns(ascii(text)?),
                GeneralName::RFC822Name(text) => Self::Email(ascii(text)?),
                GeneralName::URI(text) if is_domain(uri_host(text)) => Self::Uri(ascii(text)?),
                GeneralName::IPAddress(bytes) => Self::Ip(crate::alt_name::address(bytes)?),
                GeneralName::URI(_) | GeneralName::Invalid(Tag(1 | 2 | 6 | 7), _) => return None,
                _ => continue,
            });
        }
        Some(names)
    }

    /// Returns whether constraints can be applied to it.
    fn is_comparable(&self) -> bool {
        match self {
            Self::Dns(name) => is_domain(name),
            Self::Ip(_) => true,
            Self::Email(address) => mailbox(address).is_some(),
            Self::Uri(uri) => {
                let host = uri_host(uri);
                !host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err()
            }
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dns(name) => write!(f, "DNS name {name:?}"),
            Self::Ip(address) => write!(f, "IP address {address}"),
            Self::Email(address) => write!(f, "email address {address:?}"),
            Self::Uri(uri) => write!(f, "URI {uri:?}"),
        }
    }
}

/// A set of names of one type.
#[derive(Debug)]
enum Subtree {
    Dns(String),
    /// An address followed by a mask of the same length.
    Ip(Vec<u8>),
    /// A mailbox or a domain.
    Email(String),
    Uri(String),
}

impl Subtree {
    /// Returns whether it contains `name`; `None` if that is of another type. A wildcard that only
    /// overlaps it counts if `is_excluded`.
    fn contains(&self, name: &Name, is_excluded: bool) -> Option<bool> {
        let has = |domain: &str, host: &str| {
            is_within(host, domain) || is_excluded && wildcard_covers(host, domain)
        };
        Some(match (self, name) {
            (Self::Dns(domain), Name::Dns(host)) => has(domain, host),
            (Self::Uri(domain), Name::Uri(uri)) => has(domain, uri_host(uri)),
            (Self::Email(constraint), Name::Email(address)) => {
                let (user, host) = mailbox(address)?;
                match mailbox(constraint) {
                    Some((only, domain)) => only == user && domain.eq_ignore_ascii_case(host),
                    None => has(constraint, host),
                }
            }
            (Self::Ip(range), Name::Ip(address)) => {
                let (network, mask) = range.split_at(range.len() / 2);
                let is_inside = |address: IpAddr| {
                    let octets = match address {
                        IpAddr::V4(address) => address.octets().to_vec(),
                        IpAddr::V6(address) => address.octets().to_vec(),
                    };
                    octets.len() == mask.len()
                        && (0..mask.len()).all(|i| (octets[i] ^ network[i]) & mask[i] == 0)
                };
                // A certificate for ::ffff:10.0.0.1 is also one for 10.0.0.1.
                is_inside(*address) || is_excluded && is_inside(address.to_canonical())
            }
            _ => return None,
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct Constraints {
    permitted: Vec<Subtree>,
    excluded: Vec<Subtree>,
    /// Whether it restricts names of another type, which is not enforced.
    pub(super) has_unknown_type: bool,
}

impl Constraints {
    /// Returns `None` if the extension, whose encoding is `der`, is invalid.
    pub(super) fn parse(extension: &NameConstraints<'_>, der: &[u8]) -> Option<Self> {
        // x509-parser leaves out a list that it cannot read, which would lift its restriction.
        let lists = [&extension.permitted_subtrees, &extension.excluded_subtrees];
        if lists.into_iter().flatten().count() != crate::der::children(der).ok()?.len() {
            return None;
        }

        let permitted = extension.permitted_subtrees.as_deref().unwrap_or_default();
        let excluded = extension.excluded_subtrees.as_deref().unwrap_or_default();
        let count = permitted.len() + excluded.len();

        let (permitted, excluded) = (subtrees(permitted)?, subtrees(excluded)?);
        (count > 0).then(|| Self {
            has_unknown_type: permitted.len() + excluded.len() < count,
            permitted,
            excluded,
        })
    }

    pub(super) fn check(&self, names: &[Name]) -> Result<(), CertificateError> {
        if names.len() * (self.permitted.len() + self.excluded.len()) > MAX_COMPARISONS {
            let why = "it has too many name constraints for this number of names";
            return Err(CertificateError::other(why));
        }
        match names.iter().find(|name| !self.allows(name)) {
            Some(name) => Err(CertificateError::other(format!(
                "its name constraints do not allow the {name}"
            ))),
            None => Ok(()),
        }
    }

    fn allows(&self, name: &Name) -> bool {
        let of_its_type = self.permitted.iter();
        let mut permitted = of_its_type
            .filter_map(|s| s.contains(name, false))
            .peekable();
        let mut excluded = self.excluded.iter().filter_map(|s| s.contains(name, true));
        name.is_comparable()
            && (permitted.peek().is_none() || permitted.any(|contains| contains))
            && !excluded.any(|contains| contains)
    }
}

/// Skips subtrees of other types. Returns `None` if one is invalid.
fn subtrees(all: &[GeneralSubtree<'_>]) -> Option<Vec<Subtree>> {
    let domain = |text: &str| {
        let is_valid = text != "." && is_domain(text.strip_prefix('.').unwrap_or(text));
        is_valid.then(|| text.to_owned())
    };
    let mut subtrees = Vec::new();
    for subtree in all {
        subtrees.push(match subtree.base {
            GeneralName::DNSName(text) => Subtree::Dns(domain(text)?),
            GeneralName::URI(text) if text.parse::<IpAddr>().is_err() => {
                Subtree::Uri(domain(text)?)
            }
            GeneralName::RFC822Name(text) if text.contains('@') => {
                Subtree::Email(mailbox(text).map(|_| text.to_owned())?)
            }
            GeneralName::RFC822Name(text) => Subtree::Email(domain(text)?),
            GeneralName::IPAddress(range) if is_range(range) => Subtree::Ip(range.to_vec()),
            GeneralName::URI(_) | GeneralName::IPAddress(_) | GeneralName::Invalid(..) => {
                return None;
            }
            _ => continue,
        });
    }
    Some(subtrees)
}

fn is_range(bytes: &[u8]) -> bool {
    let mask = &bytes[bytes.len() / 2..];
    let bits = mask
        .iter()
        .flat_map(|byte| (0..8).map(move |i| byte << i & 0x80 != 0));
    matches!(bytes.len(), 8 | 32) && bits.skip_while(|is_set| *is_set).all(|is_set| !is_set)
}

/// Returns whether `host` is `domain` or below it. A leading dot leaves out the domain itself.
fn is_within(host: &str, domain: &str) -> bool {
    let Some(at) = host.len().checked_sub(domain.len()) else {
        return false;
    };
    let (labels, suffix) = host.as_bytes().split_at(at);
    let is_at_label = matches!(labels, [] | [.., b'.']) || domain.starts_with('.');
    domain.is_empty() || is_at_label && suffix.eq_ignore_ascii_case(domain.as_bytes())
}

/// Returns whether `pattern` is a wildcard that matches the name `domain`.
fn wildcard_covers(pattern: &str, domain: &str) -> bool {
    let parents = pattern.split_once('.').zip(domain.split_once('.'));
    pattern.starts_with('*') && parents.is_some_and(|((_, a), (_, b))| a.eq_ignore_ascii_case(b))
}

/// Returns whether `text` is empty, or labels of visible ASCII without a final dot.
fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_graphic());
    text.is_empty() || text.split('.').all(is_label)
}

/// Splits an address into user and domain. One with quotes or escapes is not understood, and so is
/// rejected under any constraint.
fn mailbox(address: &str) -> Option<(&str, &str)> {
    let (user, domain) = address.split_once('@')?;
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&b);
    let is_atom = |atom: &str| !atom.is_empty() && atom.bytes().all(is_allowed);
    (user.split('.').all(is_atom) && is_domain(domain)).then_some((user, domain))
}

/// Returns the host of a URI, which is empty for one such as `urn:a:b`.
fn uri_host(uri: &str) -> &str {
    let rest = uri.split_once(':').map_or(uri, |(_, rest)| rest);
    let rest = rest.strip_prefix("//").unwrap_or_default();
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    match host.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => host,
    }
}
