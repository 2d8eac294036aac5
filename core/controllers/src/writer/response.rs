//! The response to a write, which is decoded only as far as its caller needs it.

use super::{Kind, subject};
use crate::error::{Error, Result};
use serde::{Deserialize, de::DeserializeOwned};

pub(super) struct Response {
    verb: &'static str,
    text: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Versioned {
    kind: String,
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    resource_version: Option<String>,
}

impl Response {
    pub(super) fn new(verb: &'static str, text: String) -> Self {
        Self { verb, text }
    }

    /// Returns the stored object. `sent` names it in an error.
    pub(super) fn object<K: Kind>(&self, sent: &K) -> Result<K> {
        self.decode(sent)
    }

    /// Returns the stored object's resourceVersion, or 0 if the response is a `Status`.
    pub(super) fn version<K: Kind>(&self, sent: &K) -> Result<u64> {
        if let Some(version) = only_version(&self.text) {
            return Ok(version);
        }

        let Versioned { kind, metadata } = self.decode(sent)?;
        let version = metadata.resource_version.filter(|_| kind != "Status");
        Ok(version.and_then(|text| text.parse().ok()).unwrap_or(0))
    }

    fn decode<K: Kind, T: DeserializeOwned>(&self, sent: &K) -> Result<T> {
        serde_json::from_str(&self.text)
            .map_err(|e| Error::api(self.verb, subject(sent), kube::Error::SerdeError(e)))
    }
}

/// Finds the resourceVersion of a stored object without parsing it, unless the text is ambiguous.
///
/// Quotes within strings are escaped, so the pattern matches only keys. Every stored object has
/// this key in its metadata, so a single match is that one.
fn only_version(text: &str) -> Option<u64> {
    const KEY: &str = r#""resourceVersion":""#;

    let (_, rest) = text.split_once(KEY)?;
    if rest.contains(KEY) || text.contains(r#""kind":"Status""#) {
        return None;
    }
    rest.split_once('"')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Pod;

    #[test]
    fn version_is_that_of_the_metadata_whatever_else_the_response_holds() {
        for (kind, metadata, version) in [
            ("Pod", r#""resourceVersion":"7""#, 7),
            ("Pod", r#""resourceVersion": "7""#, 7),
            (
                "Pod",
                r#""labels":{"resourceVersion":"1"},"resourceVersion":"7""#,
                7,
            ),
            (
                "Pod",
                r#""name":"\"resourceVersion\":\"1\"","resourceVersion":"7""#,
                7,
            ),
            ("Status", r#""resourceVersion":"7""#, 0),
        ] {
            let text = format!(r#"{{"kind":"{kind}","metadata":{{{metadata}}}}}"#);
            let actual = Response::new("create", text).version(&Pod::default());
            assert_eq!(actual.unwrap(), version, "{metadata}");
        }
    }
}
