//! JSONPath in kubectl's dialect, for printer columns.
//!
//! Sources: `k8s.io/client-go/util/jsonpath/parser.go` and
//! `k8s.io/client-go/util/jsonpath/jsonpath.go`.

use luthier_object::tree::{Kind as Form, NodeId, Tree};
use std::{borrow::Cow, cmp::Ordering};

/// The values that the search for one cell may visit. Repeated `..` and unions multiply them.
const MAX_VISITS: usize = 1_000_000;
/// The longest path. It also bounds the nesting of filters and unions.
const MAX_SOURCE_BYTES: usize = 4 << 10;
const OPERATOR: [char; 4] = ['!', '<', '>', '='];

/// A path such as `.spec.hosts[0]` or `.status.conditions[?(@.type=="Ready")].status`.
pub(crate) struct JsonPath(Vec<Step>);

enum Step {
    Field(String),
    /// `.*`
    Children,
    /// `..`
    Descendants,
    /// `[START:END:STEP]`
    Slice(i64, Option<i64>, i64),
    /// `[A,B]`
    Union(Vec<Vec<Step>>),
    /// `[?(LEFT OPERATOR RIGHT)]`; without an operator, the items that have `LEFT`.
    Filter(Vec<Step>, String, Vec<Step>),
    Literal(Scalar<'static>),
    /// A word without a meaning. It parses, and fails when it is evaluated.
    Unknown,
}

#[derive(Clone, PartialEq, PartialOrd)]
enum Scalar<'a> {
    Bool(bool),
    Integer(i64),
    Float(f64),
    Text(Cow<'a, str>),
}

impl JsonPath {
    /// Parses a path. Returns `None` if its syntax is invalid.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        steps(Some(path).filter(|path| path.len() <= MAX_SOURCE_BYTES)?).map(Self)
    }

    /// Returns the first match. There is none if a step fails anywhere, for example by an index out
    /// of range.
    pub(crate) fn first(&self, tree: &Tree) -> Option<NodeId> {
        Search { tree, visits: 0 }
            .walk(&self.0, &[tree.root()])?
            .first()
            .copied()
    }
}

fn steps(mut rest: &str) -> Option<Vec<Step>> {
    let is_word = |c: char| c == '_' || c.is_alphanumeric();
    let mut all = Vec::new();
    while let Some(first) = rest.chars().next() {
        let after = &rest[first.len_utf8()..];
        rest = match first {
            ' ' | '@' | '$' => after,
            '}' => break,
            '.' if after.starts_with('.') => {
                if matches!(all.last(), Some(Step::Descendants)) {
                    return None;
                }
                all.push(Step::Descendants);
                if after[1..].starts_with(is_word) {
                    after
                } else {
                    &after[1..]
                }
            }
            '.' => {
                let (name, after) = word(after);
                all.push(if name == "*" {
                    Step::Children
                } else {
                    Step::Field(name.replace('\\', ""))
                });
                after
            }
            '[' if after.starts_with("?(") => {
                let (inside, after) = after[2..].split_at(closing_parenthesis(&after[2..])?);
                all.push(filter(inside)?);
                after.strip_prefix(")]")?
            }
            '[' => {
                let (inside, after) = after.split_once(']')?;
                all.extend(subscript(inside)?);
                after
            }
            '"' | '\'' => {
                let (text, after) = quoted(after, first)?;
                all.push(Step::Literal(Scalar::Text(text.into())));
                after
            }
            '+' | '-' | '0'..='9' => {
                let after = after.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
                let text = &rest[..rest.len() - after.len()];
                let number = text
                    .parse()
                    .map(Scalar::Integer)
                    .or_else(|_| text.parse().map(Scalar::Float));
                all.push(Step::Literal(number.ok()?));
                after
            }
            _ if is_word(first) => {
                let (name, after) = word(rest);
                all.push(
                    name.parse()
                        .map_or(Step::Unknown, |value| Step::Literal(Scalar::Bool(value))),
                );
                after
            }
            _ => return None,
        };
    }
    Some(all)
}

/// Splits the text before the first delimiter that is not escaped.
fn word(text: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = text.find(|c| {
        let ends = !is_escaped && " \t\r\n.,[]$@{}".contains(c);
        is_escaped = !is_escaped && c == '\\';
        ends
    });
    text.split_at(end.unwrap_or(text.len()))
}

/// Reads a string up to its closing quote, and returns it with the text after that.
fn quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut chars = text.chars();
    let mut value = String::new();
    loop {
        value.push(match chars.next()? {
            c if c == quote => return Some((value, chars.as_str())),
            '\\' => "\n\r\t'\"\\".chars().nth("nrt'\"\\".find(chars.next()?)?)?,
            c => c,
        });
    }
}

fn closing_parenthesis(text: &str) -> Option<usize> {
    let (mut quote, mut previous) = (None, ' ');
    text.find(|c| {
        match quote {
            None if c == '"' || c == '\'' => quote = Some(c),
            Some(open) if c == open && previous != '\\' => quote = None,
            _ => {}
        }
        previous = c;
        quote.is_none() && c == ')'
    })
}

fn filter(text: &str) -> Option<Step> {
    let (left, rest) = text.split_at(text.find(OPERATOR).unwrap_or(text.len()));
    let right = rest.trim_start_matches(OPERATOR);
    Some(Step::Filter(
        steps(left)?,
        rest[..rest.len() - right.len()].to_owned(),
        steps(right)?,
    ))
}

fn subscript(text: &str) -> Option<Vec<Step>> {
    if text.contains(',') {
        let parts = text
            .split(',')
            .map(|part| subscript(part.trim_matches(' ')));
        return Some(vec![Step::Union(parts.collect::<Option<_>>()?)]);
    }
    if let Some(name) = text
        .strip_prefix('\'')
        .and_then(|rest| rest.strip_suffix('\''))
    {
        return steps(&format!(".{name}"));
    }
    let number = |part: &str| {
        if part.is_empty() {
            Some(None)
        } else {
            part.parse::<i64>().ok().map(Some)
        }
    };
    let numbers = if text == "*" { ":" } else { text }.split(':').map(number);
    let (start, end, step) = match numbers.collect::<Option<Vec<_>>>()?[..] {
        [Some(-1)] => (Some(-1), None, None),
        [index] => (index, Some(index.unwrap_or(0).saturating_add(1)), None),
        [start, end] => (start, end, None),
        [start, end, step] => (start, end, step),
        _ => return None,
    };
    Some(vec![Step::Slice(
        start.unwrap_or(0),
        end,
        step.unwrap_or(1),
    )])
}

struct Search<'a> {
    tree: &'a Tree,
    visits: usize,
}

impl<'a> Search<'a> {
    fn walk(&mut self, steps: &'a [Step], from: &[NodeId]) -> Option<Vec<NodeId>> {
        let mut found = from.to_vec();
        for step in steps {
            let mut next = Vec::new();
            if let Step::Union(parts) = step {
                for part in parts {
                    next.extend(self.walk(part, &found)?);
                }
            } else {
                found
                    .iter()
                    .try_for_each(|at| self.step(step, *at, &mut next))?;
            }
            found = next;
        }
        Some(found)
    }

    fn step(&mut self, step: &'a Step, at: NodeId, out: &mut Vec<NodeId>) -> Option<()> {
        let tree = self.tree;
        let count = self.tree.len(at);
        self.visits += 1 + count;
        let mut children = std::iter::successors(tree.first(at), |child| tree.next(*child));
        match (step, tree.kind(at)) {
            _ if self.visits > MAX_VISITS => return None,
            (Step::Field(name), _) => out.extend(tree.get(at, name)),
            (Step::Children, _) => out.extend(children),
            (Step::Descendants, _) => {
                out.extend((count > 0).then_some(at));
                children.try_for_each(|child| self.step(step, child, out))?;
            }
            (Step::Slice(..), Form::Null) => {}
            (&Step::Slice(start, end, step), Form::Array) => {
                let position = |index: i64| {
                    usize::try_from(if index < 0 {
                        index + count as i64
                    } else {
                        index
                    })
                    .ok()
                };
                let (start, end) = (position(start)?, end.map_or(Some(count), position)?);
                if start > end || start < end && end > count || step <= 0 {
                    return None;
                }
                out.extend(
                    children
                        .take(end)
                        .skip(start)
                        .step_by(usize::try_from(step).ok()?),
                );
            }
            (Step::Filter(left, operator, right), Form::Array) => {
                for item in children {
                    out.extend(self.holds(left, operator, right, item)?.then_some(item));
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn holds(
        &mut self,
        left: &'a [Step],
        operator: &str,
        right: &'a [Step],
        item: NodeId,
    ) -> Option<bool> {
        if operator.is_empty() {
            return Some(
                self.walk(left, &[item])
                    .is_some_and(|found| !found.is_empty()),
            );
        }
        let (left, right) = (self.operand(left, item)?, self.operand(right, item)?);
        let (left, right) = match (&left[..], &right[..]) {
            ([], _) | (_, []) => return Some(false),
            ([left], [right]) if std::mem::discriminant(left) == std::mem::discriminant(right) => {
                (left, right)
            }
            _ => return None,
        };
        left.partial_cmp(right).map(match operator {
            "==" => Ordering::is_eq,
            "!=" => Ordering::is_ne,
            _ if matches!(left, Scalar::Bool(_)) => return None,
            "<" => Ordering::is_lt,
            "<=" => Ordering::is_le,
            ">" => Ordering::is_gt,
            ">=" => Ordering::is_ge,
            _ => return None,
        })
    }

    fn operand(&mut self, steps: &'a [Step], item: NodeId) -> Option<Vec<Scalar<'a>>> {
        if let [Step::Literal(value)] = steps {
            return Some(vec![value.clone()]);
        }
        let tree = self.tree;
        let scalar = |at| match tree.kind(at) {
            Form::Bool => tree.bool(at).map(Scalar::Bool),
            Form::Number => tree
                .i64(at)
                .map(Scalar::Integer)
                .or_else(|| tree.f64(at).map(Scalar::Float)),
            _ => tree.str(at).map(Scalar::Text),
        };
        self.walk(steps, &[item])?.into_iter().map(scalar).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_match_is_that_of_kubectl() {
        let json = r#"{"l":[{"k":"x","v":1},{"k":"y)","v":2,"on":true}],"m.n":3}"#;
        let tree = Tree::parse(json.into()).unwrap();
        for (path, wanted) in [
            (".l[0].v", Some(1)),
            (".l[-1].v", Some(2)),
            (".l[-1:].v", Some(2)),
            (".l[*].v", Some(1)),
            (".l[1,0].v", Some(2)),
            (".l[0:3].v", None),
            (r#".l[?(@.k == "y)")].v"#, Some(2)),
            (".l[?(@.v>1)].v", Some(2)),
            (".l[?(@.v=='1')].v", None),
            (".l[?(@.on)].v", Some(2)),
            (".l[?(@.on==true)].v", Some(2)),
            (r".m\.n", Some(3)),
            (r"['m\.n']", Some(3)),
            ("..v", Some(1)),
            (".none.x", None),
        ] {
            let found = JsonPath::parse(path).expect(path).first(&tree);
            assert_eq!(found.and_then(|at| tree.i64(at)), wanted, "{path}");
        }
        for path in [".l[", ".l[x]", ".l[?(@.v", "....v"] {
            assert!(JsonPath::parse(path).is_none(), "{path}");
        }
    }
}
