//! The removal of fields from an object's JSON text, before an informer decodes it.

mod skip;
#[cfg(test)]
mod tests;

/// The fields that identify an object and its version in an informer.
const REQUIRED: [&str; 5] = [
    "metadata",
    "metadata.name",
    "metadata.namespace",
    "metadata.resourceVersion",
    "metadata.uid",
];

/// The fields that a cache does not keep, as a tree of sorted names.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Omitted(Vec<(String, Rule)>);

/// The treatment of one member of an object.
#[derive(Clone, Debug, PartialEq)]
enum Rule {
    /// Drops the member.
    Member,
    /// Drops the list item that has the member.
    Item,
    /// Applies rules to the member's object, or to each object of its list.
    Within(Omitted),
}

impl Default for Omitted {
    /// Omits `managedFields`. k8s-openapi would decode it into a tree of maps, which takes longer
    /// than the rest of a pod.
    fn default() -> Self {
        let mut omitted = Self(vec![]);
        omitted.add("metadata.managedFields");
        omitted
    }
}

impl Omitted {
    /// Adds a path as [`Informers::without_fields`](crate::Informers::without_fields) takes it.
    #[track_caller]
    pub(crate) fn add(&mut self, path: &str) {
        let item = path.strip_suffix(']').and_then(|path| path.split_once('['));
        let mut names: Vec<_> = item.map_or(path, |(list, _)| list).split('.').collect();
        names.extend(item.map(|(_, member)| member));

        let is_name = |name: &&str| !name.is_empty() && !name.contains(['.', '[', ']', ' ']);
        assert!(
            names.iter().all(is_name),
            "{path:?} is not a path such as spec.containers.env or spec.volumes[secret]"
        );
        assert!(
            !REQUIRED.contains(&path),
            "a cache cannot omit {path}, because it identifies the object"
        );
        let rule = item.map_or(Rule::Member, |_| Rule::Item);
        self.insert(&names, rule);
    }

    /// Adds `rule` at a path. Of two rules that overlap, the one that drops more remains.
    fn insert(&mut self, path: &[&str], rule: Rule) {
        let Some((name, below)) = path.split_first() else {
            return;
        };
        let index = self.0.partition_point(|(other, _)| other.as_str() < *name);
        if self.0.get(index).is_none_or(|(other, _)| other != name) {
            let empty = Rule::Within(Self(vec![]));
            self.0.insert(index, ((*name).to_owned(), empty));
        }

        match &mut self.0[index].1 {
            Rule::Item => {}
            old if below.is_empty() => *old = rule,
            Rule::Within(inner) => inner.insert(below, rule),
            Rule::Member => {}
        }
    }

    /// Returns the object `json` without the omitted fields, or `None` if it is malformed. The
    /// result may be malformed too: only the parts that lead to an omitted field are parsed.
    pub(crate) fn cut(&self, json: &str) -> Option<String> {
        let mut cutter = Cutter {
            json,
            at: 0,
            out: String::with_capacity(json.len()),
        };
        cutter.object(self, Place::Top)?;
        cutter.out.push_str(json.get(cutter.at..)?);
        Some(cutter.out)
    }

    /// Returns a member that a merge patch replaces although all or some of it is omitted.
    pub(crate) fn erased_by(&self, patch: &serde_json::Value) -> Option<&str> {
        self.0.iter().find_map(|(name, rule)| {
            let value = patch.get(name)?;
            match rule {
                Rule::Within(inner) if value.is_object() => inner.erased_by(value),
                _ => Some(name.as_str()),
            }
        })
    }

    fn rule(&self, name: &str) -> Option<&Rule> {
        let found = self.0.iter().find(|(other, _)| other == name);
        found.map(|(_, rule)| rule)
    }
}

/// The place of an object in the text.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Top,
    Member,
    Item,
}

/// Copies `json` from the position `at` to `out`. Each method returns `None` for malformed text.
struct Cutter<'a> {
    json: &'a str,
    at: usize,
    out: String,
}

impl Cutter<'_> {
    /// Copies an object, and returns whether it is to be kept. At the top it stops once all rules
    /// are used, which is after `metadata` for most kinds.
    fn object(&mut self, rules: &Omitted, place: Place) -> Option<bool> {
        let json = self.json;
        let mut unused_rules = rules.0.len();
        let mut is_kept = true;

        self.take(b'{')?;
        self.out.push('{');
        let first_member = self.out.len();

        let mut has_more = self.take(b'}').is_none();
        while has_more {
            if self.peek()? != b'"' {
                return None;
            }
            let start = self.at;
            self.at = skip::string(json.as_bytes(), start)?;
            let rule = rules.rule(json.get(start + 1..self.at - 1)?);
            self.take(b':')?;

            match rule {
                Some(Rule::Item) if place == Place::Item => {
                    is_kept &= self.peek()? == b'n'; // null is absent
                    self.skip_value()?;
                }
                None | Some(Rule::Item) => {
                    self.skip_value()?;
                    self.separate(first_member);
                    self.out.push_str(json.get(start..self.at)?);
                }
                Some(Rule::Member) => self.skip_value()?,
                Some(Rule::Within(inner)) => {
                    self.separate(first_member);
                    self.out.push_str(json.get(start..self.at)?);
                    self.value(inner)?;
                }
            }

            unused_rules = unused_rules.saturating_sub(usize::from(rule.is_some()));
            if place == Place::Top && unused_rules == 0 && self.out.len() > first_member {
                return Some(true);
            }
            has_more = self.has_more(b'}')?;
        }

        self.out.push('}');
        Some(is_kept)
    }

    fn value(&mut self, rules: &Omitted) -> Option<()> {
        match self.peek()? {
            b'{' => self.object(rules, Place::Member).map(drop),
            b'[' => self.list(rules),
            _ => self.copy_value(),
        }
    }

    fn list(&mut self, rules: &Omitted) -> Option<()> {
        self.take(b'[')?;
        self.out.push('[');
        let first_item = self.out.len();

        let mut has_more = self.take(b']').is_none();
        while has_more {
            let before = self.out.len();
            self.separate(first_item);
            if self.peek()? != b'{' {
                self.copy_value()?;
            } else if !self.object(rules, Place::Item)? {
                self.out.truncate(before);
            }
            has_more = self.has_more(b']')?;
        }

        self.out.push(']');
        Some(())
    }

    fn copy_value(&mut self) -> Option<()> {
        let start = self.at;
        self.skip_value()?;
        self.out.push_str(self.json.get(start..self.at)?);
        Some(())
    }

    fn skip_value(&mut self) -> Option<()> {
        self.peek()?;
        self.at = skip::value(self.json.as_bytes(), self.at)?;
        Some(())
    }

    /// Writes a comma, unless nothing has been written since the position `start`.
    fn separate(&mut self, start: usize) {
        if self.out.len() > start {
            self.out.push(',');
        }
    }

    /// Reads a comma or the bracket `end`, and returns whether it was a comma.
    fn has_more(&mut self, end: u8) -> Option<bool> {
        if self.take(b',').is_some() {
            return Some(true);
        }
        self.take(end).map(|()| false)
    }

    /// Reads the next byte if it is `expected`.
    #[inline(always)]
    fn take(&mut self, expected: u8) -> Option<()> {
        (self.peek()? == expected).then(|| self.at += 1)
    }

    /// Skips white space, and returns the next byte.
    #[inline(always)]
    fn peek(&mut self) -> Option<u8> {
        loop {
            let byte = *self.json.as_bytes().get(self.at)?;
            if !byte.is_ascii_whitespace() {
                return Some(byte);
            }
            self.at += 1;
        }
    }
}
