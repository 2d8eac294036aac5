//! Measures depth, size and number ranges, which decide whether other decoders can read a document.

use super::{Form, NodeId, Tree, scan::string_end};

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
        let mut found = Self::default();
        let mut depth = 0;
        let mut i = 0;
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
                        found.reserved_key.get_or_insert(as_str(string));
                    }
                }
                b'0'..=b'9' => {
                    let is_part =
                        |b: &&u8| matches!(b, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
                    i += text[i..].iter().take_while(is_part).count();
                    if !is_in_range(&text[start..i]) {
                        let number = as_str(&text[start..i]);
                        found.number_out_of_range.get_or_insert(number);
                    }
                }
                _ => {}
            }
        }
        found
    }
}

/// Returns an upper bound on the number of containers that are not empty.
fn count_parents(text: &[u8]) -> usize {
    // Sums of bytes are vectorized.
    let count = |(bytes, next): (&[u8], &[u8])| {
        let opens = |(byte, next): (&u8, &u8)| {
            u8::from((*byte == b'[') | (*byte == b'{') & (*next == b'"'))
        };
        usize::from(bytes.iter().zip(next).map(opens).sum::<u8>())
    };
    text.chunks(224).zip(text[1..].chunks(224)).map(count).sum()
}

fn as_str(text: &[u8]) -> &str {
    str::from_utf8(text).unwrap_or_default()
}

/// Returns whether both Go and serde_json read the number. They round differently next to
/// `f64::MAX`.
pub(super) fn is_in_range(number: &[u8]) -> bool {
    let is_small = number.len() < 300 && !number.iter().any(|b| matches!(b, b'e' | b'E'));
    is_small
        || as_str(number).parse().is_ok_and(f64::is_finite)
            && serde_json::from_slice::<f64>(number).is_ok()
}

impl Tree {
    /// Returns true only if [`Measure`] would find no fault in `text`, which this tree has written.
    pub(crate) fn is_surely_decodable(&self, text: &[u8], max_depth: usize) -> bool {
        let is_reserved = |at: usize| text[at..].starts_with(RESERVED_KEY_PREFIX);
        !self.had_wide_number
            && !memchr::memchr_iter(b'$', text).any(is_reserved)
            && self.fits_depth(self.root(), max_depth)
    }

    fn fits_depth(&self, at: NodeId, levels: usize) -> bool {
        let node = self.node(at);
        // Each level takes two brackets.
        let is_short = node.has_text() && node.len as usize <= 2 * levels;
        match node.form {
            _ if is_short => true,
            Form::Raw => {
                let raw = self.span(node.start, node.len);
                count_parents(raw) < levels || Measure::of(raw).depth <= levels
            }
            Form::Array | Form::Object => {
                let nests = |at: &NodeId| {
                    matches!(self.node(*at).form, Form::Array | Form::Object | Form::Raw)
                };
                let mut nested = super::Children::of(self, at, node.form).filter(nests);
                levels > 0 && nested.all(|child| self.fits_depth(child, levels - 1))
            }
            _ => true,
        }
    }

    /// Returns the number of nodes in memory, unlinked ones included: an upper bound on the values.
    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns about how much memory a clone keeps allocated, replaced values included.
    #[doc(hidden)]
    pub fn heap_bytes(&self) -> usize {
        let duplicates: usize = self.duplicates.iter().map(String::len).sum();
        self.text.len() + self.added.len() + size_of_val(&self.nodes[..]) + duplicates
    }

    /// Returns the bytes of text that edits have added.
    pub(crate) fn added_bytes(&self) -> usize {
        self.added.len()
    }

    /// Visits `at` and all below it with their levels, 1 for `at`, without recursion.
    #[doc(hidden)]
    pub fn descendants(&self, at: NodeId) -> impl Iterator<Item = (NodeId, usize)> {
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
    #[doc(hidden)]
    pub fn depth(&self, at: NodeId) -> (usize, usize) {
        let all = self.descendants(at);
        all.fold((0, 0), |(depth, steps), (at, level)| {
            let (own, cost) = match self.raw(at) {
                Some(raw) => (Measure::of(raw).depth, raw.len()),
                None => (usize::from(self.node(at).is_container()), 1),
            };
            (depth.max(level - 1 + own), steps + cost)
        })
    }

    /// Returns false only if all numbers are integers of 64 bits.
    pub(crate) fn has_floats(&self) -> bool {
        (0..self.nodes.len() as u32).any(|at| self.is_float(NodeId(at)))
    }

    fn is_float(&self, at: NodeId) -> bool {
        self.node(at).form == Form::Number && self.i64(at).is_none()
    }

    /// Rewrites numbers as Go does when it reads them without a type: an integer of 64 bits stays,
    /// and any other is rounded to an `f64`, so `3.0` becomes `3`.
    ///
    /// # Errors
    /// The first number that is out of range.
    #[doc(hidden)]
    pub fn normalise_numbers(&mut self) -> Result<(), String> {
        if !self.has_floats() {
            return Ok(());
        }
        let all = self.descendants(self.root()).map(|(at, _)| at);
        for at in all.filter(|at| self.is_float(*at)).collect::<Vec<_>>() {
            let text = self.number(at).unwrap_or_default();
            let value = self.f64(at).filter(|_| is_in_range(text.as_bytes()));
            let normal = super::float_text(value.ok_or_else(|| text.to_owned())?);
            if normal != text {
                self.set_number(at, &normal);
            }
        }
        Ok(())
    }

    /// Replaces each number that is out of range with 1e308 of its sign.
    #[doc(hidden)]
    pub fn clamp_numbers(&mut self) {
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
