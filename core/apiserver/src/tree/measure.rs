//! Measures depth, size and number ranges, which decide whether other decoders can read a document.

use super::{Form, NodeId, Tree, parse::plain_prefix};

/// serde_json treats an object whose first key has this prefix as one of its internal types.
const RESERVED_KEY_PREFIX: &[u8] = b"$serde_json::private::";

/// Facts about canonical JSON text, found in one pass without parsing it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Measure<'a> {
    /// Levels of nested objects and arrays; 0 for a scalar.
    pub(crate) depth: usize,
    /// The first number that no `f64` holds.
    pub(crate) number_out_of_range: Option<&'a str>,
    /// The first key that serde_json would not read as a key.
    pub(crate) reserved_key: Option<&'a str>,
}

impl<'a> Measure<'a> {
    pub(crate) fn of(text: &'a [u8]) -> Self {
        let (mut found, mut depth, mut i) = (Self::default(), 0, 0);
        while let Some(byte) = text.get(i) {
            let start = i;
            i += 1;
            match byte {
                b'{' | b'[' => {
                    depth += 1;
                    found.depth = found.depth.max(depth);
                }
                b'}' | b']' => depth = depth.saturating_sub(1),
                b'"' => {
                    i = string_end(text, i);
                    let string = &text[start + 1..i];
                    i += 1;
                    if string.starts_with(RESERVED_KEY_PREFIX) && text.get(i) == Some(&b':') {
                        found.reserved_key.get_or_insert(super::as_str(string));
                    }
                }
                b'0'..=b'9' => {
                    let is_part =
                        |b: &&u8| matches!(b, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
                    i += text[i..].iter().take_while(is_part).count();
                    if !is_in_range(&text[start..i]) {
                        let number = super::as_str(&text[start..i]);
                        found.number_out_of_range.get_or_insert(number);
                    }
                }
                _ => {}
            }
        }
        found
    }
}

/// Returns the offset of the quote that ends the string whose content starts at `i`.
fn string_end(text: &[u8], mut i: usize) -> usize {
    while i < text.len() {
        i += plain_prefix(&text[i..]);
        match text.get(i) {
            Some(b'"') | None => return i,
            Some(b'\\') => i += 2,
            Some(_) => i += 1,
        }
    }
    text.len()
}

/// Returns whether both Go and serde_json read the number. They round differently next to
/// `f64::MAX`.
pub(super) fn is_in_range(number: &[u8]) -> bool {
    let is_small = number.len() < 300 && !number.iter().any(|b| matches!(b, b'e' | b'E'));
    is_small
        || super::as_str(number).parse().is_ok_and(f64::is_finite)
            && serde_json::from_slice::<f64>(number).is_ok()
}

impl Tree {
    /// Returns the number of nodes in memory, unlinked ones included: an upper bound on the values.
    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the bytes of text that edits have added.
    pub(crate) fn added_bytes(&self) -> usize {
        self.added.len()
    }

    /// Visits `at` and all below it with their levels, 1 for `at`, without recursion.
    pub(crate) fn descendants(&self, at: NodeId) -> impl Iterator<Item = (NodeId, usize)> {
        let mut pending = vec![(at, 1)];
        std::iter::from_fn(move || {
            let (at, level) = pending.pop()?;
            if level > 1 {
                pending.extend(self.next(at).map(|next| (next, level)));
            }
            pending.extend(self.first(at).map(|first| (first, level + 1)));
            Some((at, level))
        })
    }

    /// Returns the number of values and the length of the longest list.
    pub(crate) fn count_values(&self) -> (usize, usize) {
        let all = self.descendants(self.root());
        all.fold((0, 0), |(values, longest), (at, _)| {
            (values + 1, self.items(at).count().max(longest))
        })
    }

    /// Returns the levels of nesting in `at`, `fieldsV1` included, and the steps it took to find.
    pub(crate) fn depth(&self, at: NodeId) -> (usize, usize) {
        let all = self.descendants(at);
        all.fold((0, 0), |(depth, steps), (at, level)| {
            let (own, cost) = match self.raw(at) {
                Some(raw) => (Measure::of(raw).depth, raw.len()),
                None => (usize::from(self.node(at).is_container()), 1),
            };
            (depth.max(level - 1 + own), steps + cost)
        })
    }

    /// Rewrites numbers as Go does when it reads them without a type: an integer of 64 bits stays,
    /// and any other is rounded to an `f64`, so `3.0` becomes `3`.
    ///
    /// # Errors
    /// The first number that is out of range.
    pub(crate) fn normalise_numbers(&mut self) -> Result<(), String> {
        let is_float =
            |at: &NodeId| self.node(*at).form() == Form::Number && self.i64(*at).is_none();
        let all = self.descendants(self.root()).map(|(at, _)| at);
        for at in all.filter(is_float).collect::<Vec<_>>() {
            let text = self.number(at).unwrap_or_default();
            let value = self.f64(at).filter(|_| is_in_range(text.as_bytes()));
            let normal = match value.ok_or_else(|| text.to_owned())? {
                0.0 => "0".to_owned(),
                value if (1e-6..1e21).contains(&value.abs()) => value.to_string(),
                value if value.abs() < 1.0 => format!("{value:e}"),
                value => format!("{value:e}").replace('e', "e+"),
            };
            if normal != text {
                self.set_number(at, &normal);
            }
        }
        Ok(())
    }

    /// Replaces each number that is out of range with 1e308 of its sign.
    pub(crate) fn clamp_numbers(&mut self) {
        let all = self.descendants(self.root()).map(|(at, _)| at);
        for at in all.collect::<Vec<_>>() {
            match self.number(at) {
                Some(text) if is_in_range(text.as_bytes()) => {}
                Some(text) if text.starts_with('-') => self.set_number(at, "-1e+308"),
                Some(_) => self.set_number(at, "1e+308"),
                None => {}
            }
        }
    }
}
