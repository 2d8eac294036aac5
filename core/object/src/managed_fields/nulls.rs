//! `null` in an applied custom resource.
//!
//! Other writes drop a `null` that the schema does not allow. An apply would make its manager the
//! owner of a field that is not there, so Kubernetes rejects it.

use super::{TypedValue, scope::Scope};
use crate::kinds::{Definition, Kind};
use crate::limits::{MAX_CAUSES, MAX_PATH_BYTES, abridged};
use crate::schema::{Schema, Shape, TypeId};
use crate::status::{FieldError, FieldErrorKind, Result, Status};
use crate::tree::{Kind as Form, Tree};

/// Rejects a merged object with `null` in a field that is not nullable and has no default.
pub(super) fn check(kind: &Kind, subresource: &str, name: &str, object: &Tree) -> Result<()> {
    let scope = Scope::of(kind, subresource);
    let mut walk = Walk {
        schema: &kind.schema,
        definition: kind.definition.as_deref(),
        path: String::new(),
        errors: Vec::new(),
    };
    for (name, value) in TypedValue::root(object).fields() {
        if name != "metadata" && !scope.excludes(name) {
            walk.field(kind.root, name, value);
        }
    }
    if walk.errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(&kind.group, &kind.kind, name, walk.errors))
    }
}

struct Walk<'a> {
    schema: &'a Schema,
    definition: Option<&'a Definition>,
    /// The current path, with a leading dot.
    path: String,
    errors: Vec<FieldError>,
}

impl Walk<'_> {
    fn field(&mut self, parent: TypeId, name: &str, value: TypedValue<'_>) {
        let field = self.schema.field(parent, name);
        let of = match (field, self.schema.shape(parent)) {
            (Some(field), _) => Some(field.of),
            (None, Shape::Map { value, .. }) => Some(*value),
            (None, _) => self.schema.additional(parent),
        };
        // ObjectMeta is decoded as in built-in kinds.
        let Some(of) = of.filter(|of| !self.schema.get(*of).name.ends_with(".ObjectMeta")) else {
            return;
        };
        let len = self.path.len();
        self.path.extend([".", name]);
        match field {
            Some(field) if value.form() == Form::Null => {
                if !field.pointer && field.default.is_none() {
                    self.reject(of);
                }
            }
            None if value.form() == Form::Null => {
                if self
                    .definition
                    .and_then(|definition| definition.nulls.get(&parent))
                    == Some(&None)
                {
                    self.reject(of);
                }
            }
            _ => self.value(of, value),
        }
        self.path.truncate(len);
    }

    fn value(&mut self, of: TypeId, value: TypedValue<'_>) {
        for (name, child) in value.fields() {
            self.field(of, name, child);
        }
        if let Shape::List { item, .. } = self.schema.shape(of) {
            let len = self.path.len();
            for (index, child) in value.items().enumerate() {
                self.path += &format!("[{index}]");
                self.value(*item, child);
                self.path.truncate(len);
            }
        }
    }

    fn reject(&mut self, of: TypeId) {
        let wanted = match self.schema.shape(of) {
            Shape::Any | Shape::Raw => return,
            Shape::Struct { .. } | Shape::Map { .. } => "object",
            Shape::List { .. } => "array",
            Shape::Int32 | Shape::Int64 => "integer",
            Shape::Double => "number",
            Shape::Bool => "boolean",
            Shape::IntOrString => "integer,string",
            _ => "string",
        };
        if self.errors.len() < MAX_CAUSES {
            let path = abridged(&self.path[1..], MAX_PATH_BYTES);
            let detail = format!("{path} in body must be of type {wanted}: \"null\"");
            let kind = FieldErrorKind::TypeInvalid;
            let shown = Some("null".into());
            self.errors.push(FieldError::new(kind, path, shown, detail));
        }
    }
}
