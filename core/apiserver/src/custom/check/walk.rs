//! Checks a value against a compiled schema, with Kubernetes' error messages.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::number::Number;
use super::{Check, Count};
use crate::custom::{embedded, shown};
use crate::limits::{MAX_CAUSES, MAX_PATH_BYTES, abridged};
use crate::status::{BadValue, FieldError, FieldErrorKind};
use crate::tree::{Kind as Form, NodeId, Tree};

/// The counterpart of a value in the object that is being replaced.
type Old<'a> = Option<(&'a Tree, NodeId)>;

pub(super) struct Walk<'a> {
    tree: &'a Tree,
    /// The path of the value that the walk starts at. Names in messages begin below it.
    base: &'a str,
    errors: Vec<FieldError>,
    /// Values that a rule cannot be applied to. They fail under `not` and `anyOf` too.
    undecided: Vec<FieldError>,
}

impl<'a> Walk<'a> {
    pub(super) fn run(
        tree: &'a Tree,
        base: &'a str,
        check: &Check,
        old: Old<'_>,
        at: NodeId,
    ) -> Vec<FieldError> {
        let mut walk = Self {
            tree,
            base,
            errors: Vec::new(),
            undecided: Vec::new(),
        };
        walk.value(check, old, at, "");
        walk.undecided.append(&mut walk.errors);
        walk.undecided
    }

    fn is_full(&self) -> bool {
        self.errors.len() + self.undecided.len() >= MAX_CAUSES
    }

    fn path(&self, name: &str) -> String {
        match name {
            "" => self.base.to_owned(),
            name => below(self.base, name),
        }
    }

    fn fail(&mut self, kind: FieldErrorKind, at: NodeId, name: &str, why: &str) {
        let detail = format!("{name} in body {why}");
        let value = match self.tree.kind(at) {
            Form::Array | Form::Object => {
                BadValue::plain(abridged(&shown(self.tree, at), MAX_PATH_BYTES))
            }
            _ => BadValue::node(self.tree, at),
        };
        let error = FieldError::new(kind, self.path(name), Some(value), detail);
        self.errors.push(error);
    }

    fn invalid(&mut self, at: NodeId, name: &str, why: &str) {
        self.fail(FieldErrorKind::Invalid, at, name, why);
    }

    /// Adds an error that Kubernetes reports without a field.
    fn unplaced(&mut self, why: String) {
        self.errors.push(FieldError::invalid("<nil>", "", why));
    }

    fn value(&mut self, check: &Check, old: Old<'_>, at: NodeId, name: &str) {
        let tree = self.tree;
        if self.is_full() || old.is_some_and(|(old, there)| tree.equal(at, old, there)) {
            return;
        }
        if !self.has_type(check, at, name) {
            return;
        }
        if !tree.is_null(at) {
            self.junctors(check, at, name);
        }
        self.enumeration(check, at, name);
        match tree.kind(at) {
            Form::String => self.string(check, at, name),
            Form::Number => self.number(check, at, name),
            Form::Array => self.array(check, old, at, name),
            Form::Object => self.object(check, old, at, name),
            _ => {}
        }
    }

    fn has_type(&mut self, check: &Check, at: NodeId, name: &str) -> bool {
        let found = type_of(self.tree, at);
        let fits = |wanted: &String| wanted == found || wanted == "number" && found == "integer";
        if found == "null" && check.nullable
            || check.types.is_empty()
            || check.types.iter().any(fits)
        {
            return true;
        }
        let types = check.types.join(",");
        self.errors.push(FieldError::new(
            FieldErrorKind::TypeInvalid,
            self.path(name),
            Some(found.into()),
            format!("{name} in body must be of type {types}: {found:?}"),
        ));
        if found == "number" && types == "integer" {
            self.out_of_range(check, name);
        }
        false
    }

    fn out_of_range(&mut self, check: &Check, name: &str) {
        let of = check.types.join(",");
        let format = match &*check.format {
            format @ ("int32" | "int64" | "float") => format!("with format {format}"),
            _ => "(default format)".to_owned(),
        };
        self.unplaced(format!(
            "Checked value must be of type {of} {format} in {name}"
        ));
    }

    fn enumeration(&mut self, check: &Check, at: NodeId, name: &str) {
        let tree = self.tree;
        let is_equal = |value: &Tree| tree.equal(at, value, value.root());
        if check.values.is_empty() || check.values.iter().any(is_equal) {
            return;
        }
        let text = |value: &Tree| match value.str(value.root()) {
            Some(text) => text.into_owned(),
            None => shown(value, value.root()),
        };
        let values: Vec<String> = check.values.iter().map(text).collect();
        let values: Vec<&str> = values.iter().map(String::as_str).collect();
        let error = FieldError::not_supported(self.path(name), BadValue::node(tree, at), &values);
        self.errors.push(error);
    }

    /// Returns the errors of a value under another schema, without recording them.
    fn errors_under(&mut self, check: &Check, at: NodeId, name: &str) -> Vec<FieldError> {
        let outer = std::mem::take(&mut self.errors);
        self.value(check, None, at, name);
        std::mem::replace(&mut self.errors, outer)
    }

    /// Returns how many alternatives hold, and the errors of the one with the fewest.
    fn alternatives(
        &mut self,
        checks: &[Check],
        at: NodeId,
        name: &str,
    ) -> (usize, Vec<FieldError>) {
        let (mut holding, mut best) = (0, None::<Vec<FieldError>>);
        for check in checks {
            let errors = self.errors_under(check, at, name);
            holding += usize::from(errors.is_empty());
            if best.as_ref().is_none_or(|best| errors.len() < best.len()) {
                best = Some(errors);
            }
        }
        (holding, best.unwrap_or_default())
    }

    fn junctors(&mut self, check: &Check, at: NodeId, name: &str) {
        let (holding, errors) = self.alternatives(&check.any, at, name);
        if !check.any.is_empty() && holding == 0 {
            self.unplaced(format!(
                "{name:?} must validate at least one schema (anyOf)"
            ));
            self.errors.extend(errors);
        }
        let (holding, errors) = self.alternatives(&check.one, at, name);
        if !check.one.is_empty() && holding != 1 {
            let found = match holding {
                0 => "none valid".to_owned(),
                _ => format!("{holding} valid alternatives"),
            };
            self.unplaced(format!(
                "{name:?} must validate one and only one schema (oneOf). Found {found}"
            ));
            self.errors.extend(errors);
        }
        let before = self.errors.len();
        for check in &check.all {
            self.value(check, None, at, name);
        }
        if self.errors.len() > before {
            self.unplaced(format!("{name:?} must validate all the schemas (allOf)"));
        }
        if let Some(not) = &check.not
            && self.errors_under(not, at, name).is_empty()
        {
            self.unplaced(format!("{name:?} must not validate the schema (not)"));
        }
    }

    fn string(&mut self, check: &Check, at: NodeId, name: &str) {
        let text = self.tree.str(at).unwrap_or_default();
        let length = text.chars().count() as i64;
        if let Some(max) = check.length.max.filter(|max| length > *max) {
            let error = FieldError::too_long(self.path(name), max.max(0) as usize);
            self.errors.push(error);
        } else if let Some(min) = check.length.min.filter(|min| length < *min) {
            self.invalid(at, name, &format!("should be at least {min} chars long"));
        } else if let Some(pattern) = &check.pattern {
            let source = pattern.source();
            match pattern.is_match(&text) {
                Ok(true) => {}
                Ok(false) => self.invalid(at, name, &format!("should match '{source}'")),
                Err(cause) => {
                    let why = format!(
                        "should match '{source}', but that pattern is invalid ({cause}); \
                         correct it in the CustomResourceDefinition"
                    );
                    self.invalid(at, name, &why);
                    self.undecided.extend(self.errors.pop());
                }
            }
        }
        if check.string_format.is_some_and(|fits| !fits(&text)) {
            let text = abridged(&text, MAX_PATH_BYTES);
            let why = format!("must be of type {}: {text:?}", check.format);
            self.fail(FieldErrorKind::TypeInvalid, at, name, &why);
        }
    }

    fn number(&mut self, check: &Check, at: NodeId, name: &str) {
        let Some(number) = Number::read(self.tree, at) else {
            return;
        };
        if matches!(&check.types[..], [of] if !number.fits(of, &check.format)) {
            self.out_of_range(check, name);
        }
        for (bound, beyond, than) in [
            (&check.maximum, Ordering::Greater, "less than"),
            (&check.minimum, Ordering::Less, "greater than"),
        ] {
            let Some(bound) = bound else { continue };
            let order = number.compare(bound.value);
            if order == beyond || bound.exclusive && order.is_eq() {
                let equal = if bound.exclusive { "" } else { " or equal to" };
                let why = format!("should be {than}{equal} {}", bound.shown);
                self.invalid(at, name, &why);
            }
        }
        match &check.multiple {
            Some(factor) if factor.value <= 0.0 => {
                let why = format!("has a multipleOf that is not positive: {}", factor.shown);
                self.invalid(at, name, &why);
            }
            Some(factor) if !number.is_multiple_of(factor.value) => {
                let why = format!("should be a multiple of {}", factor.shown);
                self.invalid(at, name, &why);
            }
            _ => {}
        }
    }

    /// Checks the number of a list's items or an object's properties.
    fn count(&mut self, limits: Count, at: NodeId, name: &str, of: &str) {
        let count = self.tree.len(at);
        if let Some(max) = limits.max.filter(|max| count as i64 > *max) {
            let error = FieldError::too_many(self.path(name), count, max.max(0) as usize);
            self.errors.push(error);
        }
        if let Some(min) = limits.min.filter(|min| (count as i64) < *min) {
            self.invalid(at, name, &format!("should have at least {min} {of}"));
        }
    }

    fn array(&mut self, check: &Check, old: Old<'_>, at: NodeId, name: &str) {
        let tree = self.tree;
        self.count(check.item_count, at, name, "items");
        let mut seen = BTreeSet::new();
        if check.unique && !tree.items(at).all(|item| seen.insert(shown(tree, item))) {
            self.invalid(at, name, "shouldn't contain duplicates");
        }
        let Some(items) = &check.items else {
            return;
        };
        // Only the items of a list of type map have counterparts, which are found by their keys.
        let key = |tree: &Tree, item| -> Vec<Option<String>> {
            let values = check.keys.iter().map(|key| tree.get(item, key));
            values.map(|at| at.map(|at| shown(tree, at))).collect()
        };
        let before: BTreeMap<_, _> = old
            .filter(|_| !check.keys.is_empty())
            .into_iter()
            .flat_map(|(old, list)| old.items(list).map(move |at| (key(old, at), (old, at))))
            .collect();
        for (i, item) in tree.items(at).enumerate() {
            let old = old.and_then(|_| before.get(&key(tree, item)).copied());
            self.value(items, old, item, &format!("{name}[{i}]"));
        }
    }

    fn object(&mut self, check: &Check, old: Old<'_>, at: NodeId, name: &str) {
        let tree = self.tree;
        self.count(check.field_count, at, name, "properties");
        if check.embedded {
            let errors = embedded::check(tree, at, &self.path(name));
            self.errors.extend(errors);
        }
        if !check.required.is_empty() {
            let present: BTreeSet<&str> = tree.fields(at).map(|(field, _)| field).collect();
            let missing = check.required.iter().filter(|f| !present.contains(&***f));
            for field in missing.take(MAX_CAUSES) {
                let error = FieldError::required(self.path(&below(name, field)), "");
                self.errors.push(error);
            }
        }
        let before: BTreeMap<_, _> = old
            .into_iter()
            .flat_map(|(old, there)| old.fields(there).map(move |(field, at)| (field, (old, at))))
            .collect();
        let is_resource = at == tree.root() || check.embedded;
        for (field, child) in tree.fields(at) {
            let is_implied = is_resource && matches!(field, "apiVersion" | "kind" | "metadata");
            let others = check.others.as_ref().filter(|_| !is_implied);
            if let Some(check) = check.fields.get(field).or(others) {
                let old = before.get(field).copied();
                self.value(check, old, child, &below(name, field));
            } else if check.closed && !is_implied && !self.is_full() {
                let why = format!("{} in body is a forbidden property", below(name, field));
                let error = FieldError::invalid(self.path(name), field, why);
                self.errors.push(error);
            }
        }
    }
}

/// Returns the path of a field, abridged so that a long key does not multiply.
fn below(path: &str, field: &str) -> String {
    let dot = if path.is_empty() { "" } else { "." };
    abridged(&format!("{path}{dot}{field}"), MAX_PATH_BYTES).into_owned()
}

fn type_of(tree: &Tree, at: NodeId) -> &'static str {
    match tree.kind(at) {
        Form::Null => "null",
        Form::Bool => "boolean",
        Form::Number if Number::read(tree, at).is_some_and(Number::is_integer) => "integer",
        Form::Number => "number",
        Form::String => "string",
        Form::Array => "array",
        Form::Object | Form::Raw => "object",
    }
}
