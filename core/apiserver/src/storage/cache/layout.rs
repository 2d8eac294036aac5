//! The places in a stored text of the values that are read without parsing it.

use super::{
    fields::{Selectable, has_selectable_member},
    scan::{Scanner, Span},
};
use std::sync::Arc;

/// Room for the labels of most objects.
const USUAL_LABELS: usize = 8;

/// The spans of JSON values. That of an absent value is empty.
#[derive(Clone, Default)]
pub(super) struct Layout {
    pub(super) api_version: Span,
    pub(super) metadata: Span,
    pub(super) spec: Span,
    pub(super) uid: Span,
    pub(super) is_terminating: bool,
    pub(super) labels: Span,
    /// The value of each selectable field, then the name, without its quotes, and the value of each
    /// label. The copies of an object share them.
    pub(super) spans: Arc<[Span]>,
    /// Whether the parser must check the text. Bytes inside strings are not examined.
    pub(super) is_unusual: bool,
}

impl Layout {
    /// Returns `None` unless the text is compact, and begins with kind, apiVersion and metadata.
    /// `known` has the spans of values that need no check.
    pub(super) fn of(text: &[u8], selectable: &[Selectable], known: &[Span]) -> Option<Self> {
        let mut layout = Self::default();
        let mut spans = Vec::with_capacity(selectable.len() + 2 * USUAL_LABELS);
        spans.resize(selectable.len(), (0, 0));
        let mut scanner = Scanner::new(text);
        let mut first = ["kind", "apiVersion", "metadata"].into_iter();
        let (_, end) = scanner.members(&mut |scanner, name, _| {
            match (first.next(), name) {
                (Some("kind"), b"kind") => _ = scanner.skip()?,
                (Some("apiVersion"), b"apiVersion") => layout.api_version = scanner.skip()?,
                (Some("metadata"), b"metadata") => {
                    layout.metadata = layout.read_metadata(scanner, text, known, &mut spans)?;
                }
                (Some(_), _) | (_, b"kind" | b"apiVersion" | b"metadata") => return None,
                (None, _) => {
                    let span = read_fields(scanner, name, selectable, known, &mut spans)?;
                    if name == b"spec" {
                        layout.spec = span;
                    }
                }
            }
            Some(())
        })?;
        layout.spans = spans.into();
        layout.is_unusual = scanner.is_unusual;
        let has_metadata = first.next().is_none() && text[layout.metadata.0 as usize] == b'{';
        (has_metadata && end as usize == text.len() && text.starts_with(br#"{"kind":""#))
            .then_some(layout)
    }

    fn read_metadata(
        &mut self,
        scanner: &mut Scanner<'_>,
        text: &[u8],
        known: &[Span],
        spans: &mut Vec<Span>,
    ) -> Option<Span> {
        let field_count = spans.len();
        scanner.members(&mut |scanner, name, _| {
            match name {
                b"resourceVersion" => return None,
                b"uid" => self.uid = scanner.skip()?,
                b"deletionTimestamp" => {
                    self.is_terminating = text[scanner.skip()?.0 as usize] == b'"';
                }
                b"labels" => {
                    spans.truncate(field_count);
                    self.labels = scanner.members(&mut |scanner, _, name| {
                        scanner.skip().map(|value| spans.extend([name, value]))
                    })?;
                }
                _ => _ = scanner.skip_known(known)?,
            }
            Some(())
        })
    }
}

/// Passes the top-level field `outer`, and records its selectable fields in `spans`.
fn read_fields(
    scanner: &mut Scanner<'_>,
    outer: &[u8],
    selectable: &[Selectable],
    known: &[Span],
    spans: &mut [Span],
) -> Option<Span> {
    let mut record = |inner: &[u8], span| {
        let is_here = |field: &Selectable| {
            field.path.1.as_bytes() == inner && field.path.0.as_bytes() == outer
        };
        if let Some(i) = selectable.iter().position(is_here) {
            spans[i] = span;
        }
    };
    let span = if has_selectable_member(selectable, outer) {
        scanner.members(&mut |scanner, inner, _| {
            scanner.skip_known(known).map(|span| record(inner, span))
        })?
    } else {
        scanner.skip_known(known)?
    };
    record(b"", span);
    Some(span)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_object::tree::Tree;

    #[test]
    fn damaged_text_that_passes_as_usual_is_canonical_json() {
        let text = br#"{"kind":"K","apiVersion":"v1","metadata":{"labels":{"key":"a\"b\\"}},"spec":{"list":[10,true,{},[],{"x":null,"long":[0]}]}}"#;
        let is_usual =
            |text: &[u8]| Layout::of(text, &[], &[]).is_some_and(|layout| !layout.is_unusual);
        assert!(is_usual(text));
        for at in 0..text.len() {
            assert!(!is_usual(&text[..at]));
            for part in br#" "\{}[],:0e-/u"#.chunks(1).chain([&[][..]]) {
                for rest in [at, at + 1] {
                    let damaged = [&text[..at], part, &text[rest..]].concat();
                    if is_usual(&damaged) {
                        assert_eq!(
                            Tree::parse(damaged.clone().into()).unwrap().bytes(),
                            damaged
                        );
                    }
                }
            }
        }
    }
}
