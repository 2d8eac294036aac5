//! The objects that the path of a request names.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/request/requestinfo.go`.

use crate::ObjectKey;
use std::fmt;

/// An object, or with an empty name a collection, in any version of its API.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Location {
    pub(crate) group: String,
    pub(crate) plural: String,
    pub(crate) key: ObjectKey,
}

impl Location {
    /// Returns the location in `path`, and the subresource or an empty string.
    pub(crate) fn parse(path: &str) -> Option<(Self, &str)> {
        let segments = Vec::from_iter(path.trim_matches('/').split('/'));
        let (group, rest) = match &segments[..] {
            ["api", _version, rest @ ..] => ("", rest),
            ["apis", group, _version, rest @ ..] => (*group, rest),
            _ => return None,
        };
        let (namespace, rest) = match rest {
            ["namespaces", _] | ["namespaces", _, "status" | "finalize"] => ("", rest),
            ["namespaces", namespace, rest @ ..] => (*namespace, rest),
            _ => ("", rest),
        };

        let segment = |index: usize| rest.get(index).copied().unwrap_or_default();
        let location = Self {
            group: group.to_owned(),
            plural: (*rest.first()?).to_owned(),
            key: ObjectKey::new(namespace, unescape(segment(1))),
        };
        Some((location, segment(2)))
    }

    /// Returns the location in a path that kube has built for a resource.
    pub(crate) fn of_collection(path: &str) -> Self {
        Self::parse(path).unwrap_or_default().0
    }

    /// Returns whether this collection includes `other`.
    pub(crate) fn contains(&self, other: &Self) -> bool {
        let namespace = &self.key.namespace;
        self.plural == other.plural
            && self.group == other.group
            && (namespace.is_empty() || *namespace == other.key.namespace)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.plural, self.key)
    }
}

/// Decodes the percent escapes of a name. That of a role may have spaces, and need not be ASCII.
fn unescape(segment: &str) -> String {
    let mut pieces = segment.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let digits = piece.get(..2).unwrap_or_default();
        if let Ok(byte) = u8::from_str_radix(digits, 16) {
            bytes.push(byte);
            bytes.extend(piece[2..].bytes());
        } else {
            bytes.push(b'%');
            bytes.extend(piece.bytes());
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
