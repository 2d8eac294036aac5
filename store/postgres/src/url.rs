//! The connection URIs of libpq: `postgres://user:password@host:port,host:port/name?key=value`.
//!
//! Source: PostgreSQL's manual, "Connection URIs". The parser of tokio-postgres rejects most of the
//! TLS parameters. An error here quotes nothing of the URL, since any part may be of the password.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::collections::BTreeMap;

const SCHEMES: [&str; 2] = ["postgres://", "postgresql://"];
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'/')
    .remove(b'_');

/// A URL, taken apart. It has no `Debug`, because it holds a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Url {
    /// All parts, by the keywords of libpq.
    pub(crate) parameters: BTreeMap<String, String>,
    pub(crate) without_password: String,
    /// Whether a parameter follows `password`, and so may be its rest after an unescaped `&`.
    pub(crate) may_have_split_password: bool,
}

/// The reason why a text is no URL.
pub(crate) type Malformed = &'static str;

pub(crate) fn has_scheme(text: &str) -> bool {
    SCHEMES.iter().any(|scheme| text.starts_with(scheme))
}

impl Url {
    pub(crate) fn parse(text: &str) -> Result<Self, Malformed> {
        let scheme = SCHEMES.iter().find(|scheme| text.starts_with(**scheme));
        let scheme = scheme.ok_or("it must start with postgres:// or postgresql://")?;
        let rest = &text[scheme.len()..];

        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        if login.contains(['/', '?']) {
            return Err("write / and ? in a password as %2F and %3F, and @ in a parameter as %40");
        }
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (addresses, database) = location.split_once('/').unwrap_or((location, ""));
        let (hosts, ports) = split_addresses(addresses)?;

        let separator = if user.is_empty() { "" } else { "@" };
        let mut url = Self {
            parameters: BTreeMap::new(),
            without_password: format!("{scheme}{user}{separator}{location}"),
            may_have_split_password: false,
        };
        for (key, value) in [
            ("user", user),
            ("password", password),
            ("host", &hosts),
            ("port", &ports),
            ("dbname", database),
        ] {
            if !value.is_empty() {
                url.parameters.insert(key.to_owned(), decode(value)?);
            }
        }

        let mut is_after_password = false;
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair
                .split_once('=')
                .ok_or("each parameter must have the form name=value")?;
            let key = decode(key)?;
            url.may_have_split_password |= is_after_password;
            is_after_password |= key == "password";
            url.set(&key, &decode(value)?);
        }
        Ok(url)
    }

    /// Adds a parameter, which overrides what the URL had.
    pub(crate) fn set(&mut self, key: &str, value: &str) {
        if key != "password" {
            let has_query = self.without_password.contains('?');
            let separator = if has_query { '&' } else { '?' };
            let [key, value] = [key, value].map(|text| utf8_percent_encode(text, ESCAPED));
            self.without_password += &format!("{separator}{key}={value}");
        }

        // libpq's spelling for the URLs of JDBC.
        let (key, value) = match (key, value) {
            ("ssl", "true") => ("sslmode", "require"),
            other => other,
        };
        self.parameters.insert(key.to_owned(), value.to_owned());
    }
}

/// Turns `a:1,[::1]` into the lists `a,::1` and `1,`.
fn split_addresses(addresses: &str) -> Result<(String, String), Malformed> {
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for address in addresses.split(',') {
        let (host, port) = match address.strip_prefix('[') {
            None => address.split_once(':').unwrap_or((address, "")),
            Some(rest) => rest
                .split_once("]:")
                .or(rest.strip_suffix(']').map(|host| (host, "")))
                .ok_or("an IPv6 address must end with ]")?,
        };
        hosts.push(host);
        ports.push(port);
    }
    Ok((hosts.join(","), ports.join(",")))
}

fn decode(text: &str) -> Result<String, Malformed> {
    let is_escape = |rest: &str| {
        let digits = rest.as_bytes().get(..2);
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit) && digits != b"00")
    };
    if !text.split('%').skip(1).all(is_escape) {
        return Err("a % must begin an escape such as %40; write the sign itself as %25");
    }
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| "its escapes must spell UTF-8")?.into())
}
