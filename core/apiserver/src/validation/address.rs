//! Validates IP addresses and CIDRs.

use super::field::{Errors, Field};
use std::net::IpAddr;

const INVALID_ADDRESS: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";

/// Parses an IP address, accepting leading zeros in IPv4. Kubernetes parses them before it reports
/// them.
fn parse_lenient(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| {
        let parts: Vec<u8> = text
            .split('.')
            .map(|p| p.parse().ok())
            .collect::<Option<_>>()?;
        Some(<[u8; 4]>::try_from(parts).ok()?.into())
    })
}

/// Parses an IP address, and records an error if it is invalid.
pub(super) fn address(target: &Field<'_>, errors: &mut Errors) -> Option<IpAddr> {
    let text = target.text();
    let Some(address) = parse_lenient(&text) else {
        errors.invalid(target, INVALID_ADDRESS);
        return None;
    };
    if text.parse::<IpAddr>().is_err() {
        errors.invalid(target, "must not have leading 0s");
    }
    if matches!(address, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some()) {
        errors.invalid(target, "must not be an IPv4-mapped IPv6 address");
    }
    Some(address)
}

/// Requires an address in canonical form.
pub(super) fn canonical_address(target: &Field<'_>, errors: &mut Errors) {
    let before = errors.0.len();
    if let Some(address) = address(target, errors)
        && errors.0.len() == before
        && address.to_string() != target.text()
    {
        let address = crate::status::go_quote(&address.to_string());
        errors.invalid(target, format!("must be in canonical form ({address})"));
    }
}

/// Parses a CIDR into its address and prefix length, and records an error if it is invalid.
pub(super) fn range(target: &Field<'_>, errors: &mut Errors) -> Option<(IpAddr, u8)> {
    let text = target.text();
    let parts = text.split_once('/').and_then(|(address, length)| {
        let address = parse_lenient(address)?;
        let length: u8 = length.parse().ok()?;
        let max_length = if address.is_ipv4() { 32 } else { 128 };
        (length <= max_length).then_some((address, length))
    });
    let Some((address, length)) = parts else {
        let detail = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
        errors.invalid(target, detail);
        return None;
    };
    let first = ipnet::IpNet::new(address, length).ok()?.network();
    let address_text = text.split('/').next().unwrap_or_default();
    let length_text = text.split('/').nth(1).unwrap_or_default();
    if address_text.parse::<IpAddr>().is_err() || length_text != length.to_string() {
        errors.invalid(target, "must not have leading 0s in IP or prefix length");
    }
    if matches!(address, IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some()) {
        errors.invalid(target, "must not have an IPv4-mapped IPv6 address");
    }
    if first != address {
        errors.invalid(target, "must not have bits set beyond the prefix length");
    }
    Some((address, length))
}

/// The error detail for an endpoint with a loopback address.
pub(crate) const LOOPBACK: &str = "may not be in the loopback range (127.0.0.0/8, ::1/128)";

/// Rejects an address that other machines cannot reach.
pub(super) fn reachable(target: &Field<'_>, errors: &mut Errors) {
    let text = target.text();
    let Ok(address) = text.parse::<IpAddr>() else {
        return errors.invalid(target, "must be a valid IP address");
    };
    let (is_link_local, is_multicast) = match address {
        IpAddr::V4(v4) => {
            let octets = v4.octets();
            (v4.is_link_local(), octets[..3] == [224, 0, 0])
        }
        IpAddr::V6(v6) => {
            let first = v6.segments()[0];
            (first & 0xffc0 == 0xfe80, first & 0xff0f == 0xff02)
        }
    };
    if address.is_unspecified() {
        errors.invalid(target, format!("may not be unspecified ({text})"));
    }
    if address.is_loopback() {
        errors.invalid(target, LOOPBACK);
    }
    if is_link_local {
        let detail = "may not be in the link-local range (169.254.0.0/16, fe80::/10)";
        errors.invalid(target, detail);
    }
    if is_multicast {
        let detail = "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)";
        errors.invalid(target, detail);
    }
}
