//! The part of JSONPath that custom resource definitions use: fields, indexes, `[*]`, and filters
//! by equality.

use crate::tree::{Kind, NodeId, Tree};

/// A path such as `.spec.hosts[0]` or `.status.conditions[?(@.type=="Ready")].status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JsonPath(Vec<Step>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Field(String),
    Index(i64),
    All,
    /// A filter for the items whose value at this path equals this text, or differs from it.
    Where(Vec<Step>, bool, String),
}

impl JsonPath {
    /// Parses a path. Returns `None` if its syntax is invalid or unsupported.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        steps(path).map(Self)
    }

    /// Returns all nodes that the path matches.
    pub(crate) fn find(&self, tree: &Tree, from: NodeId) -> Vec<NodeId> {
        walk(&self.0, tree, vec![from])
    }
}

fn steps(path: &str) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    let mut rest = path;
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('[') {
            let end = closing(after)?;
            let inside = after[..end].trim();
            rest = &after[end + 1..];
            steps.push(match inside {
                "*" => Step::All,
                _ if inside.starts_with("?(") => {
                    filter(inside.strip_prefix("?(")?.strip_suffix(')')?)?
                }
                _ if inside.starts_with(['\'', '"']) => {
                    Step::Field(inside.trim_matches(['\'', '"']).to_owned())
                }
                _ => Step::Index(inside.parse().ok()?),
            });
            continue;
        }
        let after = rest.strip_prefix('.').unwrap_or(rest);
        let mut name = String::new();
        let mut chars = after.char_indices();
        let mut end = after.len();
        while let Some((at, c)) = chars.next() {
            match c {
                '\\' => name.extend(chars.next().map(|(_, c)| c)),
                '.' | '[' => {
                    end = at;
                    break;
                }
                _ => name.push(c),
            }
        }
        rest = &after[end..];
        if !name.is_empty() {
            steps.push(if name == "*" {
                Step::All
            } else {
                Step::Field(name)
            });
        }
    }
    Some(steps)
}

/// Returns the offset of the closing bracket, ignoring quoted text.
fn closing(text: &str) -> Option<usize> {
    let (mut quote, mut depth) = (None, 0);
    for (at, c) in text.char_indices() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(c),
            (None, '[') => depth += 1,
            (None, ']') if depth == 0 => return Some(at),
            (None, ']') => depth -= 1,
            _ => {}
        }
    }
    None
}

fn filter(text: &str) -> Option<Step> {
    let (equal, at) = match (text.find("=="), text.find("!=")) {
        (Some(at), _) => (true, at),
        (None, at) => (false, at?),
    };
    let (left, right) = (text[..at].trim().strip_prefix('@')?, text[at + 2..].trim());
    Some(Step::Where(
        steps(left)?,
        equal,
        right.trim_matches(['\'', '"']).to_owned(),
    ))
}

fn walk(steps: &[Step], tree: &Tree, mut found: Vec<NodeId>) -> Vec<NodeId> {
    for step in steps {
        found = found
            .into_iter()
            .flat_map(|at| match step {
                Step::Field(name) => tree.get(at, name).into_iter().collect::<Vec<_>>(),
                Step::Index(index) => {
                    let index = if *index < 0 {
                        index + tree.len(at) as i64
                    } else {
                        *index
                    };
                    tree.items(at)
                        .nth(usize::try_from(index).unwrap_or(usize::MAX))
                        .into_iter()
                        .collect()
                }
                Step::All => tree
                    .items(at)
                    .chain(tree.fields(at).map(|(_, at)| at))
                    .collect(),
                Step::Where(path, equal, wanted) => {
                    let holds = |item: &NodeId| {
                        let value = walk(path, tree, vec![*item]);
                        value
                            .first()
                            .is_some_and(|at| (text(tree, *at) == *wanted) == *equal)
                    };
                    tree.items(at).filter(holds).collect()
                }
            })
            .collect();
    }
    found
}

/// Returns a scalar without quotes, everything else as JSON.
pub(super) fn text(tree: &Tree, at: NodeId) -> String {
    match tree.kind(at) {
        Kind::String => tree.str(at).unwrap_or_default().into_owned(),
        _ => String::from_utf8_lossy(&tree.bytes_at(at)).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_paths_descend_into_lists() {
        let tree = Tree::parse(r#"{"a":{"l":[{"k":"x","v":1},{"k":"y","v":2}],"m.n":"z"}}"#.into())
            .unwrap();
        for (path, found) in [
            (".a.l[0].v", vec!["1"]),
            (".a.l[-1].k", vec!["y"]),
            (".a.l[*].k", vec!["x", "y"]),
            (r#".a.l[?(@.k=="y")].v"#, vec!["2"]),
            (r".a.m\.n", vec!["z"]),
            (".none.x", vec![]),
        ] {
            let path = JsonPath::parse(path).unwrap();
            let texts: Vec<_> = path
                .find(&tree, tree.root())
                .into_iter()
                .map(|at| text(&tree, at))
                .collect();
            assert_eq!(texts, found);
        }
    }
}
