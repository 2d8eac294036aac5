//! URLs, as Go's `net/url` reads them.
//!
//! Source: `k8s.io/apiserver/pkg/cel/library/urls.go`.

use super::{Called, Meter, Overloads, convert, entry, get};
use crate::{
    formats::is_uri,
    value::{Text, Value},
};
use std::{collections::BTreeMap, sync::Arc};

/// The memory that one parameter of a query takes besides its text.
const PARAMETER_BYTES: u64 = 128;

/// The parts of a URL. They are shared, since reading one costs 1 whatever its length.
#[derive(Debug, Default, PartialEq)]
struct Url {
    scheme: Arc<str>,
    user: Option<String>,
    host: Arc<str>,
    hostname: Arc<str>,
    port: Arc<str>,
    /// Escaped.
    path: Arc<str>,
    /// The text after a scheme that no slash follows, as in `mailto:`.
    opaque: String,
    /// Whether there is a `?`, even with nothing after it.
    has_query: bool,
    query: String,
    fragment: Vec<u8>,
}

opaque!(Url, "kubernetes.URL");

const PART: &str = ".kubernetes.URL -> string";

pub(super) const FUNCTIONS: &[Overloads] = &[
    entry("url", "string -> kubernetes.URL", |args, meter| {
        convert(args, meter, |text| {
            parse(text).ok_or_else(|| {
                format!(
                    "URL parse error during conversion from string: {}",
                    fault(text)
                )
            })
        })
    }),
    entry("isURL", "string -> bool", is_url),
    entry("getScheme", PART, |args, _| {
        get(args, |url: &Url| shared(&url.scheme))
    }),
    entry("getHost", PART, |args, _| {
        get(args, |url: &Url| shared(&url.host))
    }),
    entry("getHostname", PART, |args, _| {
        get(args, |url: &Url| shared(&url.hostname))
    }),
    entry("getPort", PART, |args, _| {
        get(args, |url: &Url| shared(&url.port))
    }),
    entry("getEscapedPath", PART, |args, _| {
        get(args, |url: &Url| shared(&url.path))
    }),
    entry(
        "getQuery",
        ".kubernetes.URL -> map(string, list(string))",
        query,
    ),
];

pub(super) fn fault(text: &str) -> String {
    format!("parse {text:?}: invalid URI for request")
}

fn is_url<'a>(args: &[Value<'a>], meter: &mut Meter) -> Called<'a> {
    let [Value::String(text)] = args else {
        return Ok(None);
    };
    meter.reserve(text.len() as u64)?;
    Ok(Some(is_uri(text).into()))
}

fn parse(text: &str) -> Option<Url> {
    let text = Some(text).filter(|text| is_uri(text))?;
    let (text, fragment) = text.split_once('#').unwrap_or((text, ""));
    let has_query = text.contains('?');
    let (text, query) = text.split_once('?').unwrap_or((text, ""));
    let (scheme, mut path) = text
        .split_once(':')
        .filter(|_| !text.starts_with('/'))
        .unwrap_or(("", text));
    let mut url = Url {
        scheme: scheme.to_ascii_lowercase().into(),
        has_query,
        query: query.into(),
        fragment: unescape(fragment)?,
        ..Url::default()
    };
    if let Some(rest) = path.strip_prefix("//").filter(|_| !text.starts_with("///")) {
        // Without a scheme, `is_uri` has checked the authority only as a path.
        if scheme.is_empty() && !is_uri(&format!("any:{text}")) {
            return None;
        }
        let authority;
        (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (user, host) = authority.rsplit_once('@').unzip();
        let host = String::from_utf8_lossy(&unescape(host.unwrap_or(authority))?).into_owned();
        let (name, port) = host
            .rsplit_once(':')
            .filter(|_| !host.ends_with(']'))
            .unwrap_or((&host, ""));
        let address = name
            .strip_prefix('[')
            .and_then(|name| name.strip_suffix(']'));
        (url.hostname, url.port) = (address.unwrap_or(name).into(), port.into());
        (url.user, url.host) = (user.map(str::to_owned), host.into());
    } else if !scheme.is_empty() && !path.starts_with('/') {
        url.opaque = std::mem::take(&mut path).into();
    }
    url.path = escaped_path(path)?.into();
    Some(url)
}

/// Returns a path as it is if it needs no further escape, and else escapes it anew.
fn escaped_path(path: &str) -> Option<String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@".contains(&byte);
    if path
        .bytes()
        .all(|byte| is_plain(byte) || b"!'()*[]%".contains(&byte))
    {
        return Some(path.to_owned());
    }
    let mut escaped = String::new();
    for byte in unescape(path)? {
        if is_plain(byte) {
            escaped.push(byte.into());
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    Some(escaped)
}

fn unescape(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part
            .split_at_checked(2)
            .filter(|_| !part.starts_with('+'))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    Some(bytes)
}

/// Returns the parameters, without the malformed ones.
fn query<'a>(args: &[Value<'a>], meter: &mut Meter) -> Called<'a> {
    let Some(url) = args.first().and_then(Value::downcast::<Url>) else {
        return Ok(None);
    };
    let decode = |text: &str| {
        Some(String::from_utf8_lossy(&unescape(&text.replace('+', " "))?).into_owned())
    };
    let mut all: BTreeMap<String, Vec<Value<'_>>> = BTreeMap::new();
    meter.reserve(url.query.len() as u64)?;
    for pair in url
        .query
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.contains(';'))
    {
        meter.reserve(PARAMETER_BYTES)?;
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if let (Some(key), Some(value)) = (decode(key), decode(value)) {
            all.entry(key).or_default().push(value.into());
        }
    }
    Value::map(
        all.into_iter()
            .map(|(key, values)| (key.into(), Value::list(values)))
            .collect(),
    )
    .map(Some)
}

fn shared(text: &Arc<str>) -> Value<'static> {
    Value::String(Text::Shared(text.clone()))
}
