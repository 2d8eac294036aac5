//! The fields of a stored object that a later release has added.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// A target for `#[serde(flatten)]` that allocates nothing while it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub(super) struct Unknown(Option<Box<Map<String, Value>>>);

impl<'de> Deserialize<'de> for Unknown {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = Map::deserialize(deserializer)?;
        Ok(Self((!fields.is_empty()).then(|| Box::new(fields))))
    }
}
