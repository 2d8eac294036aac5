//! Redirects, as in Go's `net/http/client.go`.
//!
//! The statuses 307 and 308 keep a request's method and body, while 301, 302 and 303 turn it into a
//! GET. A bearer token goes only to the first host and its subdomains.

use crate::Error;
use http::{HeaderMap, Method, StatusCode, Uri, header};
use std::{fmt::Write, net::IpAddr};

const MAX_REQUESTS: usize = 10;

/// The course of one request through redirects.
///
/// # Guarantees
/// - 301, 302 and 303 turn the request into a GET without a body. 307 and 308 keep both.
/// - Credentials go only to the first host and its subdomains, on any port. Once a redirect has
///   left those, no later request has them.
/// - Unlike in Go, no redirect leads from HTTPS to HTTP: reviews hold secrets, and keys must be
///   authentic.
#[derive(Clone, Debug)]
pub struct Redirects {
    first_host: String,
    url: Uri,
    method: Method,
    keeps_body: bool,
    keeps_credentials: bool,
    requests: usize,
}

impl Redirects {
    /// Starts with a request for an absolute URL.
    pub fn new(method: Method, url: Uri) -> Self {
        Self {
            first_host: url.host().unwrap_or_default().to_ascii_lowercase(),
            url,
            method,
            keeps_body: true,
            keeps_credentials: true,
            requests: 1,
        }
    }

    /// Takes the head of the response to the current request, and returns whether another follows.
    ///
    /// # Errors
    /// If it is a redirect that must not be followed.
    pub fn follow(&mut self, status: StatusCode, headers: &HeaderMap) -> Result<bool, Error> {
        let location = headers.get(header::LOCATION).filter(|to| !to.is_empty());
        let (Some(location), 301..=303 | 307 | 308) = (location, status.as_u16()) else {
            return Ok(false);
        };
        let location = String::from_utf8_lossy(location.as_bytes());
        let next = resolve_location(&self.url, &location).ok_or(Error::InvalidLocation)?;
        let host = next.host().unwrap_or_default().to_ascii_lowercase();
        if self.url.scheme_str() == Some("https") && next.scheme_str() != Some("https") {
            return Err(Error::Downgrade(host));
        }
        if self.requests == MAX_REQUESTS {
            return Err(Error::TooManyRedirects);
        }

        if status.as_u16() <= 303 {
            self.keeps_body = false;
            if self.method != Method::HEAD {
                self.method = Method::GET;
            }
        }
        let is_name = self.first_host.parse::<IpAddr>().is_err();
        let is_subdomain = is_name && host.ends_with(&format!(".{}", self.first_host));
        self.keeps_credentials &= host == self.first_host || is_subdomain;
        self.requests += 1;
        self.url = next;
        Ok(true)
    }

    /// Returns the URL of the current request.
    pub fn url(&self) -> &Uri {
        &self.url
    }

    /// Returns the method of the current request.
    pub fn method(&self) -> &Method {
        &self.method
    }

    /// Returns whether the current request has the body and the `Content-Type` of the first.
    pub fn keeps_body(&self) -> bool {
        self.keeps_body
    }

    /// Returns whether the current request has the `Authorization` of the first.
    pub fn keeps_credentials(&self) -> bool {
        self.keeps_credentials
    }
}

/// Resolves a `Location` header against the URL that returned it (RFC 3986, section 5.2). Returns
/// `None` unless the result is an HTTP or HTTPS URL without a user.
pub fn resolve_location(base: &Uri, location: &str) -> Option<Uri> {
    let (scheme, authority) = (base.scheme_str()?, base.authority()?);
    let location = escape(location.split('#').next()?);
    if location.split(['/', '?']).next()?.contains(':') {
        return parse(&location);
    }
    if location.starts_with("//") {
        return parse(&format!("{scheme}:{location}"));
    }

    let (path, query) = location.split_at(location.find('?').unwrap_or(location.len()));
    let merged = match path.chars().next() {
        None if query.is_empty() => return Some(base.clone()),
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
    if merged.ends_with("/.") || merged.ends_with("/..") {
        segments.push("");
    }
    parse(&format!(
        "{scheme}://{authority}/{}{query}",
        segments.join("/")
    ))
}

/// Parses an absolute HTTP or HTTPS URL without a user.
pub(crate) fn parse(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let (authority, host) = (url.authority()?.as_str(), url.host()?);
    // `Uri` treats a malformed port as absent.
    let is_plain = authority == host || url.port_u16().is_some() && !authority.contains('@');
    let is_http = matches!(url.scheme_str(), Some("http" | "https"));
    (is_http && is_plain && !host.is_empty()).then_some(url)
}

/// Escapes spaces and what is not ASCII, which servers often leave in a location.
fn escape(location: &str) -> String {
    let mut escaped = String::new();
    for byte in location.bytes() {
        if byte.is_ascii_graphic() {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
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
            ("..", Some("https://r.test:5000/v2/a/")),
            ("?again", Some("https://r.test:5000/v2/a/blobs/x?again")),
            ("/a b#c:d", Some("https://r.test:5000/a%20b")),
            ("ftp://s.test/b", None),
            ("https://r.test:5000@s.test/", None),
            ("https://s.test:port/", None),
        ] {
            let got = resolve_location(&base, location).map(|url| url.to_string());
            assert_eq!(got.as_deref(), resolved, "{location}");
        }
    }

    /// Follows these responses to a POST, and describes the last request.
    fn after(responses: &[(u16, &str)]) -> Result<String, Error> {
        let mut course = Redirects::new(Method::POST, parse("https://a.test/").unwrap());
        for (status, location) in responses {
            let headers = HeaderMap::from_iter([(header::LOCATION, location.parse().unwrap())]);
            course.follow(StatusCode::from_u16(*status).unwrap(), &headers)?;
        }
        let body = if course.keeps_body() { " body" } else { "" };
        let token = if course.keeps_credentials() {
            " token"
        } else {
            ""
        };
        Ok(format!("{} {}{body}{token}", course.method(), course.url()))
    }

    #[test]
    fn method_body_and_credentials_follow_the_rules_of_go() {
        let cases: [(&[_], _); 7] = [
            (
                &[(307, "/b"), (308, "c")],
                "POST https://a.test/c body token",
            ),
            (&[(302, "/b"), (307, "/c")], "GET https://a.test/c token"),
            (
                &[(307, "//x.A.test:1/")],
                "POST https://x.A.test:1/ body token",
            ),
            (&[(307, "//xa.test/")], "POST https://xa.test/ body"),
            (
                &[(303, "//b.test/"), (301, "//a.test/")],
                "GET https://a.test/",
            ),
            (
                &[(304, "/b"), (201, "/b")],
                "POST https://a.test/ body token",
            ),
            (&[(302, "")], "POST https://a.test/ body token"),
        ];
        for (responses, expected) in cases {
            assert_eq!(after(responses).unwrap(), expected);
        }
    }

    #[test]
    fn tenth_redirect_and_one_to_plain_http_are_refused() {
        after(&[(307, "/"); 9]).unwrap();
        assert_eq!(after(&[(307, "/"); 10]), Err(Error::TooManyRedirects));
        let downgrade = Err(Error::Downgrade("a.test".into()));
        assert_eq!(after(&[(307, "http://a.test/")]), downgrade);
    }
}
