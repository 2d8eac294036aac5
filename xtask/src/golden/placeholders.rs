//! Placeholders in recorded exchanges. They stand for values that differ between runs but must be
//! consistent within one.

use serde_json::{Number, Value};
use std::collections::BTreeMap;

/// A difference between a response and the recorded one.
#[derive(Clone, Debug)]
pub(crate) struct Diff {
    pub(crate) location: String,
    pub(crate) want: Value,
    pub(crate) got: Value,
}

impl Diff {
    pub(crate) fn new(
        location: impl Into<String>,
        want: impl Into<Value>,
        got: impl Into<Value>,
    ) -> Self {
        Self {
            location: location.into(),
            want: want.into(),
            got: got.into(),
        }
    }
}

/// The values bound to placeholders in one scenario.
#[derive(Clone, Debug)]
pub(crate) struct Binding {
    values: BTreeMap<String, String>,
    now: fn(&str) -> String,
}

/// Kinds of placeholder that take a numeric suffix and keep their value within a scenario.
const NUMBERED_KINDS: &[&str] = &[
    "UID",
    "LRV",
    "RV",
    "SUFFIX",
    "CONTINUE",
    "CLUSTERIP",
    "NODEPORT",
    "TOKEN",
];
const UNNUMBERED_KINDS: &[&str] = &[
    "NS",
    "TIME",
    "MICROTIME",
    "NANOTIME",
    "NUM",
    "AGE",
    "ADDRESS",
    "HASH",
    "USER",
];

/// A segment of a string: literal text or a placeholder.
#[derive(Debug, PartialEq)]
enum Part<'a> {
    Text(&'a str),
    Placeholder(&'a str),
}

/// Returns the length of the placeholder name at the start of `s`, the text after a `$`.
fn name_at(s: &str) -> Option<usize> {
    let bound = NUMBERED_KINDS.iter().filter_map(|kind| {
        let digits = s
            .strip_prefix(kind)?
            .bytes()
            .take_while(u8::is_ascii_digit)
            .count();
        (digits > 0).then_some(kind.len() + digits)
    });
    let free = UNNUMBERED_KINDS
        .iter()
        .filter(|kind| s.starts_with(**kind))
        .map(|kind| kind.len());
    let whole = |end: &usize| !s[*end..].starts_with(|c: char| c.is_ascii_alphanumeric());
    bound.chain(free).find(whole)
}

fn parts(mut s: &str) -> Vec<Part<'_>> {
    let mut found = Vec::new();
    let mut from = 0;
    while let Some(at) = s[from..].find('$').map(|at| at + from) {
        let Some(length) = name_at(&s[at + 1..]) else {
            from = at + 1;
            continue;
        };
        if at > 0 {
            found.push(Part::Text(&s[..at]));
        }
        found.push(Part::Placeholder(&s[at + 1..=at + length]));
        (s, from) = (&s[at + 1 + length..], 0);
    }
    if !s.is_empty() {
        found.push(Part::Text(s));
    }
    found
}

fn kind_of(name: &str) -> &str {
    name.trim_end_matches(|c: char| c.is_ascii_digit())
}

/// Returns whether `s` starts with `shape`, in which `0` matches a decimal digit and `a` a
/// lowercase hexadecimal one.
fn has_shape(s: &str, shape: &str) -> bool {
    s.len() >= shape.len()
        && s.bytes().zip(shape.bytes()).all(|(c, want)| match want {
            b'0' => c.is_ascii_digit(),
            b'a' => matches!(c, b'0'..=b'9' | b'a'..=b'f'),
            want => c == want,
        })
}

/// Returns the offsets in `s` at which a placeholder of `kind` can end, longest match first.
fn ends(kind: &str, s: &str) -> Vec<usize> {
    let run = |allowed: &dyn Fn(u8) -> bool| {
        (1..=s.bytes().take_while(|c| allowed(*c)).count())
            .rev()
            .collect()
    };
    let fixed = |length: usize, fits: bool| if fits { vec![length] } else { vec![] };
    let among = |more: &'static [u8]| move |c: u8| c.is_ascii_alphanumeric() || more.contains(&c);
    const SECONDS: &str = "0000-00-00T00:00:00";
    match kind {
        "UID" => fixed(36, has_shape(s, "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa")),
        "RV" | "LRV" | "NODEPORT" | "NUM" => run(&|c| c.is_ascii_digit()),
        "TIME" => fixed(20, has_shape(s, "0000-00-00T00:00:00Z")),
        "MICROTIME" => fixed(27, has_shape(s, "0000-00-00T00:00:00.000000Z")),
        "NANOTIME" if has_shape(s, SECONDS) => {
            let rest = &s[SECONDS.len()..];
            let digits = rest
                .strip_prefix('.')
                .map_or(0, |r| r.bytes().take_while(u8::is_ascii_digit).count());
            let at = SECONDS.len() + if digits > 0 { digits + 1 } else { 0 };
            match &s[at..] {
                zone if zone.starts_with('Z') => vec![at + 1],
                zone if has_shape(zone, "+00:00") || has_shape(zone, "-00:00") => vec![at + 6],
                _ => vec![],
            }
        }
        "SUFFIX" => fixed(
            5,
            s.len() >= 5
                && s.bytes()
                    .take(5)
                    .all(|c| c.is_ascii_digit() || c.is_ascii_lowercase()),
        ),
        "CONTINUE" => run(&among(b"+/_=-")),
        "CLUSTERIP" => run(&|c| matches!(c, b'0'..=b'9' | b'a'..=b'f' | b'.' | b':')),
        "TOKEN" => run(&among(b"_.-")),
        "ADDRESS" => run(&among(b".:[]-")),
        "HASH" => fixed(
            12,
            s.len() >= 12 && s.bytes().take(11).all(among(b"+/")) && s.as_bytes()[11] == b'=',
        ),
        "USER" => {
            let length = s.find(char::is_whitespace).unwrap_or(s.len());
            (1..=length)
                .rev()
                .filter(|at| s.is_char_boundary(*at))
                .collect()
        }
        "AGE" if s.starts_with("<unknown>") => vec![9],
        "AGE" => {
            let (mut ends, mut at) = (vec![], 0);
            loop {
                let digits = s[at..].bytes().take_while(u8::is_ascii_digit).count();
                if digits == 0 || !s[at + digits..].starts_with(['s', 'm', 'h', 'd', 'y']) {
                    break;
                }
                at += digits + 1;
                ends.insert(0, at);
            }
            ends
        }
        _ => vec![],
    }
}

impl Binding {
    /// Creates the bindings of a scenario in namespace `ns`. `now` returns the current time for
    /// `TIME` and `MICROTIME` in requests.
    pub(crate) fn new(ns: String, now: fn(&str) -> String) -> Self {
        Self {
            values: BTreeMap::from([("NS".to_owned(), ns)]),
            now,
        }
    }

    /// Substitutes the placeholders in a string of a request.
    pub(crate) fn fill_text(&self, s: &str) -> Result<String, Diff> {
        let mut out = String::new();
        for part in parts(s) {
            match part {
                Part::Text(t) => out.push_str(t),
                Part::Placeholder(name) => match (self.values.get(name), name) {
                    (Some(value), _) => out.push_str(value),
                    (None, "TIME" | "MICROTIME") => out.push_str(&(self.now)(name)),
                    (None, _) => {
                        let want = format!("a value for ${name}");
                        return Err(Diff::new(
                            "request",
                            want,
                            "never bound by an earlier response",
                        ));
                    }
                },
            }
        }
        Ok(out)
    }

    /// Substitutes the placeholders in a request body.
    pub(crate) fn fill(&self, v: &Value) -> Result<Value, Diff> {
        Ok(match v {
            Value::String(s) => {
                let text = self.fill_text(s)?;
                match parts(s)[..] {
                    [Part::Placeholder(name)] if kind_of(name) == "NODEPORT" => {
                        text.parse::<u64>().map_or(Value::String(text), Value::from)
                    }
                    _ => Value::String(text),
                }
            }
            Value::Array(a) => a.iter().map(|x| self.fill(x)).collect::<Result<_, _>>()?,
            Value::Object(o) => {
                let filled = o
                    .iter()
                    .map(|(k, x)| Ok((self.fill_text(k)?, self.fill(x)?)));
                Value::Object(filled.collect::<Result<_, Diff>>()?)
            }
            v => v.clone(),
        })
    }

    fn bind(&mut self, name: &str, value: &str, location: &str) -> Result<(), Diff> {
        let kind = kind_of(name);
        if !NUMBERED_KINDS.contains(&kind) {
            return Ok(());
        }
        if let Some(earlier) = self.values.get(name) {
            if earlier != value {
                return Err(Diff::new(
                    location,
                    format!("${name} (= {earlier} earlier)"),
                    value,
                ));
            }
            return Ok(());
        }
        let number = |s: &str| s.parse::<u128>().unwrap_or(0);
        for (other, theirs) in self.values.iter().filter(|(n, _)| kind_of(n) == kind) {
            match kind {
                "RV" => {
                    let after = number(&other[2..]) < number(&name[2..]);
                    if after != (number(theirs) < number(value)) || theirs == value {
                        let order = if after { ">" } else { "<" };
                        let got = format!("{value} against {theirs}");
                        return Err(Diff::new(
                            location,
                            format!("${name} {order} ${other}"),
                            got,
                        ));
                    }
                }
                "LRV" | "CLUSTERIP" | "CONTINUE" => {}
                _ if theirs == value => {
                    return Err(Diff::new(
                        location,
                        format!("${name} different from ${other}"),
                        value,
                    ));
                }
                _ => {}
            }
        }
        self.values.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    /// Matches `parts` against `s`, and appends the values of placeholders to `found`.
    fn match_parts<'a>(
        &self,
        parts: &[Part<'a>],
        s: &str,
        found: &mut Vec<(&'a str, String)>,
    ) -> bool {
        let Some((first, rest)) = parts.split_first() else {
            return s.is_empty();
        };
        let known = match first {
            Part::Text(t) => Some((*t).to_owned()),
            Part::Placeholder("NS") => self.values.get("NS").cloned(),
            Part::Placeholder(name) if NUMBERED_KINDS.contains(&kind_of(name)) => found
                .iter()
                .find(|(n, _)| n == name)
                .map(|(_, value)| value.clone()),
            Part::Placeholder(_) => None,
        };
        if let Some(known) = known {
            return s
                .strip_prefix(&known[..])
                .is_some_and(|s| self.match_parts(rest, s, found));
        }
        let Part::Placeholder(name) = first else {
            return false;
        };
        let mark = found.len();
        ends(kind_of(name), s).into_iter().any(|end| {
            found.truncate(mark);
            found.push((name, s[..end].to_owned()));
            self.match_parts(rest, &s[end..], found)
        })
    }

    /// Compares a response with the recorded one, and binds the placeholders that it matches.
    pub(crate) fn compare(
        &mut self,
        want: &Value,
        got: &Value,
        location: &str,
    ) -> Result<(), Diff> {
        let differs = || Err(Diff::new(location, want.clone(), got.clone()));
        match (want, got) {
            (Value::String(w), _) => {
                let parts = parts(w);
                if !parts.iter().any(|p| matches!(p, Part::Placeholder(_))) {
                    return if want == got { Ok(()) } else { differs() };
                }
                let text = match got {
                    Value::String(s) => s.clone(),
                    Value::Number(n)
                        if !n.is_f64() && (w.starts_with("$NODEPORT") || w.starts_with("$NUM")) =>
                    {
                        n.to_string()
                    }
                    _ => return differs(),
                };
                let mut found = Vec::new();
                if !self.match_parts(&parts, &text, &mut found) {
                    return differs();
                }
                found
                    .iter()
                    .try_for_each(|(name, value)| self.bind(name, value, location))
            }
            (Value::Object(w), Value::Object(g)) => {
                let filled = |k: &String| self.fill_text(k).unwrap_or_else(|_| k.clone());
                let keys: BTreeMap<_, _> = w.iter().map(|(k, v)| (filled(k), v)).collect();
                if let Some((k, v)) = keys.iter().find(|(k, _)| !g.contains_key(*k)) {
                    return Err(Diff::new(
                        format!("{location}.{k}"),
                        (*v).clone(),
                        "(absent)",
                    ));
                }
                let mut more: Vec<_> = g.iter().filter(|(k, _)| !keys.contains_key(*k)).collect();
                more.sort_by_key(|(k, _)| *k);
                if let Some((k, v)) = more.first() {
                    return Err(Diff::new(
                        format!("{location}.{k}"),
                        "(absent)",
                        (*v).clone(),
                    ));
                }
                keys.iter()
                    .try_for_each(|(k, v)| self.compare(v, &g[k], &format!("{location}.{k}")))
            }
            (Value::Array(w), Value::Array(g)) => {
                for (i, (w, g)) in w.iter().zip(g).enumerate() {
                    self.compare(w, g, &format!("{location}[{i}]"))?;
                }
                if w.len() != g.len() {
                    return Err(Diff::new(format!("{location}.length"), w.len(), g.len()));
                }
                Ok(())
            }
            (Value::Number(w), Value::Number(g)) if same(w, g) => Ok(()),
            _ if want == got => Ok(()),
            _ => differs(),
        }
    }
}

fn same(a: &Number, b: &Number) -> bool {
    a == b || a.as_f64() == b.as_f64() && (a.is_f64() || b.is_f64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn binding() -> Binding {
        Binding::new("gabcdefg".to_owned(), |_| "now".to_owned())
    }

    #[test]
    fn placeholder_keeps_its_value_and_resource_versions_must_increase() {
        let mut b = binding();
        let one = "01234567-89ab-cdef-0123-456789abcdef";
        b.compare(
            &json!({"uid": "$UID1", "v": "$RV1"}),
            &json!({"uid": one, "v": "7"}),
            "x",
        )
        .expect("new placeholders should bind");
        b.compare(&json!("$NS/$UID1"), &json!(format!("gabcdefg/{one}")), "x")
            .expect("a bound value should match again");
        b.compare(&json!("$UID2"), &json!(one), "x")
            .expect_err("two placeholders must not share a UID");
        b.compare(&json!("$RV2"), &json!("7"), "x")
            .expect_err("a later version must be greater");
        b.compare(&json!("$RV2"), &json!("10"), "x")
            .expect("a greater version should match");
        assert_eq!(
            b.fill(&json!({"$NS": ["$RV2", "$UIDx", "$"]}))
                .expect("the placeholders should be bound"),
            json!({"gabcdefg": ["10", "$UIDx", "$"]})
        );
        b.fill(&json!("$RV3"))
            .expect_err("an unbound placeholder must not be substituted");
    }

    #[test]
    fn placeholders_match_inside_strings() {
        for (want, got, fits) in [
            ("a $NUM of $NUM", "a 12 of 3", true),
            ("x-$SUFFIX1-$SUFFIX1", "x-abcde-abcde", true),
            ("x-$SUFFIX2-$SUFFIX2", "x-abcde-abcdf", false),
            ("at $TIME.", "at 2026-01-02T03:04:05Z.", true),
            ("$NANOTIME", "2026-01-02T03:04:05.123+01:00", true),
            ("$MICROTIME", "2026-01-02T03:04:05Z", false),
            ("$AGE", "3m20s", true),
            ("$AGE ", "<unknown> ", true),
            ("$HASH", "abcdefghijk=", true),
            ("$CONTINUE1x", "$CONTINUE1x", true),
            ("$USER!", "ad!min!", true),
        ] {
            let found = binding().compare(&json!(want), &json!(got), "x");
            assert_eq!(found.is_ok(), fits, "{want} {got}");
        }
        binding()
            .compare(&json!("$NODEPORT1"), &json!(30001), "x")
            .expect("a node port should match a JSON number");
        binding()
            .compare(&json!("$UID1"), &json!(30001), "x")
            .expect_err("a UID must not match a number");
    }

    #[test]
    fn diff_has_the_path_of_the_first_difference() {
        let diff = |want, got| {
            binding()
                .compare(&want, &got, "b")
                .expect_err("the values should differ")
                .location
        };
        assert_eq!(
            diff(json!({"a": [1, {"c": 2}]}), json!({"a": [1.0, {"c": 3}]})),
            "b.a[1].c"
        );
        assert_eq!(diff(json!({"a": 1}), json!({"a": 1, "b": 2})), "b.b");
        assert_eq!(diff(json!([1]), json!([1, 2])), "b.length");
        assert_eq!(diff(json!({"a": null}), json!({"a": false})), "b.a");
    }
}
