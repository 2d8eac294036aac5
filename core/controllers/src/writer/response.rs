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
        let Versioned { kind, metadata } = self.decode(sent)?;
        let version = metadata.resource_version.filter(|_| kind != "Status");
        Ok(version.and_then(|text| text.parse().ok()).unwrap_or(0))
    }

    fn decode<K: Kind, T: DeserializeOwned>(&self, sent: &K) -> Result<T> {
        serde_json::from_str(&self.text)
            .map_err(|e| Error::api(self.verb, subject(sent), kube::Error::SerdeError(e)))
    }
}
