//! Validates the formats of names and other short strings.
//!
//! Sources: `k8s.io/apimachinery/pkg/util/validation` and
//! `k8s.io/apimachinery/pkg/api/validate/content`.

/// The prefix of an image name that stands for a program of the node. `luthier-runtime`, which uses
/// no Kubernetes crate, has the same constant.
pub const HOST_PROGRAM_PREFIX: &str = "host:";

/// The error details for a string; empty if it is valid.
pub type Faults = Vec<String>;

fn alphanumeric(b: u8) -> bool {
    b.is_ascii_alphanumeric()
}

fn lower(b: u8) -> bool {
    b.is_ascii_lowercase() || b.is_ascii_digit()
}

/// Returns whether the text is not empty, all its bytes match `inner`, and its first and last match
/// `outer`.
fn framed(text: &str, outer: fn(u8) -> bool, inner: impl Fn(u8) -> bool) -> bool {
    let bytes = text.as_bytes();
    match (bytes.first(), bytes.last()) {
        (Some(first), Some(last)) => {
            outer(*first) && outer(*last) && bytes.iter().all(|b| inner(*b))
        }
        _ => false,
    }
}

fn labels_are_good(text: &str) -> bool {
    let mut last = b'.';
    let follows = |b: u8| match (std::mem::replace(&mut last, b), b) {
        (before, b'.') => lower(before),
        (before, b'-') => before != b'.',
        _ => lower(b),
    };
    text.bytes().all(follows) && lower(last)
}

/// Returns whether it is a DNS label (RFC 1123) in lower case.
pub fn is_label(text: &str) -> bool {
    text.len() <= 63 && !text.contains('.') && labels_are_good(text)
}

/// Returns whether it is a DNS subdomain (RFC 1123) in lower case.
pub fn is_subdomain(text: &str) -> bool {
    text.len() <= 253 && labels_are_good(text)
}

fn too_long(most: usize) -> String {
    format!("must be no more than {most} characters")
}

/// Returns the length error for labels, which counts bytes.
fn too_big(most: usize) -> String {
    format!("must be no more than {most} bytes")
}

const LABEL: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";

fn form(text: &str, expression: &str, examples: &[&str]) -> String {
    let examples: Vec<String> = examples.iter().map(|e| format!("'{e}', ")).collect();
    if examples.is_empty() {
        format!("{text} (regex used for validation is '{expression}')")
    } else {
        format!(
            "{text} (e.g. {}regex used for validation is '{expression}')",
            examples.join(" or ")
        )
    }
}

/// Validates a DNS label (RFC 1123) in lower case.
pub fn label(text: &str) -> Faults {
    if is_label(text) {
        return Faults::new();
    }
    let mut faults = Faults::new();
    if text.len() > 63 {
        faults.push(too_long(63));
    }
    if text.contains('.') && labels_are_good(text) {
        faults.push("must not contain dots".into());
    } else if !labels_are_good(text) {
        let rule = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character";
        faults.push(form(rule, LABEL, &["my-name", "123-abc"]));
    }
    faults
}

/// Validates a DNS subdomain (RFC 1123) in lower case.
pub fn subdomain(text: &str) -> Faults {
    if is_subdomain(text) {
        return Faults::new();
    }
    let mut faults = Faults::new();
    if text.len() > 253 {
        faults.push(too_long(253));
    }
    if !labels_are_good(text) {
        let rule = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character";
        faults.push(form(
            rule,
            &format!("{LABEL}(\\.{LABEL})*"),
            &["example.com"],
        ));
    }
    faults
}

/// Validates a subdomain whose parts may begin with and contain `_`, as some DNS search paths do.
pub fn subdomain_with_underscore(text: &str) -> Faults {
    let part = |p: &str| {
        let rest = p.strip_prefix('_').unwrap_or(p);
        framed(rest, lower, |b| lower(b) || b == b'-' || b == b'_')
    };
    let mut faults = Faults::new();
    if text.len() > 253 {
        faults.push(too_long(253));
    }
    if !text.split('.').all(part) {
        let rule = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must start and end with an alphanumeric character";
        let label = "_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?";
        faults.push(form(
            rule,
            &format!("{label}(\\.{label})*"),
            &["example.com"],
        ));
    }
    faults
}

/// Validates a subdomain after `*.`.
pub fn wildcard_subdomain(text: &str) -> Faults {
    let mut faults = Faults::new();
    if text.len() > 253 {
        faults.push(too_long(253));
    }
    if !text.strip_prefix("*.").is_some_and(labels_are_good) {
        let rule = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character";
        faults.push(form(
            rule,
            &format!("\\*\\.{LABEL}(\\.{LABEL})*"),
            &["*.example.com"],
        ));
    }
    faults
}

/// Validates a DNS label of RFC 1035, which begins with a letter.
pub fn label_1035(text: &str) -> Faults {
    let mut faults = Faults::new();
    if text.len() > 63 {
        faults.push(too_long(63));
    }
    let letter = text.bytes().next().is_some_and(|b| b.is_ascii_lowercase());
    if !letter || text.contains('.') || !labels_are_good(text) {
        let rule = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character";
        faults.push(form(
            rule,
            "[a-z]([-a-z0-9]*[a-z0-9])?",
            &["my-name", "abc-123"],
        ));
    }
    faults
}

fn qualified_part(text: &str) -> bool {
    framed(text, alphanumeric, |b| {
        alphanumeric(b) || b"-_.".contains(&b)
    })
}

const QUALIFIED: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";

/// Validates a label key: a name, optionally after a subdomain and `/`.
pub fn qualified(text: &str) -> Faults {
    let rule = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";
    let expected = || form(rule, QUALIFIED, &["MyName", "my.name", "123-abc"]);
    let (prefix, name) = match text.split_once('/') {
        None => (None, text),
        Some((prefix, name)) if !name.contains('/') => (Some(prefix), name),
        _ => {
            let expected = expected();
            return vec![format!(
                "a valid label key {expected} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    let mut faults = Faults::new();
    match prefix {
        Some("") => faults.push("prefix part must be non-empty".into()),
        Some(prefix) => {
            let wrong = subdomain(prefix);
            let wrong = wrong
                .iter()
                .map(|w| w.replace(&too_long(253), &too_big(253)));
            faults.extend(wrong.map(|w| format!("prefix part {w}")));
        }
        None => {}
    }
    if name.is_empty() {
        faults.push("name part must be non-empty".into());
    } else if name.len() > 63 {
        faults.push(format!("name part {}", too_big(63)));
    }
    if !qualified_part(name) {
        faults.push(format!("name part {}", expected()));
    }
    faults
}

/// Validates the value of a label.
pub fn label_value(text: &str) -> Faults {
    let mut faults = Faults::new();
    if text.len() > 63 {
        faults.push(too_big(63));
    }
    if !text.is_empty() && !qualified_part(text) {
        let rule = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";
        let expression = format!("({QUALIFIED})?");
        faults.push(form(rule, &expression, &["MyValue", "my_value", "12345"]));
    }
    faults
}

fn climbs(text: &str) -> Option<String> {
    match text {
        "." => Some("must not be '.'".into()),
        ".." => Some("must not be '..'".into()),
        _ if text.starts_with("..") => Some("must not start with '..'".into()),
        _ => None,
    }
}

/// Validates a key of a ConfigMap or Secret, which may become a file name.
pub fn data_key(text: &str) -> Faults {
    let mut faults = Faults::new();
    if text.len() > 253 {
        faults.push(too_long(253));
    }
    let good = |b: u8| alphanumeric(b) || b"-_.".contains(&b);
    if text.is_empty() || !text.bytes().all(good) {
        let rule = "a valid config key must consist of alphanumeric characters, '-', '_' or '.'";
        faults.push(form(
            rule,
            "[-._a-zA-Z0-9]+",
            &["key.name", "KEY_NAME", "key-name"],
        ));
    }
    faults.extend(climbs(text));
    faults
}

/// Validates the name of an environment variable: printable ASCII without `=`.
pub fn variable(text: &str) -> Faults {
    let mut faults = Faults::new();
    if text.is_empty() {
        faults.push("environment variable name must be non-empty".into());
    }
    if !text
        .bytes()
        .all(|b| (b' '..=b'~').contains(&b) && b != b'=')
    {
        let rule = "a valid environment variable name must consist only of printable ASCII characters other than '='";
        faults.push(rule.into());
    }
    faults
}

/// Validates the name of an HTTP header.
pub fn header(text: &str) -> Faults {
    if !text.is_empty() && text.bytes().all(|b| alphanumeric(b) || b == b'-') {
        return Faults::new();
    }
    let rule = "a valid HTTP header must consist of alphanumeric characters or '-'";
    vec![form(rule, "[-A-Za-z0-9]+", &["X-Header-Name"])]
}

/// Validates the name of a port.
pub fn port_name(text: &str) -> Faults {
    let mut faults = Faults::new();
    if text.len() > 15 {
        faults.push(too_long(15));
    }
    if text.is_empty() || !text.bytes().all(|b| lower(b) || b == b'-') {
        let rule = "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)";
        faults.push(rule.into());
    }
    if !text.bytes().any(|b| b.is_ascii_lowercase()) {
        faults.push("must contain at least one letter (a-z)".into());
    }
    if text.contains("--") {
        faults.push("must not contain consecutive hyphens".into());
    }
    if text.starts_with('-') || text.ends_with('-') {
        faults.push("must not begin or end with a hyphen".into());
    }
    faults
}

/// Validates a number in an inclusive range.
pub fn between(number: i64, from: i64, to: i64) -> Faults {
    if (from..=to).contains(&number) {
        Faults::new()
    } else {
        vec![format!("must be between {from} and {to}, inclusive")]
    }
}

/// Validates a port number.
pub fn port(number: i64) -> Faults {
    between(number, 1, 65535)
}

/// Validates a percentage such as `5%`.
pub fn percent(text: &str) -> Faults {
    let digits = text.strip_suffix('%').unwrap_or_default();
    if !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()) {
        return Faults::new();
    }
    let rule = "a valid percent string must be a numeric string followed by an ending '%'";
    vec![form(rule, "[0-9]+%", &["1%", "93%"])]
}

/// Validates an identifier of C.
pub fn c_identifier(text: &str) -> Faults {
    let good = |b: u8| alphanumeric(b) || b == b'_';
    let digit = text.bytes().next().is_none_or(|b| b.is_ascii_digit());
    if !digit && text.bytes().all(good) {
        return Faults::new();
    }
    let rule = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_'";
    vec![form(
        rule,
        "[A-Za-z_][A-Za-z0-9_]*",
        &["my_name", "MY_NAME", "MyName"],
    )]
}

/// Validates a name that becomes a path segment, as role names do.
pub fn path_segment(text: &str) -> Faults {
    if text == "." || text == ".." {
        return vec![format!("may not be '{text}'")];
    }
    let forbidden = ["/", "%"].into_iter().filter(|c| text.contains(c));
    forbidden
        .map(|c| format!("may not contain '{c}'"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_formats_accept_and_reject_examples() {
        type Form = fn(&str) -> Faults;
        let rows: [(Form, &[&str], &[&str]); 12] = [
            (label, &["a", "1-b"], &["", "-a", "a-", "A", "a.b", "a_b"]),
            (
                subdomain,
                &["a", "a.b-c.d"],
                &["", "a..b", ".a", "a.", "a.-b", "Ä"],
            ),
            (label_1035, &["a-1"], &["1a", "", "a.b"]),
            (
                qualified,
                &["a", "A_b.c", "x.y/z"],
                &["", "/a", "a/", "a/b/c", "X/y", "-a"],
            ),
            (label_value, &["", "a", "A.b_c-d"], &["-a", "a b"]),
            (
                data_key,
                &["a", ".a", "A-_.b"],
                &["", ".", "..", "..a", "a/b"],
            ),
            (variable, &["a", "A B", "1"], &["", "a=b", "ä"]),
            (
                port_name,
                &["http", "a-1"],
                &["", "1", "a--b", "-a", "Http", "sixteen-letters-"],
            ),
            (percent, &["1%"], &["%", "1", "a%"]),
            (c_identifier, &["_a1"], &["1a", "", "a-b"]),
            (wildcard_subdomain, &["*.a.b"], &["a.b", "*.", "*a.b"]),
            (path_segment, &["system:a"], &[".", "..", "a/b", "a%b"]),
        ];
        for (i, (form, good, bad)) in rows.into_iter().enumerate() {
            for text in good {
                assert_eq!(form(text), Faults::new(), "row {i}: {text}");
            }
            for text in bad {
                assert!(!form(text).is_empty(), "row {i}: {text}");
            }
        }
    }

    #[test]
    fn examples_are_joined_as_upstream_does() {
        assert_eq!(
            label("A"),
            [
                "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character \
              (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')"
            ]
        );
    }
}
