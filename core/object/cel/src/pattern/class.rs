//! Sets of code points, and the sets that Go has names for.

use regex_syntax::hir::{self, ClassUnicode, ClassUnicodeRange, HirKind};

use super::Budget;

pub(super) const MAX_CODE_POINT: u32 = 0x10_FFFF;
/// No character outside this range has another case.
const CASED: (u32, u32) = (0x41, 0x1_E943);
/// The characters of the Unicode version in Go 1.26, which Kubernetes 1.36 is built with.
const UNICODE_VERSION: &str = "age=15.0";
/// The budget charge for looking up a Unicode table.
const TABLE_STEPS: usize = 10_000;

/// The scripts that Go 1.26 accepts. It finds none whose name has a second capital letter.
const SCRIPTS: &str = "\
    adlam ahom arabic armenian avestan balinese bamum batak bengali bhaiksuki bopomofo brahmi \
    braille buginese buhid carian chakma cham cherokee chorasmian common coptic cuneiform cypriot \
    cyrillic deseret devanagari dogra duployan elbasan elymaic ethiopic georgian glagolitic gothic \
    grantha greek gujarati gurmukhi han hangul hanunoo hatran hebrew hiragana inherited javanese \
    kaithi kannada katakana kawi kharoshthi khmer khojki khudawadi lao latin lepcha limbu lisu \
    lycian lydian mahajani makasar malayalam mandaic manichaean marchen medefaidrin miao modi \
    mongolian mro multani myanmar nabataean nandinagari newa nko nushu ogham oriya osage osmanya \
    palmyrene phoenician rejang runic samaritan saurashtra sharada shavian siddham sinhala sogdian \
    soyombo sundanese syriac tagalog tagbanwa takri tamil tangsa tangut telugu thaana thai tibetan \
    tifinagh tirhuta toto ugaritic vai vithkuqi wancho yezidi yi";

/// A set of code points: inclusive ranges, ascending and not adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class(Vec<(u32, u32)>);

impl Class {
    pub(super) fn new(mut ranges: Vec<(u32, u32)>) -> Self {
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1 + 1;
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        Self(ranges)
    }

    /// Returns the class of `\d`, `\s` or `\w`, by the letter in lower case.
    pub(super) fn perl(letter: char) -> Option<Self> {
        match letter {
            'd' => Self::posix("digit"),
            's' => Some(Self::ascii(b"\t\n\x0c\r  ")),
            'w' => Self::posix("word"),
            _ => None,
        }
    }

    /// Returns the class of `[:name:]`.
    pub(super) fn posix(name: &str) -> Option<Self> {
        Some(Self::ascii(match name {
            "alnum" => b"09AZaz",
            "alpha" => b"AZaz",
            "ascii" => b"\0\x7f",
            "blank" => b"\t\t  ",
            "cntrl" => b"\0\x1f\x7f\x7f",
            "digit" => b"09",
            "graph" => b"!~",
            "lower" => b"az",
            "print" => b" ~",
            "punct" => b"!/:@[`{~",
            "space" => b"\t\r  ",
            "upper" => b"AZ",
            "word" => b"09AZ__az",
            "xdigit" => b"09AFaf",
            _ => return None,
        }))
    }

    /// Returns the class of `\p{name}`: a general category or a script.
    pub(super) fn unicode(
        name: &str,
        fold_case: bool,
        budget: &mut Budget,
    ) -> Result<Option<Self>, String> {
        budget.spend_steps(TABLE_STEPS)?;
        let name = name.replace(['_', '-', ' '], "").to_ascii_lowercase();
        // regex-syntax would skip a prefix "is" and other characters; Go does not.
        if name.starts_with("is") || !name.bytes().all(|b| b.is_ascii_lowercase()) {
            return Ok(None);
        }
        let property = match &*name {
            "any" => return Ok(Some(Self::default().negated())),
            "cs" | "surrogate" => return Ok(Some(Self::default())),
            script if SCRIPTS.split(' ').any(|known| known == script) => "sc",
            _ => "gc",
        };
        let has_unassigned = matches!(&*name, "c" | "other" | "cn" | "unassigned");
        let class = Self::table(&if has_unassigned {
            format!(r"[\p{{gc={name}}}\P{{{UNICODE_VERSION}}}]")
        } else {
            format!(r"[\p{{{property}={name}}}&&\p{{{UNICODE_VERSION}}}]")
        });
        // Go has no table of other cases for these.
        let folds = !has_unassigned && !matches!(&*name, "lc" | "casedletter" | "assigned");
        match class {
            Some(class) if fold_case && folds => class.folded(budget).map(Some),
            class => Ok(class),
        }
    }

    pub(super) fn ranges(&self) -> &[(u32, u32)] {
        &self.0
    }

    pub(super) fn negated(&self) -> Self {
        let mut gaps = Vec::new();
        let mut next = 0;
        for &(first, last) in &self.0 {
            if next < first {
                gaps.push((next, first - 1));
            }
            next = last + 1;
        }
        if next <= MAX_CODE_POINT {
            gaps.push((next, MAX_CODE_POINT));
        }
        Self(gaps)
    }

    /// Adds the other cases of each character, by simple case folding.
    pub(super) fn folded(mut self, budget: &mut Budget) -> Result<Self, String> {
        let mut cased = Vec::new();
        for &(first, last) in &self.0 {
            let (first, last) = (first.max(CASED.0), last.min(CASED.1));
            for (first, last) in [(first, last.min(0xD7FF)), (first.max(0xE000), last)] {
                if let (Some(start), Some(end)) = (char::from_u32(first), char::from_u32(last))
                    && first <= last
                {
                    budget.spend_steps((last - first) as usize + 1)?;
                    cased.push(ClassUnicodeRange::new(start, end));
                }
            }
        }
        let mut cased = ClassUnicode::new(cased);
        cased.case_fold_simple();
        self.0.extend(Self::from(&cased).0);
        Ok(Self::new(self.0))
    }

    /// Reads pairs of first and last characters.
    fn ascii(pairs: &[u8]) -> Self {
        let ranges = pairs.chunks(2).map(|pair| (pair[0].into(), pair[1].into()));
        Self::new(ranges.collect())
    }

    /// Evaluates a class in the syntax of regex-syntax; `None` if it names an unknown property.
    fn table(expression: &str) -> Option<Self> {
        match regex_syntax::parse(expression).ok()?.kind() {
            HirKind::Class(hir::Class::Unicode(class)) => Some(class.into()),
            // A class of one character, such as Zl.
            HirKind::Literal(literal) => {
                let only = str::from_utf8(&literal.0).ok()?.chars().next()?.into();
                Some(Self(vec![(only, only)]))
            }
            _ => None,
        }
    }
}

impl From<&ClassUnicode> for Class {
    fn from(class: &ClassUnicode) -> Self {
        let ranges = class.iter().map(|r| (r.start().into(), r.end().into()));
        Self::new(ranges.collect())
    }
}
