//! Validates IP addresses and CIDRs.
//!
//! Source: `k8s.io/apimachinery/pkg/util/validation/ip.go`.

use super::{Errors, Field};
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr};

/// Parses an address as Kubernetes does before it judges its form: numbers may have leading zeros,
/// and an IPv4-mapped address is IPv4.
pub(crate) fn parse(text: &str) -> Option<IpAddr> {
    parse_with_zeros(text).map(|address| address.to_canonical())
}

fn parse_with_zeros(text: &str) -> Option<IpAddr> {
    fn trim(mut part: &str) -> &str {
        while matches!(part.as_bytes(), [b'0', next, ..] if next.is_ascii_hexdigit()) {
            part = &part[1..];
        }
        part
    }
    let trimmed = || String::from_iter(text.split_inclusive(['.', ':']).map(trim));
    text.parse().or_else(|_| trimmed().parse()).ok()
}

/// Parses a CIDR whose numbers may have leading zeros.
pub(crate) fn parse_range(text: &str) -> Option<IpNet> {
    let (address, length) = text
        .split_once('/')
        .filter(|(_, length)| !length.starts_with('+'))?;
    IpNet::new(parse_with_zeros(address)?, length.parse().ok()?).ok()
}

/// Validates an address that need not be in canonical form, and returns it if it can be parsed.
pub(crate) fn address(target: &Field<'_>, errors: &mut Errors) -> Option<IpAddr> {
    let text = target.text();
    if let Ok(address) = text.parse() {
        return Some(IpAddr::V4(address));
    }
    let address = parse(&text);
    match (address, text.parse::<IpAddr>()) {
        (None, _) => errors.invalid(
            target,
            "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        ),
        (_, Err(_)) => errors.invalid(target, "must not have leading 0s"),
        (Some(address), Ok(written)) if address != written => {
            errors.invalid(target, "must not be an IPv4-mapped IPv6 address");
        }
        _ => {}
    }
    address
}

/// Requires an address in canonical form.
pub(crate) fn canonical_address(target: &Field<'_>, errors: &mut Errors) {
    let before = errors.0.len();
    if let Some(address) = address(target, errors)
        && errors.0.len() == before
        && !target.is(&address.to_string())
    {
        errors.invalid(target, format!("must be in canonical form (\"{address}\")"));
    }
}

/// Validates a CIDR that need not be in canonical form, and returns its address and prefix length.
pub(crate) fn range(target: &Field<'_>, errors: &mut Errors) -> Option<(IpAddr, u8)> {
    let text = target.text();
    let Some(range) = parse_range(&text) else {
        errors.invalid(
            target,
            "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
        );
        return None;
    };
    let (address, length) = text.split_once('/')?;
    if address.parse::<IpAddr>().is_err() || length != range.prefix_len().to_string() {
        errors.invalid(target, "must not have leading 0s in IP or prefix length");
    } else if range.addr().to_canonical() != range.addr() {
        errors.invalid(target, "must not have an IPv4-mapped IPv6 address");
    } else if range.network() != range.addr() {
        errors.invalid(target, "must not have bits set beyond the prefix length");
    }
    Some((range.addr(), range.prefix_len()))
}

/// Requires a CIDR in canonical form.
pub(crate) fn canonical_range(target: &Field<'_>, errors: &mut Errors) {
    let before = errors.0.len();
    if let Some((address, length)) = range(target, errors)
        && errors.0.len() == before
        && !target.is(&format!("{address}/{length}"))
    {
        errors.invalid(
            target,
            format!("must be in canonical form (\"{address}/{length}\")"),
        );
    }
}

/// Warns of an address that is not in canonical form.
pub(crate) fn address_warnings(target: &Field<'_>, warnings: &mut Vec<String>) {
    // The strict parser accepts only one form of an IPv4 address.
    if target.text().parse::<Ipv4Addr>().is_ok() {
        return;
    }
    warn_unless(
        target,
        parse(&target.text()).map(|address| address.to_string()),
        warnings,
    );
}

/// Warns of a CIDR that is not in canonical form.
pub(crate) fn range_warnings(target: &Field<'_>, warnings: &mut Vec<String>) {
    warn_unless(
        target,
        parse_range(&target.text()).map(|range| range.trunc().to_string()),
        warnings,
    );
}

fn warn_unless(target: &Field<'_>, canonical: Option<String>, warnings: &mut Vec<String>) {
    if let Some(canonical) = canonical.filter(|canonical| !target.is(canonical)) {
        warnings.push(format!(
            "{}: write {:?} in its canonical form {canonical:?}",
            target.path(),
            target.text()
        ));
    }
}

/// Rejects an address that other machines cannot reach. A cluster on one machine allows `loopback`.
pub(crate) fn reachable(target: &Field<'_>, loopback: bool, errors: &mut Errors) {
    let Some(address) = parse(&target.text()) else {
        return errors.invalid(target, "must be a valid IP address");
    };
    let (is_link_local, is_multicast) = match address {
        IpAddr::V4(v4) => (v4.is_link_local(), v4.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(v6) => (
            v6.is_unicast_link_local(),
            v6.segments()[0] & 0xff0f == 0xff02,
        ),
    };
    for (is_in_range, range) in [
        (address.is_unspecified(), "unspecified"),
        (
            address.is_loopback() && !loopback,
            "in the loopback range (127.0.0.0/8, ::1/128)",
        ),
        (
            is_link_local,
            "in the link-local range (169.254.0.0/16, fe80::/10)",
        ),
        (
            is_multicast,
            "in the link-local multicast range (224.0.0.0/24, ff02::/10)",
        ),
    ] {
        if is_in_range {
            errors.invalid(target, format!("may not be {range}"));
        }
    }
}
