//! URL operations that `http::Uri` lacks.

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

/// Resolves a `Location` header against the URL that returned it (RFC 3986, 5.2).
pub(super) fn resolve(base: &Uri, location: &str) -> Option<Uri> {
    let (scheme, authority) = (base.scheme_str()?, base.authority()?);
    let first = location.split(['/', '?', '#']).next()?;
    if first.contains(':') {
        return parse(location);
    }
    if location.starts_with("//") {
        return parse(&format!("{scheme}:{location}"));
    }
    let (path, query) = location.split_at(location.find(['?', '#']).unwrap_or(location.len()));
    let merged = match path.chars().next() {
        None => base.path().to_owned(),
        Some('/') => path.to_owned(),
        Some(_) => format!("{}/{path}", base.path().rsplit_once('/')?.0),
    };
    let mut segments = Vec::new();
    for segment in merged.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            other => segments.push(other),
        }
    }
    let path = segments.join("/");
    parse(&format!("{scheme}://{authority}/{path}{query}"))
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
            match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                true => text.push(byte.into()),
                false => drop(write!(text, "%{byte:02X}")),
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_resolved_against_the_request() {
        let base = parse("https://r.test:5000/v2/a/blobs/x?ns=y").unwrap();
        for (location, resolved) in [
            ("http://s.test/b?sig=1", Some("http://s.test/b?sig=1")),
            ("//s.test/b", Some("https://s.test/b")),
            ("/b//c?u=/../", Some("https://r.test:5000/b//c?u=/../")),
            ("../data/./z", Some("https://r.test:5000/v2/a/data/z")),
            ("?again", Some("https://r.test:5000/v2/a/blobs/x?again")),
            ("ftp://s.test/b", None),
            ("https://r.test:5000@s.test/", None),
            ("https://s.test:port/", None),
        ] {
            let got = resolve(&base, location).map(|url| url.to_string());
            assert_eq!(got.as_deref(), resolved, "{location}");
        }
    }
}
