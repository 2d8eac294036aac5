//! Parsing of URL query strings.

/// The query parameters of a request. A name can occur more than once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    pub(super) fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|p| !p.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(name), decode(value))
        });
        Self(pairs.collect())
    }

    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let named = self.0.iter().filter(move |(n, _)| n == name);
        named.map(|(_, v)| v.as_str())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(n, _)| n == name);
        found.map(|(_, v)| v.as_str()).filter(|v| !v.is_empty())
    }

    /// Returns whether any of the named parameters is true.
    pub(super) fn flag(&self, names: &[&str]) -> bool {
        names.iter().any(|n| {
            matches!(
                self.get(n),
                Some("1" | "true" | "True" | "TRUE" | "t" | "T")
            )
        })
    }
}

/// Decodes `application/x-www-form-urlencoded` text.
fn decode(text: &str) -> String {
    String::from_utf8_lossy(&percent_decode(&text.replace('+', " "))).into_owned()
}

/// Decodes the `%XX` sequences of a part of a URL.
pub(super) fn percent_decode(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let bytes = text.as_bytes();
    let mut i = 0;
    while i < bytes.len() {
        let hex = bytes
            .get(i + 1..i + 3)
            .and_then(|h| std::str::from_utf8(h).ok());
        match (bytes[i], hex.and_then(|h| u8::from_str_radix(h, 16).ok())) {
            (b'%', Some(byte)) => {
                out.push(byte);
                i += 3;
                continue;
            }
            (byte, _) => out.push(byte),
        }
        i += 1;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn parameters_are_decoded_and_keep_their_order() {
        let q =
            Query::parse("command=sh&command=-c&command=a+%26%26%20b&tty=1&x&stdin=false&bad=%zz");
        let command: Vec<_> = q.all("command").collect();
        assert_eq!(command, ["sh", "-c", "a && b"]);
        assert!(q.flag(&["input", "tty"]) && !q.flag(&["stdin"]));
        assert_eq!((q.get("x"), q.get("bad")), (None, Some("%zz")));
    }

    proptest! {
        #[test]
        fn query_parser_never_panics(text: String) {
            Query::parse(&text);
        }
    }
}
