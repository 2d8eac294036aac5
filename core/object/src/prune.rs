//! Pruning: removes the fields of a custom resource that its schema does not specify.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/pruning/algorithm.go`.

use crate::{
    kinds::{Definition, Kind},
    limits::{MAX_OBJECT_BYTES, MAX_PATH_BYTES, MAX_PROBLEMS, abridged},
    schema::{DecodeError, MessageStyle, Schema, Shape, TypeId, drop_mistyped, unknown_fields},
    status::{BadValue, FieldError, go_quote},
    tree::{Kind as Form, NodeId, Tree},
};

type Result<T, E = DecodeError> = std::result::Result<T, E>;

/// Prunes unknown fields and nulls that are not allowed. Returns the problems that strict
/// validation rejects, such as `unknown field "spec.x"`.
///
/// # Errors
/// Kubernetes' message for a value of the wrong type in `metadata`, or in `apiVersion`, `kind` or
/// `metadata` of an embedded resource. The types of all other values are left to validation.
pub fn decode(kind: &Kind, tree: &mut Tree) -> Result<Vec<String>, String> {
    run(kind, tree, false).map_err(|error| error.message)
}

/// Prunes an object that was stored under another version or schema. It must stay readable, so the
/// values that [`decode`] rejects are dropped.
pub fn coerce(kind: &Kind, tree: &mut Tree) {
    // A lenient run has no errors.
    let _ = run(kind, tree, true);
}

pub(crate) fn run(kind: &Kind, tree: &mut Tree, is_lenient: bool) -> Result<Vec<String>> {
    let Some(definition) = &kind.definition else {
        return Ok(Vec::new());
    };
    let max_added_bytes = tree.added_bytes() + 2 * MAX_OBJECT_BYTES;
    let mut walk = Prune {
        schema: &kind.schema,
        definition,
        is_lenient,
        max_added_bytes,
        unknown: Vec::new(),
        path: Vec::new(),
    };
    walk.value(tree, tree.root(), Some(kind.root))?;
    walk.unknown.sort_unstable();
    let duplicates = tree
        .duplicates()
        .iter()
        .map(|path| format!("duplicate field \"{path}\""));
    let unknown = walk
        .unknown
        .iter()
        .map(|(_, path)| format!("unknown field \"{path}\""));
    Ok(duplicates.chain(unknown).take(MAX_PROBLEMS).collect())
}

struct Prune<'a> {
    schema: &'a Schema,
    definition: &'a Definition,
    is_lenient: bool,
    /// Defaults stop here, and the object is then rejected.
    max_added_bytes: usize,
    unknown: Vec<(Part, String)>,
    path: Vec<Step>,
}

/// The parts of an object, in the order in which Kubernetes reports their unknown fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Metadata,
    Content,
    EmbeddedMetadata,
}

enum Step {
    Field(NodeId),
    Item(usize),
}

impl Prune<'_> {
    /// Prunes a value. It has no type if it is inside a value of the wrong type.
    fn value(&mut self, tree: &mut Tree, at: NodeId, of: Option<TypeId>) -> Result<()> {
        let shape = of.map(|of| self.schema.shape(of));
        let form = tree.kind(at);
        if matches!(
            (shape, form),
            (Some(Shape::Any), _) | (Some(Shape::Struct { open: true, .. }), Form::Array)
        ) {
            return Ok(());
        }
        let mut next = tree.first(at);
        let mut index = 0;
        let mut gone = Vec::new();
        while let Some(child) = next {
            next = tree.next(child);
            self.path.push(if form == Form::Array {
                Step::Item(index)
            } else {
                Step::Field(child)
            });
            let stays = match (of.zip(shape), form) {
                (Some((of, Shape::Struct { .. })), Form::Object) => self.field(tree, child, of)?,
                (Some((of, Shape::Map { value, .. })), Form::Object) => {
                    self.member(tree, child, of, *value)?
                }
                (Some((of, Shape::List { item, .. })), Form::Array) => {
                    self.member(tree, child, of, *item)?
                }
                (_, Form::Array) => self.value(tree, child, None).map(|()| true)?,
                _ => {
                    self.report(tree, Part::Content, "");
                    false
                }
            };
            // A null in a list stays, and validation rejects it.
            if !stays && form == Form::Object {
                gone.push(child);
            }
            self.path.pop();
            index += 1;
        }
        if !gone.is_empty() {
            tree.unlink_all(at, gone);
        }
        Ok(())
    }

    /// Prunes a field of a struct, and returns whether it stays.
    fn field(&mut self, tree: &mut Tree, at: NodeId, parent: TypeId) -> Result<bool> {
        let Some(field) = self
            .schema
            .field_hashed(parent, tree.key_hash(at), tree.key(at))
        else {
            let additional = self.schema.additional(parent);
            match additional {
                Some(_) => self.value(tree, at, additional)?,
                None => self.report(tree, Part::Content, ""),
            }
            return Ok(additional.is_some());
        };
        if field.of == self.definition.metadata {
            return self.metadata(tree, at);
        }
        let is_type_field = || {
            let rules = self.schema.get(parent).rules.as_ref();
            matches!(&*field.name, "apiVersion" | "kind")
                && rules.is_some_and(|rules| rules.embedded)
        };
        match tree.kind(at) {
            // A default replaces the null later.
            Form::Null => Ok(field.pointer || field.default.is_some()),
            Form::String => Ok(true),
            _ if !is_type_field() => self.value(tree, at, Some(field.of)).map(|()| true),
            _ if self.is_lenient => Ok(false),
            _ => Err(self.invalid(tree, at, "must be a string").into()),
        }
    }

    /// Prunes a member of a map or list. Returns false for a null that is not allowed there.
    fn member(&mut self, tree: &mut Tree, at: NodeId, parent: TypeId, of: TypeId) -> Result<bool> {
        if tree.is_null(at) {
            match self.definition.nulls.get(&parent) {
                Some(None) => return Ok(false),
                Some(Some(default)) if tree.added_bytes() <= self.max_added_bytes => {
                    tree.replace_json(at, default.as_bytes())
                        .map_err(|error| error.to_string())?;
                }
                _ => {}
            }
        }
        self.value(tree, at, Some(of)).map(|()| true)
    }

    /// Decodes `metadata` as ObjectMeta, and returns whether it stays.
    fn metadata(&mut self, tree: &mut Tree, at: NodeId) -> Result<bool> {
        let part = if self.path.len() == 1 {
            Part::Metadata
        } else {
            Part::EmbeddedMetadata
        };
        let of = self.definition.metadata;
        match unknown_fields(MessageStyle::Json, self.schema, of, tree, at) {
            Ok(unknown) => {
                for (_, path) in unknown {
                    let quoted = go_quote(&format!(".{path}"));
                    self.report(tree, part, &quoted[1..quoted.len() - 1]);
                }
                Ok(true)
            }
            Err(_) if self.is_lenient => {
                let mut alone = Tree::object();
                alone.replace_with(alone.root(), tree, at);
                if let Some(rest) = drop_mistyped(self.schema, of, &alone) {
                    tree.replace_with(at, &rest, rest.root());
                }
                Ok(tree.kind(at) == Form::Object)
            }
            Err(why) if part == Part::Metadata => Err(why),
            Err(why) => Err(DecodeError {
                message: self.invalid(tree, at, &why.message),
                ..why
            }),
        }
    }

    /// Records that the field at the current path, followed by `suffix`, is unknown.
    fn report(&mut self, tree: &Tree, part: Part, suffix: &str) {
        if self.unknown.len() < MAX_PROBLEMS {
            self.unknown.push((part, self.path_text(tree) + suffix));
        }
    }

    fn invalid(&self, tree: &Tree, at: NodeId, why: &str) -> String {
        FieldError::invalid(self.path_text(tree), BadValue::node(tree, at), why).to_string()
    }

    fn path_text(&self, tree: &Tree) -> String {
        let step = |step: &Step| match *step {
            Step::Field(at) => format!(".{}", abridged(tree.key(at), MAX_PATH_BYTES)),
            Step::Item(index) => format!("[{index}]"),
        };
        let text = String::from_iter(self.path.iter().map(step));
        abridged(text.strip_prefix('.').unwrap_or(&text), MAX_PATH_BYTES).into_owned()
    }
}
