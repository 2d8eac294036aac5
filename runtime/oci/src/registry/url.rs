//! URL operations that `http::Uri` lacks.

pub(super) use luthier_outbound::resolve_location as resolve;

use http::Uri;
use std::{fmt::Write, net::IpAddr};

/// Scheme, host and port: the unit that credentials belong to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Origin {
    pub(super) tls: bool,
    /// Lowercase, and without the brackets of an IPv6 address.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Origin {
    pub(super) fn of(url: &Uri) -> Self {
        let tls = url.scheme_str() == Some("https");
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        Self {
            tls,
            host: host.to_ascii_lowercase(),
            port: url.port_u16().unwrap_or(if tls { 443 } else { 80 }),
        }
    }

    pub(super) fn is_loopback(&self) -> bool {
        let address = self.host.parse::<IpAddr>();
        self.host == "localhost" || address.is_ok_and(|a| a.to_canonical().is_loopback())
    }
}

/// Parses an absolute HTTP or HTTPS URL without user information.
pub(super) fn parse(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let (authority, host) = (url.authority()?.as_str(), url.host()?);
    // `Uri` treats a malformed port as absent.
    let plain = authority == host || url.port_u16().is_some() && !authority.contains('@');
    let http = matches!(url.scheme_str(), Some("http" | "https"));
    (http && plain && !host.is_empty()).then_some(url)
}

/// Returns the URL for messages, without its query: signed URLs have secrets there.
pub(super) fn without_query(url: &Uri) -> String {
    let authority = url.authority().map_or("", |a| a.as_str());
    let scheme = url.scheme_str().unwrap_or_default();
    format!("{scheme}://{authority}{:.300}", url.path())
}

/// Encodes a query or form.
pub(super) fn form(pairs: &[(&str, &str)]) -> String {
    let mut text = String::new();
    for (key, value) in pairs {
        let _ = write!(text, "{}{key}=", if text.is_empty() { "" } else { "&" });
        for byte in value.bytes() {
            if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                text.push(byte.into());
            } else {
                let _ = write!(text, "%{byte:02X}");
            }
        }
    }
    text
}
