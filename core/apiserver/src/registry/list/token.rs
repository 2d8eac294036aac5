//! Continue tokens, in the form of kube-apiserver with two more fields.
//!
//! Source: `k8s.io/apiserver/pkg/storage/continue.go`.

use base64::{
    Engine,
    alphabet::URL_SAFE,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use luthier_object::tree::Tree;

/// The base64 engine for continue tokens. Like Go's, it accepts trailing bits.
const TOKENS: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(base64::engine::DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// A continue token: the position at which a list resumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ContinueToken {
    /// The revision of the list; `None` for the latest.
    pub(super) revision: Option<u64>,
    /// The first key, relative to the namespace.
    pub(super) start: String,
    /// Unix time of the first page, in seconds.
    pub(super) issued: Option<u64>,
    /// The number of objects from `start` on, so that no page counts them.
    pub(super) remaining: Option<u64>,
}

impl ContinueToken {
    pub(super) fn read(text: &str) -> Result<Self, String> {
        let bad = |why: String| format!("invalid continue token: continue key is not valid: {why}");
        let bytes = TOKENS.decode(text);
        let bytes = bytes.map_err(|e| bad(e.to_string()))?;
        // As in Kubernetes, this is not checked as UTF-8: the first non-ASCII byte is reported as a
        // character.
        if let Some(first) = bytes.first().filter(|b| !b.is_ascii()) {
            let c = *first as u32;
            let shown = match c {
                0x80..0xa0 => format!("\\u{c:04x}"),
                _ => char::from(*first).to_string(),
            };
            let why = format!("invalid character '{shown}' looking for beginning of value");
            return Err(bad(why));
        }
        let tree = Tree::parse(bytes.into()).map_err(|e| bad(e.to_string()))?;
        let text = |name| tree.field_str(tree.root(), name).unwrap_or_default();
        let v = text("v");
        if v != "meta.k8s.io/v1" {
            return Err(bad(format!(
                "server does not recognize this encoded version {v}"
            )));
        }
        let revision = tree.get(tree.root(), "rv").and_then(|at| tree.i64(at));
        let start = text("start");
        if revision == Some(0) || revision.is_none() {
            return Err(bad(
                "incorrect encoded start resourceVersion (version meta.k8s.io/v1)".into(),
            ));
        }
        if start.is_empty() {
            return Err(bad(
                "encoded start key empty (version meta.k8s.io/v1)".into()
            ));
        }
        let key = start.strip_prefix('/').unwrap_or(&start);
        if !key.is_empty() && key.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(bad(start.to_string()));
        }
        let number = |name| u64::try_from(tree.i64(tree.get(tree.root(), name)?)?).ok();
        Ok(Self {
            revision: number("rv"),
            start: key.to_owned(),
            issued: number("issued"),
            remaining: number("remaining"),
        })
    }

    pub(super) fn write(&self) -> String {
        let revision = self.revision.map_or("-1".into(), |r| r.to_string());
        let mut text = format!(r#"{{"v":"meta.k8s.io/v1","rv":{revision},"start":"#).into_bytes();
        luthier_object::tree::quote(&self.start, &mut text);
        if let Some(issued) = self.issued {
            text.extend_from_slice(format!(r#","issued":{issued}"#).as_bytes());
        }
        if let Some(remaining) = self.remaining {
            text.extend_from_slice(format!(r#","remaining":{remaining}"#).as_bytes());
        }
        text.push(b'}');
        TOKENS.encode(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_tokens_round_trip() {
        let token = ContinueToken {
            revision: Some(7),
            start: "a\0".into(),
            issued: Some(9),
            remaining: Some(3),
        };
        assert_eq!(ContinueToken::read(&token.write()).unwrap(), token);
        assert_eq!(
            ContinueToken::read("e30").unwrap_err(),
            "invalid continue token: continue key is not valid: server does not recognize this encoded version "
        );
    }
}
