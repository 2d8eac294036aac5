//! The string formats that a schema can require, as Kubernetes checks them. An unknown format
//! requires nothing; the definition gets a warning for it.
//!
//! Source: `vendor/k8s.io/kube-openapi/pkg/validation/strfmt/default.go`.

mod timestamp;

pub use luthier_apimachinery::name;
pub use timestamp::Timestamp;
pub(crate) use timestamp::offset_seconds;

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use crate::pattern::{Pattern, Patterns};
use name::{is_label, is_subdomain};

/// The test of a format.
pub type Format = fn(&str) -> bool;

/// Tests a text against a pattern in Go's syntax, which is compiled once.
macro_rules! is_match {
    ($text:expr, $pattern:expr) => {{
        static PATTERN: LazyLock<Arc<Pattern>> =
            LazyLock::new(|| Patterns::default().get($pattern));
        PATTERN.is_match($text) == Ok(true)
    }};
}

/// Returns the test of a string format. Dashes in its name do not count.
pub fn find(name: &str) -> Option<Format> {
    Some(match &*name.replace('-', "") {
        "bsonobjectid" => |text| text.len() == 24 && is_hex(text),
        "byte" => is_base64,
        "cidr" => cidr,
        "creditcard" => credit_card,
        "date" => is_date,
        "datetime" => is_date_time,
        "duration" => is_duration,
        "email" => email,
        "hexcolor" => |text| is_match!(text, "^#?([[:xdigit:]]{3}){1,2}$"),
        "hostname" => hostname,
        "ipv4" => |text| text.contains('.') && address_bits(text).is_some(),
        "ipv6" => |text| text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => |text| isbn10(text) || isbn13(text),
        "isbn10" => isbn10,
        "isbn13" => isbn13,
        "k8slongname" => is_subdomain,
        "k8sshortname" => is_label,
        "mac" => mac,
        "password" => |_| true,
        "rgbcolor" => rgb_color,
        "ssn" => |text| is_match!(text, r"^\d{3}[- ]\d{2}[- ]\d{4}$"),
        "uri" => is_uri,
        "uuid" => is_uuid,
        "uuid3" => |text| uuid(text, Some(b'3')),
        "uuid4" => |text| uuid(text, Some(b'4')),
        "uuid5" => |text| uuid(text, Some(b'5')),
        _ => return None,
    })
}

/// Returns whether a format means something for values of a type.
pub fn is_known_format(of: &str, name: &str) -> bool {
    match of {
        "" | "string" => find(name).is_some(),
        "integer" => matches!(name, "int32" | "int64"),
        "number" => matches!(name, "float" | "double"),
        _ => false,
    }
}

/// Returns the host and port of an absolute URI or path, which may be empty; `None` if Go's
/// `url.ParseRequestURI` rejects the text.
pub fn uri_host(text: &str) -> Option<&str> {
    if text.bytes().any(|b| b.is_ascii_control()) {
        return None;
    }
    let is_escaped = |part: &str| {
        let mut escapes = part.split('%').skip(1);
        escapes.all(|escape| escape.get(..2).is_some_and(is_hex))
    };
    let text = text.split_once('?').map_or(text, |(before, _)| before);
    if !is_match!(text, "^[a-zA-Z][a-zA-Z0-9+.-]*:") {
        return (text == "*" || text.starts_with('/') && is_escaped(text)).then_some("");
    }
    let (scheme, rest) = text.split_once(':')?;
    let Some(rest) = rest.strip_prefix("//") else {
        return (!rest.starts_with('/') || is_escaped(rest)).then_some("");
    };
    let authority = rest.split('/').next()?;
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let valid =
        is_escaped(rest) && is_match!(user, r"^[\w.:~!$&'()*+,;=%@-]*$") && is_host(scheme, host);
    valid.then_some(host)
}

/// Checks the host of a URI, with its optional port.
fn is_host(scheme: &str, host: &str) -> bool {
    if let Some(literal) = host.strip_prefix('[') {
        let address = literal.split(['%', ']']).next().unwrap_or_default();
        return address.parse::<std::net::Ipv6Addr>().is_ok()
            && is_match!(literal, r"^[^%\]]+(%25[^\[\] ]+)?\](:\d*)?$");
    }
    // Other schemes may list several hosts, as in `mongodb://a:1,b:2`.
    let parts = if is_match!(scheme, "^[hH][tT][tT][pP][sS]?$") {
        host.split_once(':')
    } else {
        host.rsplit_once(':')
    };
    let (name, port) = parts.unwrap_or((host, ""));
    port.bytes().all(|byte| byte.is_ascii_digit())
        && is_match!(
            name,
            r#"^([\w.~!$&'()*+,;=<>":\]\x{80}-\x{10FFFF}-]|%[89a-fA-F].|%25)*$"#
        )
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Returns whether a text is padded base64.
pub fn is_base64(text: &str) -> bool {
    text.len().is_multiple_of(4) && is_match!(text, "^[A-Za-z0-9+/]+={0,2}$")
}

/// Returns whether a text is a date such as `2024-01-31`.
pub fn is_date(text: &str) -> bool {
    is_match!(text, r"^\d{4}-\d\d-\d\d$") && text.parse::<jiff::civil::Date>().is_ok()
}

/// Returns whether a text is a time in the form of RFC 3339.
pub fn is_date_time(text: &str) -> bool {
    let mut parts = text.split(['T', 't']);
    parts.next().is_some_and(is_date)
        && parts.next().is_some_and(|time| {
            is_match!(
                time,
                r"^([01]\d|2[0-3])(:[0-5]\d){2}(.\d+)?([zZ]|[+-]\d\d:\d\d)$"
            )
        })
}

/// Returns whether a text is an absolute URI or path.
pub fn is_uri(text: &str) -> bool {
    uri_host(text).is_some()
}

/// Returns whether a text is a UUID of any version. Its dashes are optional.
pub fn is_uuid(text: &str) -> bool {
    uuid(text, None)
}

/// Returns whether [`parse_duration`] accepts a text.
pub fn is_duration(text: &str) -> bool {
    parse_duration(text).is_some()
}

/// Returns the start of a date in UTC.
pub fn parse_date(text: &str) -> Option<Timestamp> {
    Timestamp::read(&format!("{text}T00:00:00Z")).filter(|_| is_date(text))
}

/// Parses a time. One without an offset is in UTC, and the empty text is the Unix epoch.
pub fn parse_date_time(text: &str) -> Option<Timestamp> {
    if text.is_empty() {
        return Some(Timestamp::default());
    }
    Timestamp::read(text).filter(|_| {
        is_match!(
            text,
            r"^\d{4}-\d\d-\d\dT\d\d:\d\d:[0-5]\d([.,]\d+)?(Z|[+-]([01]\d|2[0-4]):[0-5]\d)?$"
        )
    })
}

/// Returns the nanoseconds of a Go duration, or the sum of all numbers with a unit in any other text,
/// such as `3 days`.
pub fn parse_duration(text: &str) -> Option<i64> {
    const SECOND: i64 = 1_000_000_000;
    /// The abbreviations of each unit, and the start of its name.
    const UNITS: [(&[&str], &str, i64); 8] = [
        (&["ns"], "nano", 1),
        (&["us", "µs"], "micro", 1_000),
        (&["ms"], "milli", 1_000_000),
        (&["s"], "sec", SECOND),
        (&["m"], "min", 60 * SECOND),
        (&["h", "hr"], "hour", 3_600 * SECOND),
        (&["d"], "day", 86_400 * SECOND),
        (&["w", "wk"], "week", 604_800 * SECOND),
    ];
    if let Ok(duration) = luthier_apimachinery::duration::parse(text) {
        return duration.as_nanos().try_into().ok();
    }
    let mut rest = text;
    let mut total = None::<i64>;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let number = &rest[start..];
        rest = number.trim_start_matches(|c: char| c.is_ascii_digit());
        let mut words = rest
            .trim_ascii_start()
            .split(|c: char| !c.is_ascii_alphabetic() && c != 'µ');
        let word = words.next()?.to_ascii_lowercase();
        if let Some((.., unit)) = UNITS
            .iter()
            .find(|(short, long, _)| short.contains(&&*word) || word.starts_with(long))
        {
            let count: i64 = number[..number.len() - rest.len()].parse().ok()?;
            total = Some(total.unwrap_or(0).wrapping_add(count.wrapping_mul(*unit)));
        }
    }
    total
}

/// Checks for an RFC 5322 address, bare or after a display name. Comments are not supported.
fn email(text: &str) -> bool {
    let text = text.trim_matches([' ', '\t']);
    let named = text.strip_suffix('>').and_then(|t| t.rsplit_once('<'));
    let (name, address) = named.unwrap_or(("", text));
    let is_dot_atom = |part: &str| {
        let mut atoms = part.split('.');
        atoms.all(|atom| is_match!(atom, r#"^[^\x00-\x20\x7f()<>\[\]:;@\\,"]+$"#))
    };
    let Some((local, domain)) = address.rsplit_once('@') else {
        return false;
    };
    let literal = domain.strip_prefix('[').and_then(|d| d.strip_suffix(']'));
    is_match!(
        name,
        r#"^([^\x00-\x08\n-\x1f()<>\[\]:;@\\,"]|"([^"\\]|\\.)*")*$"#
    ) && (is_dot_atom(local) || is_match!(local, r#"^"([^"\\\x00-\x08\n-\x1f]|\\.)+"$"#))
        && (is_dot_atom(domain) || literal.and_then(address_bits).is_some())
}

/// Checks for a host name: one label with a dash at most in second place, or several labels that
/// end in two letters or more.
fn hostname(text: &str) -> bool {
    if text.len() > 255 || text.split('.').any(|label| label.len() > 63) {
        return false;
    }
    let Some((labels, last)) = text.rsplit_once('.') else {
        return is_match!(text, r"^[\d\pS\pL]-?[\d\pS\pL]*$");
    };
    let mut labels = labels.split('.');
    labels.all(|label| is_match!(label, r"^[\d\pS\pL]([\d\pS\pL-]*[\d\pS\pL])?$"))
        && is_match!(last, r"^\pL{2,}$")
}

/// Returns the length of an IP address in bits. IPv4 numbers may have leading zeros.
fn address_bits(text: &str) -> Option<u32> {
    let (prefix, last) = text.split_at(text.rfind(':').map_or(0, |colon| colon + 1));
    if !last.contains('.') {
        return text.parse::<Ipv6Addr>().is_ok().then_some(128);
    }
    let octets = last
        .split('.')
        .map(|part| u8::try_from(decimal(part)?).ok());
    let octets: [u8; 4] = octets.collect::<Option<Vec<u8>>>()?.try_into().ok()?;
    let whole = format!("{prefix}{}", Ipv4Addr::from(octets));
    match prefix {
        "" => Some(32),
        _ => whole.parse::<Ipv6Addr>().is_ok().then_some(128),
    }
}

fn decimal(text: &str) -> Option<u32> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn cidr(text: &str) -> bool {
    let (address, length) = text.split_once('/').unwrap_or_default();
    let both = address_bits(address).zip(decimal(length));
    both.is_some_and(|(bits, length)| length <= bits)
}

fn mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)]
        .into_iter()
        .any(|(separator, width)| {
            let mut groups = text.split(separator);
            matches!(groups.clone().count() * width / 2, 6 | 8 | 20)
                && groups.all(|group| group.len() == width && is_hex(group))
        })
        || matches!(text.len(), 12 | 16 | 40) && is_hex(text)
}

fn uuid(text: &str, version: Option<u8>) -> bool {
    let digits = text.replace('-', "").into_bytes();
    is_match!(text, "(?i)^[0-9a-f]{8}(-?[0-9a-f]{4}){4}[0-9a-f]{8}$")
        && version.is_none_or(|version| {
            digits[12] == version && (version == b'3' || b"89abAB".contains(&digits[16]))
        })
}

fn rgb_color(text: &str) -> bool {
    let inner = text.strip_prefix("rgb(").and_then(|t| t.strip_suffix(')'));
    let mut parts = inner.unwrap_or_default().split(',').map(str::trim_ascii);
    parts.clone().count() == 3
        && parts.all(|part| part.parse::<u8>().is_ok_and(|n| n.to_string() == part))
}

fn isbn10(text: &str) -> bool {
    let plain = without_separators(text);
    let digits = plain.chars().map(|c| c.to_digit(10).unwrap_or(10));
    is_match!(&plain, r"^\d{9}[\dX]$") && weighted_sum(digits, 1..).is_multiple_of(11)
}

fn isbn13(text: &str) -> bool {
    let plain = without_separators(text);
    let digits = plain.chars().filter_map(|c| c.to_digit(10));
    let weights = [1, 3].into_iter().cycle();
    is_match!(&plain, r"^\d{13}$") && weighted_sum(digits, weights).is_multiple_of(10)
}

/// Checks for a card number of a known issuer with a valid Luhn checksum.
fn credit_card(text: &str) -> bool {
    let plain: String = text.chars().filter(char::is_ascii_digit).collect();
    let digits = plain.chars().rev().filter_map(|c| c.to_digit(10));
    let doubled = digits.zip([1, 2].into_iter().cycle()).map(|(d, by)| d * by);
    is_match!(
        &plain,
        r"^(4\d{12}(\d{3})?|5[1-5]\d{14}|6(011|5\d\d)\d{12}|3[47]\d{13}|3(0[0-5]|[68]\d)\d{11}|(2131|1800|35\d{3})\d{11})$"
    ) && doubled
        .map(|n| n / 10 + n % 10)
        .sum::<u32>()
        .is_multiple_of(10)
}

fn without_separators(text: &str) -> String {
    text.replace(|c: char| c == '-' || c.is_ascii_whitespace(), "")
}

fn weighted_sum(digits: impl Iterator<Item = u32>, weights: impl Iterator<Item = u32>) -> u32 {
    digits.zip(weights).map(|(d, weight)| d * weight).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_accepts_and_rejects_what_kubernetes_does() {
        for (format, good, bad) in [
            ("bsonobjectid", "507f1f77bcf86cd799439011", "507f"),
            ("byte", "YR==", "YQ="),
            ("cidr", "010.0.0.0/8", "10.0.0.0/33"),
            ("cidr", "::/128", "10.0.0.0"),
            ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
            ("date", "2020-02-29", "2021-02-29"),
            ("date-time", "9999-12-31T23:59:59Z", "2024-01-01T00:00Z"),
            ("date-time", "2024-01-01t00:00:00.5+02:00", "2024-01-01"),
            (
                "datetime",
                "2024-01-01T00:00:00z",
                "2024-01-01T00:00:00+0200",
            ),
            ("duration", "1d", "5"),
            ("duration", "3 weeks", "3 years"),
            ("email", "A B <a@b.cz>", "a..b@c"),
            ("email", "\"a b\"@c", "a@b@c"),
            ("hexcolor", "#fff", "#ffff"),
            ("hostname", "a-b.example", "a.b"),
            ("ipv4", "01.2.3.4", "1.2.3.256"),
            ("ipv6", "::1", "1.2.3.4"),
            ("isbn", "978-0321751041", "978-0321751042"),
            ("isbn10", "0321751043", "0321751044"),
            ("k8s-long-name", "a.b", "a..b"),
            ("k8s-short-name", "a-b", "a.b"),
            ("mac", "0011.2233.4455", "00:11-22:33:44:55"),
            ("rgbcolor", "rgb(0, 10,255)", "rgb(0,0,256)"),
            ("ssn", "123-45-6789", "123456789"),
            ("uri", "http://u@a:1/b c?%", "http://a b/"),
            ("uri", "/a", "1:a"),
            ("uri", "mailto:a", "http://a:b/"),
            (
                "uuid",
                "0000000000004000800000000000000A",
                "0-000000000004000800000000000000A",
            ),
            (
                "uuid4",
                "00000000-0000-4000-8000-000000000001",
                "00000000-0000-4000-7000-000000000001",
            ),
        ] {
            let fits = find(format).unwrap();
            assert!(fits(good), "{format} {good}");
            assert!(!fits(bad), "{format} {bad}");
        }
        assert!(find("made-up").is_none());
    }
}
