//! The match of a server's name with its certificate, as in Go's `Certificate.VerifyHostname`.

use super::{certificate::Certificate, constraints::Name};
use crate::CertificateError;
use rustls_pki_types::ServerName;
use std::net::IpAddr;

/// The number of a certificate's names that an error lists.
const MAX_LISTED_NAMES: usize = 20;

pub(super) fn check(leaf: &Certificate, server: &ServerName<'_>) -> Result<(), CertificateError> {
    let wanted = server.to_str();
    let address = wanted.parse::<IpAddr>().ok();
    let mut offered = Vec::new();
    for name in &leaf.names {
        match (name, address) {
            (Name::Ip(own), Some(address)) if own.to_canonical() == address.to_canonical() => {
                return Ok(());
            }
            (Name::Dns(pattern), None) if matches(pattern, &wanted) => return Ok(()),
            (Name::Ip(own), Some(_)) => offered.push(own.to_string()),
            (Name::Dns(pattern), None) => offered.push(pattern.escape_debug().to_string()),
            _ => {}
        }
    }

    // The words are Go's, for which users search.
    offered.truncate(MAX_LISTED_NAMES);
    Err(CertificateError::other(if !offered.is_empty() {
        format!(
            "certificate is valid for {}, not {wanted}",
            offered.join(", ")
        )
    } else if address.is_some() {
        format!("cannot validate certificate for {wanted} because it doesn't contain any IP SANs")
    } else if matches(&leaf.common_name, &wanted) {
        "certificate relies on legacy Common Name field, use SANs instead".to_owned()
    } else {
        format!("certificate is not valid for any names, but wanted to match {wanted}")
    }))
}

/// Returns whether `pattern` is `host`, or has `*` for its first label. rustls has checked that
/// `host` is a valid name.
fn matches(pattern: &str, host: &str) -> bool {
    if pattern.eq_ignore_ascii_case(host) {
        return true;
    }
    let host = host.strip_suffix('.').unwrap_or(host);
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(parent), Some((_, rest))) => parent.eq_ignore_ascii_case(rest),
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn wildcard_stands_for_exactly_the_first_label() {
        for (pattern, host, is_match) in [
            ("a.test", "A.test.", true),
            ("a.test.", "a.test", false),
            ("*.svc", "hook.svc", true),
            ("*.svc", "hook.default.svc", false),
            ("*.svc", "svc", false),
            ("*", "svc", false),
            ("h*.svc", "hook.svc", false),
            ("hook.*.svc", "hook.default.svc", false),
        ] {
            assert_eq!(super::matches(pattern, host), is_match, "{pattern} {host}");
        }
    }
}
