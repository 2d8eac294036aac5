//! Label and field selectors, with Kubernetes' syntax and error messages.

use crate::{
    cache::Object,
    status::Status,
    tree::{NodeId, Tree},
};
use std::fmt;

/// The maximum number of requirements of a label selector. Each is checked against every object.
const MAX_LABEL_REQUIREMENTS: usize = 256;
/// The maximum number of requirements of a field selector. Each may parse every object.
const MAX_FIELD_REQUIREMENTS: usize = 64;

/// A label selector and a field selector, which must both match.
///
/// ```
/// use luthier_apiserver::registry::Selector;
///
/// let selector = Selector::parse("app=web", "spec.nodeName=n1").unwrap();
/// assert_eq!(selector.only("spec.nodeName"), Some("n1"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    labels: Vec<Requirement>,
    /// The field requirements: name, whether it must be equal, and value.
    fields: Vec<(String, bool, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    is: Operator,
    /// The values, sorted.
    values: Vec<String>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Operator {
    In,
    NotIn,
    There,
    NotThere,
    Greater,
    Less,
}

impl Selector {
    /// Parses both selectors of a request. Empty ones select everything.
    ///
    /// # Errors
    /// 400 if either is malformed.
    pub fn parse(labels: &str, fields: &str) -> Result<Self, Status> {
        let labels = parse_labels(labels).map_err(Status::bad_request)?;
        let fields = parse_fields(fields).map_err(Status::bad_request)?;
        for (name, count, limit) in [
            ("labelSelector", labels.len(), MAX_LABEL_REQUIREMENTS),
            ("fieldSelector", fields.len(), MAX_FIELD_REQUIREMENTS),
        ] {
            if count > limit {
                let message = format!("{name} has {count} requirements, limit is {limit}");
                return Err(Status::bad_request(message));
            }
        }
        Ok(Self { labels, fields })
    }

    /// Converts a `LabelSelector` or a plain label map in an object. An empty one selects
    /// everything.
    pub(crate) fn of_labels(tree: &Tree, at: NodeId) -> Self {
        let text = |at: Option<NodeId>| {
            let value = at.and_then(|at| tree.str(at));
            value.unwrap_or_default().into_owned()
        };
        let equal = |(key, at): (&str, NodeId)| Requirement {
            key: key.to_owned(),
            is: Operator::In,
            values: vec![text(Some(at))],
        };
        let mut labels = Vec::new();
        let (plain, more) = (
            tree.get(at, "matchLabels"),
            tree.get(at, "matchExpressions"),
        );
        if plain.is_none() && more.is_none() {
            labels.extend(tree.fields(at).map(equal));
        }
        labels.extend(plain.into_iter().flat_map(|m| tree.fields(m)).map(equal));
        for one in more.into_iter().flat_map(|m| tree.items(m)) {
            let values = tree.get(one, "values");
            let values = values.into_iter().flat_map(|v| tree.items(v));
            let mut values: Vec<String> = values.map(|v| text(Some(v))).collect();
            values.sort();
            labels.push(Requirement {
                key: text(tree.get(one, "key")),
                is: match &*text(tree.get(one, "operator")) {
                    "In" => Operator::In,
                    "NotIn" => Operator::NotIn,
                    "Exists" => Operator::There,
                    _ => Operator::NotThere,
                },
                values,
            });
        }
        labels.sort_by(|a, b| a.key.cmp(&b.key));
        Self {
            labels,
            fields: Vec::new(),
        }
    }

    /// Returns whether an object with these labels is selected.
    pub(crate) fn matches_labels(&self, label: impl Fn(&str) -> Option<String>) -> bool {
        self.labels
            .iter()
            .all(|r| r.matches(label(&r.key).as_deref()))
    }

    /// Returns whether it selects everything.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// Iterates over the names of the fields that the selector tests.
    pub fn fields(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(name, ..)| name.as_str())
    }

    /// Replaces the name of each field.
    pub(crate) fn rename_fields(
        &mut self,
        rename: impl Fn(&str) -> Result<String, Status>,
    ) -> Result<(), Status> {
        for (name, ..) in &mut self.fields {
            *name = rename(name)?;
        }
        Ok(())
    }

    /// Returns the value that the selector requires `field` to equal, if any.
    pub fn only(&self, field: &str) -> Option<&str> {
        let found = self
            .fields
            .iter()
            .find(|(n, equal, _)| *equal && n == field);
        found.map(|(.., value)| value.as_str())
    }

    /// Returns whether an object is selected.
    pub fn matches(&self, object: &Object) -> bool {
        self.labels.iter().all(|r| r.matches(object.label(&r.key)))
            && self
                .fields
                .iter()
                .all(|(name, equal, value)| (object.field(name) == *value) == *equal)
    }
}

impl fmt::Display for Selector {
    /// Formats the label selector as it is written in a request.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, r) in self.labels.iter().enumerate() {
            let (comma, key, values) = (if i > 0 { "," } else { "" }, &r.key, r.values.join(","));
            match r.is {
                Operator::In if r.values.len() == 1 => write!(f, "{comma}{key}={values}"),
                Operator::In => write!(f, "{comma}{key} in ({values})"),
                Operator::NotIn => write!(f, "{comma}{key} notin ({values})"),
                Operator::There => write!(f, "{comma}{key}"),
                Operator::NotThere => write!(f, "{comma}!{key}"),
                Operator::Greater => write!(f, "{comma}{key}>{values}"),
                Operator::Less => write!(f, "{comma}{key}<{values}"),
            }?;
        }
        Ok(())
    }
}

impl Requirement {
    fn matches(&self, value: Option<&str>) -> bool {
        let listed = |v: &str| self.values.binary_search_by(|x| x.as_str().cmp(v)).is_ok();
        let compared = |v: &str| {
            let (a, b) = (v.parse::<i64>().ok()?, self.values.first()?.parse().ok()?);
            Some(a.cmp(&b))
        };
        match (self.is, value) {
            (Operator::In, v) => v.is_some_and(listed),
            (Operator::NotIn, v) => !v.is_some_and(listed),
            (Operator::There, v) => v.is_some(),
            (Operator::NotThere, v) => v.is_none(),
            (Operator::Greater, v) => v.and_then(compared).is_some_and(std::cmp::Ordering::is_gt),
            (Operator::Less, v) => v.and_then(compared).is_some_and(std::cmp::Ordering::is_lt),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Word(String),
    Symbol(&'static str),
    Bad(String),
    End,
}

const SYMBOLS: [&str; 9] = ["!=", "==", "=", "!", "<", ">", "(", ")", ","];

impl Token {
    fn text(&self) -> &str {
        match self {
            Self::Word(w) => w,
            Self::Symbol(s) => s,
            Self::Bad(b) => b,
            Self::End => "",
        }
    }
}

fn tokens(text: &str) -> Vec<Token> {
    let mut rest = text.trim_start();
    let mut out = Vec::new();
    while !rest.is_empty() {
        let token = if let Some(s) = SYMBOLS.iter().find(|s| rest.starts_with(**s)) {
            rest = &rest[s.len()..];
            Token::Symbol(s)
        } else {
            let special = |c: char| c.is_whitespace() || "=!(),<>".contains(c);
            let end = rest.find(special).unwrap_or(rest.len());
            let (word, after) = rest.split_at(end);
            rest = after;
            match word {
                "" => Token::Bad(rest.to_owned()),
                word => Token::Word(word.to_owned()),
            }
        };
        out.push(token);
        rest = rest.trim_start();
    }
    out.push(Token::End);
    out
}

struct Parser {
    tokens: Vec<Token>,
    at: usize,
}

impl Parser {
    fn peek(&self) -> &Token {
        &self.tokens[self.at.min(self.tokens.len() - 1)]
    }

    fn take(&mut self) -> Token {
        let token = self.peek().clone();
        self.at += 1;
        token
    }

    fn requirement(&mut self) -> Result<Requirement, String> {
        let mut token = self.take();
        let negated = token == Token::Symbol("!");
        if negated {
            token = self.take();
        }
        let Token::Word(key) = token else {
            return Err(format!("found '{}', expected: identifier", token.text()));
        };
        if let Some(why) = bad_key(&key) {
            return Err(why);
        }
        if let (true, _) | (_, Token::End | Token::Symbol(",")) = (negated, self.peek()) {
            let is = if negated {
                Operator::NotThere
            } else {
                Operator::There
            };
            return Ok(Requirement {
                key,
                is,
                values: Vec::new(),
            });
        }
        let operator = self.take();
        let (is, values) = match operator.text() {
            "in" => (Operator::In, self.values()?),
            "notin" => (Operator::NotIn, self.values()?),
            "=" | "==" => (Operator::In, self.value()?),
            "!=" => (Operator::NotIn, self.value()?),
            ">" => (Operator::Greater, self.value()?),
            "<" => (Operator::Less, self.value()?),
            other => {
                let known = "=, !=, ==, <, >, in, notin";
                return Err(format!("found '{other}', expected: {known}"));
            }
        };
        if let Operator::Greater | Operator::Less = is
            && let Some(v) = values.iter().find(|v| v.parse::<i64>().is_err())
        {
            return Err(format!(
                "values[0]: Invalid value: \"{v}\": for 'Gt', 'Lt' operators, the value must be an integer"
            ));
        }
        if let Some((i, why)) = values
            .iter()
            .enumerate()
            .find_map(|(i, v)| Some((i, bad_value(v)?)))
        {
            return Err(format!(
                "values[{i}][{key}]: Invalid value: \"{}\": {why}",
                values[i]
            ));
        }
        Ok(Requirement { key, is, values })
    }

    fn value(&mut self) -> Result<Vec<String>, String> {
        match self.peek() {
            Token::End | Token::Symbol(",") => Ok(vec![String::new()]),
            Token::Word(_) => Ok(vec![self.take().text().to_owned()]),
            other => Err(format!("found '{}', expected: identifier", other.text())),
        }
    }

    fn values(&mut self) -> Result<Vec<String>, String> {
        let open = self.take();
        if open != Token::Symbol("(") {
            return Err(format!("found '{}' expected: '('", open.text()));
        }
        let mut all = vec![String::new()];
        loop {
            match self.take() {
                Token::Word(w) => all.last_mut().expect("never empty").push_str(&w),
                Token::Symbol(",") => all.push(String::new()),
                Token::Symbol(")") => break,
                other => return Err(format!("found '{}', expected: ',' or ')'", other.text())),
            }
        }
        all.sort();
        all.dedup();
        Ok(all)
    }
}

fn parse_labels(text: &str) -> Result<Vec<Requirement>, String> {
    let mut parser = Parser {
        tokens: tokens(text),
        at: 0,
    };
    let mut all = Vec::new();
    loop {
        match parser.peek() {
            Token::End => return Ok(all),
            Token::Word(_) | Token::Symbol("!") => {}
            other => {
                let found = other.text();
                return Err(format!(
                    "found '{found}', expected: !, identifier, or 'end of string'"
                ));
            }
        }
        let requirement = parser.requirement();
        all.push(requirement.map_err(|e| format!("unable to parse requirement: {e}"))?);
        match parser.take() {
            Token::End => return Ok(all),
            Token::Symbol(",") => match parser.peek() {
                Token::Word(_) | Token::Symbol("!") => {}
                other => {
                    let found = other.text();
                    return Err(format!("found '{found}', expected: identifier after ','"));
                }
            },
            other => {
                let found = other.text();
                return Err(format!("found '{found}', expected: ',' or 'end of string'"));
            }
        }
    }
}

const NAME: &str = "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const VALUE: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";

fn is_name(text: &str) -> bool {
    let ends = |c: Option<u8>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let bytes = text.as_bytes();
    ends(bytes.first().copied())
        && ends(bytes.last().copied())
        && bytes
            .iter()
            .all(|c| c.is_ascii_alphanumeric() || b"-_.".contains(c))
}

fn bad_key(key: &str) -> Option<String> {
    let name = key.rsplit('/').next().unwrap_or(key);
    (!is_name(name)).then(|| format!("<nil>: Invalid value: \"{key}\": {NAME}"))
}

fn bad_value(value: &str) -> Option<String> {
    if value.len() > 63 {
        return Some("must be no more than 63 bytes".into());
    }
    (!value.is_empty() && !is_name(value)).then(|| VALUE.to_owned())
}

fn parse_fields(text: &str) -> Result<Vec<(String, bool, String)>, String> {
    let mut terms = vec![String::new()];
    let mut escaped = false;
    for c in text.chars() {
        if c == ',' && !escaped {
            terms.push(String::new());
            continue;
        }
        escaped = c == '\\' && !escaped;
        terms.last_mut().expect("never empty").push(c);
    }
    let mut all = Vec::new();
    for term in terms.iter().filter(|t| !t.is_empty()) {
        let found = term.char_indices().find_map(|(i, _)| {
            ["!=", "==", "="]
                .map(|op| (i, op))
                .into_iter()
                .find(|(i, op)| term[*i..].starts_with(op))
        });
        let Some((i, op)) = found else {
            return Err(format!(
                "invalid selector: '{text}'; can't understand '{term}'"
            ));
        };
        let (name, value) = (&term[..i], &term[i + op.len()..]);
        let value = unescape(value)?;
        if name.is_empty() && value.is_empty() {
            continue;
        }
        all.push((name.to_owned(), op != "!=", value));
    }
    Ok(all)
}

fn unescape(value: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(c @ ('\\' | ',' | '=')) => out.push(c),
                other => {
                    let sequence: String = std::iter::once('\\').chain(other).collect();
                    return Err(format!(
                        "invalid field selector: invalid escape sequence: {sequence}"
                    ));
                }
            },
            ',' | '=' => {
                let code = c as u32;
                return Err(format!(
                    "invalid field selector: unescaped character in value: {code}"
                ));
            }
            c => out.push(c),
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(labels: &str) -> Object {
        let text = format!(
            r#"{{"kind":"Pod","apiVersion":"v1","metadata":{{"name":"p","labels":{labels}}},"spec":{{"nodeName":"n"}}}}"#
        );
        Object::new("/pods", "ns/p", text.into(), 3).unwrap()
    }

    #[test]
    fn selectors_match_labels_and_fields() {
        let o = object(r#"{"a":"1","b":"x"}"#);
        for (labels, fields, want) in [
            ("", "", true),
            ("a=1,b", "", true),
            ("a==2", "", false),
            ("a in (1, 2),!c", "", true),
            ("a notin (1)", "", false),
            ("c!=1", "", true),
            ("a>0,a<2", "", true),
            ("b>0", "", false),
            ("", "spec.nodeName=n,metadata.name!=q", true),
            ("", "spec.nodeName=m", false),
            ("", "metadata.namespace=ns", true),
        ] {
            let s = Selector::parse(labels, fields).unwrap();
            assert_eq!(s.matches(&o), want, "{labels} {fields}");
        }
    }

    #[test]
    fn selector_errors_have_kubernetes_messages() {
        for (labels, fields, message) in [
            (
                "a in",
                "",
                "unable to parse requirement: found '' expected: '('",
            ),
            (
                "a b",
                "",
                "unable to parse requirement: found 'b', expected: =, !=, ==, <, >, in, notin",
            ),
            ("a,", "", "found '', expected: identifier after ','"),
            ("", "a", "invalid selector: 'a'; can't understand 'a'"),
        ] {
            assert_eq!(
                Selector::parse(labels, fields).unwrap_err().message,
                message
            );
        }
    }
}
