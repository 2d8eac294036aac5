//! Pruning: removes the fields of a custom resource that its schema does not specify.

use super::Definition;
use crate::kinds::Kind;
use crate::limits::{MAX_PATH_BYTES, MAX_PROBLEMS, abridged};
use crate::schema::{Schema, Shape, TypeId, decode_at};
use crate::tree::{Kind as Form, NodeId, Tree};

/// Prunes unknown fields and returns the problems that strict validation rejects, such as
/// `unknown field "spec.x"`.
///
/// # Errors
/// Kubernetes' message for a value of the wrong type in `metadata`. All other values are checked by
/// [`validate`](super::validate).
pub fn decode(kind: &Kind, tree: &mut Tree) -> Result<Vec<String>, String> {
    let Some(definition) = &kind.definition else {
        return Ok(Vec::new());
    };
    let duplicates = tree
        .duplicates()
        .iter()
        .take(MAX_PROBLEMS)
        .map(|path| format!("duplicate field \"{path}\""));
    let mut walk = Prune {
        schema: &kind.schema,
        definition,
        problems: duplicates.collect(),
        path: String::new(),
    };
    let root = tree.root();
    walk.value(tree, root, kind.root, true)?;
    Ok(walk.problems)
}

struct Prune<'a> {
    schema: &'a Schema,
    definition: &'a Definition,
    problems: Vec<String>,
    path: String,
}

impl Prune<'_> {
    fn value(&mut self, tree: &mut Tree, at: NodeId, of: TypeId, root: bool) -> Result<(), String> {
        let len = self.path.len();
        match (self.schema.shape(of), tree.kind(at)) {
            (Shape::Struct { open, .. }, Form::Object) => {
                let (open, mut gone) = (*open, Vec::new());
                let mut next = tree.first(at);
                while let Some(child) = next {
                    next = tree.next(child);
                    let name = tree.key(child).to_owned();
                    self.path.push_str(if len == 0 { "" } else { "." });
                    self.path.push_str(&name);
                    let field = self.schema.field_hashed(of, tree.key_hash(child), &name);
                    match (field, self.schema.additional(of)) {
                        (Some(field), _) if field.of == self.definition.metadata => {
                            self.metadata(tree, child, root)?;
                        }
                        (Some(field), _) => {
                            self.value(tree, child, field.of, false)?;
                            // `null` is dropped unless the field is nullable; a default replaces it
                            // later.
                            if tree.is_null(child) && !field.pointer && field.default.is_none() {
                                gone.push(child);
                            }
                        }
                        (None, Some(value)) => self.value(tree, child, value, false)?,
                        (None, None) if open => {}
                        (None, None) => {
                            self.unknown("");
                            gone.push(child);
                        }
                    }
                    self.path.truncate(len);
                }
                tree.unlink_all(at, gone);
            }
            (Shape::Map { value, .. }, Form::Object) => {
                let mut next = tree.first(at);
                while let Some(child) = next {
                    next = tree.next(child);
                    self.path.push_str(if len == 0 { "" } else { "." });
                    self.path.push_str(tree.key(child));
                    self.value(tree, child, *value, false)?;
                    self.path.truncate(len);
                }
            }
            (Shape::List { item, .. }, Form::Array) => {
                let (mut next, mut index) = (tree.first(at), 0);
                while let Some(child) = next {
                    next = tree.next(child);
                    self.path.push_str(&format!("[{index}]"));
                    self.value(tree, child, *item, false)?;
                    self.path.truncate(len);
                    index += 1;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Records that the field at the current path, followed by `suffix`, is unknown.
    fn unknown(&mut self, suffix: &str) {
        if self.problems.len() < MAX_PROBLEMS {
            let path = abridged(&self.path, MAX_PATH_BYTES);
            self.problems
                .push(format!("unknown field \"{path}{suffix}\""));
        }
    }

    /// Decodes `metadata` by its types. Wrong types are rejected at the root, and left to
    /// validation in embedded resources.
    fn metadata(&mut self, tree: &mut Tree, at: NodeId, root: bool) -> Result<(), String> {
        match decode_at(self.schema, self.definition.metadata, tree, at) {
            Ok(problems) => {
                let quoted = problems
                    .iter()
                    .filter_map(|p| p.strip_prefix("unknown field \""));
                for field in quoted.filter_map(|field| field.strip_suffix('"')) {
                    self.unknown(&format!(".{field}"));
                }
                Ok(())
            }
            Err(why) if root => Err(why),
            Err(_) => Ok(()),
        }
    }
}
