//! A cursor over compact JSON that finds values without building a tree.
//!
//! It never decides that a text is invalid: `None`, like [`Scanner::is_unusual`], means that only
//! the parser can tell.

use luthier_object::limits::MAX_OBJECT_DEPTH;

/// The offsets of the start and the end of a part of the text.
pub(super) type Span = (u32, u32);

/// The deepest nesting of [`Scanner::members`] that the check of depth allows for.
const MAX_VISITED_DEPTH: usize = 3;
/// An integer of this length fits every decoder.
const MAX_PLAIN_DIGITS: usize = 18;

pub(super) struct Scanner<'a> {
    text: &'a [u8],
    at: usize,
    /// The closing brackets that `skip` still expects.
    open: Vec<u8>,
    /// Whether an escape, a number or the depth may be invalid, or not in its canonical form.
    pub(super) is_unusual: bool,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self {
            text,
            at: 0,
            open: Vec::new(),
            is_unusual: false,
        }
    }

    /// Passes a value. If it is an object, `visit` receives each name and must pass its value.
    pub(super) fn members(
        &mut self,
        visit: &mut dyn FnMut(&mut Self, &'a [u8], Span) -> Option<()>,
    ) -> Option<Span> {
        let text = self.text;
        let start = self.at as u32;
        if !text.get(self.at..)?.starts_with(b"{\"") {
            return self.skip();
        }
        loop {
            let name = self.at + 2;
            self.at = self.name(self.at + 1)?;
            let end = self.at - 2;
            visit(self, &text[name..end], (name as u32, end as u32))?;
            match text.get(self.at)? {
                b',' => {}
                b'}' => break,
                _ => return None,
            }
        }
        self.at += 1;
        Some((start, self.at as u32))
    }

    /// Passes a value, without reading it if it is among the sorted spans in `known`.
    pub(super) fn skip_known(&mut self, known: &[Span]) -> Option<Span> {
        let Ok(index) = known.binary_search_by_key(&(self.at as u32), |span| span.0) else {
            return self.skip();
        };
        self.at = known[index].1 as usize;
        Some(known[index])
    }

    /// Passes a value.
    pub(super) fn skip(&mut self) -> Option<Span> {
        let text = self.text;
        let start = self.at as u32;
        let mut at = self.at;
        loop {
            match *text.get(at)? {
                b'"' => at = self.string(at)?,
                bracket @ (b'{' | b'[') => {
                    let closing = if bracket == b'{' { b'}' } else { b']' };
                    at += 1;
                    if *text.get(at)? != closing {
                        self.open.push(closing);
                        self.is_unusual |= self.open.len() + MAX_VISITED_DEPTH >= MAX_OBJECT_DEPTH;
                        if bracket == b'{' {
                            at = self.name(at)?;
                        }
                        continue;
                    }
                    at += 1;
                }
                _ => at = self.scalar(at),
            }
            loop {
                let Some(&closing) = self.open.last() else {
                    self.at = at;
                    return Some((start, at as u32));
                };
                let next = *text.get(at)?;
                at += 1;
                if next == b',' {
                    if closing == b'}' {
                        at = self.name(at)?;
                    }
                    break;
                }
                self.open.pop().filter(|_| next == closing)?;
            }
        }
    }

    /// Returns the offset after the name and colon at `at`.
    #[inline(always)]
    fn name(&mut self, at: usize) -> Option<usize> {
        let end = self.string(at)?;
        (self.text[at] == b'"' && *self.text.get(end)? == b':').then_some(end + 1)
    }

    /// Returns the offset after the string whose opening quote is at `at`.
    #[inline(always)]
    fn string(&mut self, mut at: usize) -> Option<usize> {
        const ONES: u64 = u64::from_ne_bytes([1; 8]);
        let find = |word: u64, byte: u8| {
            let zeroed = word ^ (ONES * u64::from(byte));
            zeroed.wrapping_sub(ONES) & !zeroed & (ONES << 7)
        };
        at += 1;
        loop {
            while let Some(word) = self.text.get(at..)?.first_chunk() {
                let word = u64::from_le_bytes(*word);
                let found = find(word, b'"') | find(word, b'\\');
                if found != 0 {
                    at += found.trailing_zeros() as usize / 8;
                    break;
                }
                at += 8;
            }
            match self.text.get(at)? {
                b'"' => return Some(at + 1),
                b'\\' => {
                    self.is_unusual |= !matches!(self.text.get(at + 1)?, b'"' | b'\\' | b'n');
                    at += 2;
                }
                _ => at += 1,
            }
        }
    }

    fn scalar(&mut self, at: usize) -> usize {
        let mut words = self.text[at..].split(|byte| matches!(byte, b',' | b'}' | b']'));
        let word = words.next().unwrap_or_default();
        self.is_unusual |= match word {
            b"true" | b"false" | b"null" | b"0" => false,
            [b'1'..=b'9', ..] => {
                word.len() > MAX_PLAIN_DIGITS || !word.iter().all(u8::is_ascii_digit)
            }
            _ => true,
        };
        at + word.len()
    }
}

/// Returns the JSON of a member of an object.
pub(super) fn member<'a>(object: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut found = None;
    Scanner::new(object).members(&mut |scanner, other, _| {
        let span = scanner.skip()?;
        found = (other == name.as_bytes()).then_some(span);
        found.is_none().then_some(())
    });
    found.map(|span| slice(object, span))
}

pub(super) fn slice(text: &[u8], (start, end): Span) -> &[u8] {
    &text[start as usize..end as usize]
}
