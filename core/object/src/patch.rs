//! The three patch types of Kubernetes, applied to a tree: `json` (RFC 6902), `merge` (RFC
//! 7386) and `strategic`, which takes list merge keys from the schema.
//!
//! They reproduce Kubernetes' behaviour including its quirks, which each function lists. The result
//! is not checked against the schema; [`decode`](crate::schema::decode) does that next.

mod budget;
mod json;
mod merge;
mod request;
mod shown;
mod strategic;

pub use json::{conditional_json, json};
pub use merge::merge;
pub use request::{Patch, patched};
pub use strategic::strategic;

use crate::tree::{Kind, NodeId, Tree};

/// Returns a value as Go prints it, which some messages show: `map[a:1 b:[x y]]`.
pub(crate) fn go_text(tree: &Tree, at: NodeId) -> String {
    match tree.kind(at) {
        Kind::Null => "<nil>".to_owned(),
        Kind::Bool => tree.bool(at).unwrap_or_default().to_string(),
        Kind::Number => tree.number(at).unwrap_or_default().to_owned(),
        Kind::String => tree.str(at).unwrap_or_default().into_owned(),
        Kind::Array => {
            let items: Vec<_> = tree.items(at).map(|item| go_text(tree, item)).collect();
            format!("[{}]", items.join(" "))
        }
        Kind::Object => {
            let mut fields: Vec<_> = tree.fields(at).collect();
            fields.sort_unstable_by_key(|(name, _)| *name);
            let fields: Vec<_> = fields
                .into_iter()
                .map(|(name, at)| format!("{name}:{}", go_text(tree, at)))
                .collect();
            format!("map[{}]", fields.join(" "))
        }
        Kind::Raw => String::from_utf8_lossy(tree.raw(at).unwrap_or_default()).into_owned(),
    }
}

#[cfg(test)]
mod tests;
