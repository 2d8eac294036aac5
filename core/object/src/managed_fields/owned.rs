//! Checks an applied configuration against the schema, and computes the fields that it owns.

use std::collections::BTreeSet;

use super::set::{Element, Set};
use super::{Relation, TypedValue, element, relation};
use crate::limits::{MAX_PATH_BYTES, MAX_PROBLEMS, abridged};
use crate::patch::go_text;
use crate::schema::{ListKind, Schema, Shape, TypeId};
use crate::tree::Kind as Form;

/// Returns the paths that a configuration owns: its values, and the items of its lists and maps.
///
/// # Errors
/// The schema mismatch, as the text that follows `failed to create typed patch object (..): `.
pub(super) fn owned<'a>(
    schema: &Schema,
    of: TypeId,
    config: TypedValue<'a>,
) -> Result<Set<'a>, String> {
    let mut walk = Owned {
        schema,
        path: Vec::new(),
        errors: Vec::new(),
    };
    let set = walk.value(of, false, config);
    match &walk.errors[..] {
        [] => Ok(set),
        [only] => Err(only.clone()),
        all => Err(format!("errors:\n  {}", all.join("\n  "))),
    }
}

struct Owned<'s, 'a> {
    schema: &'s Schema,
    path: Vec<Element<'a>>,
    errors: Vec<String>,
}

impl<'a> Owned<'_, 'a> {
    fn value(&mut self, of: TypeId, granular: bool, value: TypedValue<'a>) -> Set<'a> {
        let schema = self.schema;
        let form = value.form();
        if form == Form::Null {
            return Set::default();
        }
        if let Some(wanted) = mismatch(schema, of, value) {
            self.fail(&wanted);
            return Set::default();
        }
        // An atomic value is owned as a whole, but its parts must fit the schema too.
        match (relation(schema, of, granular, form), schema.shape(of)) {
            (Relation::Fields(others), _) => return self.fields(of, others, value),
            (Relation::Items(item, list), _) => return self.items(item, list, value),
            (_, Shape::Struct { .. }) => _ = self.fields(of, schema.additional(of), value),
            (_, Shape::Map { value: inner, .. }) => _ = self.fields(of, Some(*inner), value),
            (_, Shape::List { item, .. }) => {
                for (index, child) in value.items().enumerate() {
                    self.path.push(Element::item(format!("i:{index}")));
                    self.value(*item, false, child);
                    self.path.pop();
                }
            }
            _ => {}
        }
        Set::leaf()
    }

    fn fields(&mut self, of: TypeId, others: Option<TypeId>, value: TypedValue<'a>) -> Set<'a> {
        let mut set = Set::default();
        for (name, child) in value.fields() {
            self.path.push(Element::field(name));
            let field = self.schema.field_at(of, child.tree, child.at);
            let Some(inner) = field.map(|field| field.of).or(others) else {
                // A struct that declares no fields takes any, and they are pruned later.
                if self.schema.fields(of).is_empty() {
                    set.push(Element::field(name), Set::leaf());
                    self.path.pop();
                    continue;
                }
                self.fail("field not declared in schema");
                self.path.pop();
                break;
            };
            let mut below = self.value(inner, field.is_some_and(|field| field.granular), child);
            below.member |= field.is_none()
                || matches!(child.form(), Form::Null | Form::Object) && child.is_empty();
            set.push(Element::field(name), below);
            self.path.pop();
        }
        set.sort();
        set
    }

    fn items(&mut self, item: TypeId, list: &ListKind, value: TypedValue<'a>) -> Set<'a> {
        let mut set = Set::default();
        let mut seen = BTreeSet::new();
        for (index, child) in value.items().enumerate() {
            let element = match key_of(self.schema, item, list, child) {
                Ok(element) => element,
                Err(why) => {
                    self.fail(&format!("element {index}: associative list {why}"));
                    break;
                }
            };
            if !seen.insert(element.clone()) {
                self.fail(&format!(
                    "duplicate entries for key [{}]",
                    element.shown_key()
                ));
            }
            self.path.push(element);
            let below = Set {
                member: true,
                ..self.value(item, false, child)
            };
            set.children
                .extend(self.path.pop().map(|element| (element, below)));
        }
        set.sort();
        set
    }

    fn fail(&mut self, why: &str) {
        if self.errors.len() < MAX_PROBLEMS {
            let mut path = String::new();
            self.path.iter().for_each(|element| element.show(&mut path));
            self.errors
                .push(format!("{}: {why}", abridged(&path, MAX_PATH_BYTES)));
        }
    }
}

fn key_of(
    schema: &Schema,
    item: TypeId,
    list: &ListKind,
    value: TypedValue<'_>,
) -> Result<Element<'static>, String> {
    let keys = match (list, value.form()) {
        (ListKind::Map(keys), Form::Object) => &keys[..],
        (ListKind::Map(_), Form::Null) => {
            return Err("with keys may not have a null element".into());
        }
        (ListKind::Map(_), _) => return Err("with keys may not have non-map elements".into()),
        (_, Form::Null) => return Err("without keys has an element that's an explicit null".into()),
        _ => &[],
    };
    element(schema, item, list, value).ok_or_else(|| {
        let keys = Vec::from_iter(keys.iter().map(|key| format!("{key:?}"))).join(" ");
        format!("with keys has an element that omits all key fields [{keys}] (and doesn't have default values for any key fields)")
    })
}

/// Describes the expected form if the value has another.
fn mismatch(schema: &Schema, of: TypeId, value: TypedValue<'_>) -> Option<String> {
    let form = value.form();
    let printed = || format!("&{{{}}}", go_text(value.tree, value.at));
    let go_type = || match form {
        Form::String => "string",
        Form::Bool => "bool",
        Form::Array => "[]interface {}",
        _ => "map[string]interface {}",
    };
    match schema.shape(of) {
        Shape::String | Shape::Bytes if form != Form::String => {
            let text = go_text(value.tree, value.at);
            Some(format!(
                "expected string, got &value.valueUnstructured{{Value:{text}}}"
            ))
        }
        Shape::Int32 | Shape::Int64 | Shape::Double if form != Form::Number => Some(format!(
            "expected numeric (int or float), got {}",
            go_type()
        )),
        Shape::Bool if form != Form::Bool => Some(format!("expected boolean, got {}", printed())),
        Shape::Struct { .. } | Shape::Map { .. } if form != Form::Object => {
            Some(format!("expected map, got {}", printed()))
        }
        Shape::List { .. } if form != Form::Array => {
            Some(format!("expected list, got {}", printed()))
        }
        _ => None,
    }
}
