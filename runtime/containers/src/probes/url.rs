//! The URLs of HTTP checks, and the resolution of redirects (RFC 3986, section 5).

use super::{CheckError, check_error};
use std::fmt::{self, Write};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) https: bool,
    /// The host, without the brackets of an IPv6 address.
    pub(super) host: String,
    pub(super) port: u16,
    /// Path and query, escaped for a request line.
    pub(super) target: String,
}

impl Url {
    pub(super) fn new(https: bool, host: String, port: u16, path: &str) -> Self {
        let path = path.split('#').next().unwrap_or_default();
        let mut target = String::from(if path.starts_with('/') { "" } else { "/" });
        for byte in path.bytes() {
            if byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) {
                target.push(char::from(byte));
            } else {
                let _ = write!(target, "%{byte:02X}");
            }
        }
        Self {
            https,
            host,
            port,
            target,
        }
    }

    /// Returns the host and port in the format of the `Host` header.
    pub(super) fn authority(&self) -> String {
        super::authority(&self.host, self.port)
    }

    /// Resolves the value of a `Location` header against this URL.
    pub(super) fn join(&self, location: &str) -> Result<Self, CheckError> {
        let location = location.split('#').next().unwrap_or_default();
        let (scheme, rest) = split_scheme(location);
        let https = match scheme.map(str::to_ascii_lowercase).as_deref() {
            None => self.https,
            Some("http") => false,
            Some("https") => true,
            Some(other) => return Err(check_error(format!("redirect to the scheme {other:?}"))),
        };
        let base = self.target.split('?').next().unwrap_or_default();
        let (host, port, target) = match rest.strip_prefix("//") {
            Some(rest) => {
                let (authority, target) =
                    rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
                let invalid = || check_error(format!("redirect to the invalid URL {location:?}"));
                let (host, port) = split_authority(authority).ok_or_else(invalid)?;
                let port = port.unwrap_or(if https { 443 } else { 80 });
                (host, port, target.to_owned())
            }
            None => {
                let target = match rest.chars().next() {
                    None => self.target.clone(),
                    Some('/') => rest.to_owned(),
                    Some('?') => format!("{base}{rest}"),
                    Some(_) => format!("{}/{rest}", base.rsplit_once('/').unwrap_or_default().0),
                };
                (self.host.as_str(), self.port, target)
            }
        };
        let target = without_dot_segments(&target);
        Ok(Self::new(https, host.to_owned(), port, &target))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.https { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority(), self.target)
    }
}

/// Returns whether a reference names a scheme.
pub(super) fn is_absolute(location: &str) -> bool {
    split_scheme(location).0.is_some()
}

fn split_scheme(location: &str) -> (Option<&str>, &str) {
    match location.split_once(':') {
        Some((scheme, rest)) if !scheme.contains(['/', '?']) => (Some(scheme), rest),
        _ => (None, location),
    }
}

fn split_authority(authority: &str) -> Option<(&str, Option<u16>)> {
    let authority = authority.rsplit('@').next()?;
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
    };
    match port {
        "" | ":" => Some((host, None)),
        port => Some((host, Some(port.strip_prefix(':')?.parse().ok()?))),
    }
}

fn without_dot_segments(target: &str) -> String {
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    let mut kept = Vec::new();
    let mut segments = path.split('/').skip(1).peekable();
    while let Some(segment) = segments.next() {
        if segment == ".." {
            kept.pop();
        }
        match segment {
            "." | ".." if segments.peek().is_some() => {}
            "." | ".." => kept.push(""),
            name => kept.push(name),
        }
    }
    format!("/{}{query}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn base() -> Url {
        Url::new(false, "10.0.0.2".into(), 8080, "a/b c?q=1#f")
    }

    #[test]
    fn locations_are_resolved_against_the_request() {
        for (location, expected) in [
            ("", "http://10.0.0.2:8080/a/b%20c?q=1"),
            (
                "/x?to=http://y/../z",
                "http://10.0.0.2:8080/x?to=http://y/../z",
            ),
            ("x/", "http://10.0.0.2:8080/a/x/"),
            ("../../x/.", "http://10.0.0.2:8080/x/"),
            ("?r=2", "http://10.0.0.2:8080/a/b%20c?r=2"),
            ("//other", "http://other:80/"),
            ("HTTPS://u@10.0.0.2?x", "https://10.0.0.2:443/?x"),
            ("http://[fd00::2]:81/x#y", "http://[fd00::2]:81/x"),
        ] {
            assert_eq!(base().join(location).unwrap().to_string(), expected);
        }
        for invalid in ["ftp://10.0.0.2/", "http://a:port/", "http://[::1/"] {
            assert!(base().join(invalid).is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn no_location_panics_or_breaks_the_request_line(location: String) {
            if let Ok(url) = base().join(&location) {
                prop_assert!(url.target.parse::<hyper::Uri>().is_ok());
                prop_assert!(url.target.bytes().all(|byte| byte.is_ascii_graphic()));
            }
        }
    }
}
