//! Authentication challenges (RFC 9110, 11.6.1) and the distribution project's token protocol.

use super::url;
use crate::error::{ImageError, ImageResult};
use base64::{Engine, prelude::BASE64_STANDARD};
use http::{HeaderMap, HeaderValue, header};
use luthier_runtime::ImageFailure;
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Debug, PartialEq)]
pub(super) struct Challenge {
    /// The scheme in lowercase. Parameter names are lowercase too.
    scheme: String,
    parameters: BTreeMap<String, String>,
}

impl Challenge {
    /// Returns a response's Bearer challenge, or else its Basic one.
    pub(super) fn preferred(headers: &HeaderMap) -> Option<Self> {
        let values = headers.get_all(header::WWW_AUTHENTICATE).iter();
        let all = values.flat_map(|value| parse(&String::from_utf8_lossy(value.as_bytes())));
        let known = all.filter(|c| c.scheme == "basic" || c.realm().is_some());
        known.min_by_key(|c| c.scheme == "basic")
    }

    /// Returns the URL of the token service, for a Bearer challenge.
    pub(super) fn realm(&self) -> Option<&str> {
        let realm = self.parameters.get("realm");
        realm.filter(|_| self.scheme == "bearer").map(|r| &**r)
    }

    /// Returns the query of a token request, or with a refresh token its form.
    pub(super) fn request(&self, repository: &str, refresh_token: Option<&str>) -> String {
        let own = format!("repository:{repository}:pull");
        let scope = self.parameters.get("scope").unwrap_or(&own);
        let service = self.parameters.get("service");
        let mut pairs = Vec::from_iter(service.map(|service| ("service", service.as_str())));
        match refresh_token {
            None => pairs.extend(scope.split_whitespace().map(|scope| ("scope", scope))),
            Some(token) => pairs.extend([
                ("scope", scope.as_str()),
                ("grant_type", "refresh_token"),
                ("client_id", "luthier"),
                ("refresh_token", token),
            ]),
        }
        url::form(&pairs)
    }
}

fn parse(header: &str) -> Vec<Challenge> {
    let mut challenges: Vec<Challenge> = Vec::new();
    let mut rest = header;
    loop {
        rest = rest.trim_start_matches([' ', '\t', ',']);
        if rest.is_empty() {
            return challenges;
        }
        let (word, after) = rest.split_at(rest.find([' ', '\t', ',', '=']).unwrap_or(rest.len()));
        let word = word.to_ascii_lowercase();
        let Some(after) = after.trim_start().strip_prefix('=') else {
            challenges.push(Challenge {
                scheme: word,
                parameters: BTreeMap::new(),
            });
            rest = after;
            continue;
        };
        let value;
        (value, rest) = parameter_value(after.trim_start());
        if let Some(challenge) = challenges.last_mut() {
            challenge.parameters.insert(word, value);
        }
    }
}

/// Splits off a token or a quoted string.
fn parameter_value(text: &str) -> (String, &str) {
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, rest) = text.split_at(text.find([' ', ',']).unwrap_or(text.len()));
        return (value.into(), rest);
    };
    let (mut value, mut chars) = (String::new(), quoted.chars());
    while let Some(c) = chars.next() {
        match c {
            '"' => break,
            '\\' => value.extend(chars.next()),
            other => value.push(other),
        }
    }
    (value, chars.as_str())
}

pub(super) fn basic(username: &str, password: &str) -> ImageResult<HeaderValue> {
    let encoded = BASE64_STANDARD.encode(format!("{username}:{password}"));
    authorization(format!("Basic {encoded}"))
}

pub(super) fn bearer(token: &str) -> ImageResult<HeaderValue> {
    authorization(format!("Bearer {token}"))
}

/// Reads a token service's response.
pub(super) fn issued(body: &[u8]) -> ImageResult<HeaderValue> {
    #[derive(Deserialize)]
    struct Issued {
        token: Option<String>,
        access_token: Option<String>,
    }
    let tokens = serde_json::from_slice(body).map(|i: Issued| [i.token, i.access_token]);
    let mut tokens = tokens.into_iter().flatten().flatten();
    match tokens.find(|token| !token.is_empty()) {
        Some(token) => bearer(&token),
        None => Err(ImageError::registry("the token service returned no token")),
    }
}

fn authorization(text: String) -> ImageResult<HeaderValue> {
    let mut value = HeaderValue::try_from(text).map_err(|_| {
        let why = "the token has characters that a header cannot carry";
        ImageError::new(ImageFailure::Unauthorized, why)
    })?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bearer_challenge_is_found_among_others() {
        let mut headers = HeaderMap::new();
        for value in [
            "Negotiate abc==, Basic realm=\"a, \\\"b\\\"\"",
            "BEARER Realm = \"https://t.test/token\",service=r.test,scope=\"a:b:pull,push c:d:*\"",
        ] {
            headers.append(header::WWW_AUTHENTICATE, HeaderValue::from_static(value));
        }
        let challenge = Challenge::preferred(&headers).unwrap();
        assert_eq!(challenge.realm(), Some("https://t.test/token"));
        assert_eq!(
            challenge.request("x", None),
            "service=r.test&scope=a%3Ab%3Apull%2Cpush&scope=c%3Ad%3A%2A"
        );
    }

    proptest::proptest! {
        #[test]
        fn any_header_yields_at_most_one_challenge_a_byte(header in "[aé=,\" \\\\\t\u{a0}]{0,24}") {
            assert!(parse(&header).len() <= header.len());
        }
    }
}
