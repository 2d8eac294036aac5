//! A strategy made of plain functions, for the kinds that need no state.

use crate::{
    extend::{Context, FieldMask, Resource, Strategy, Subresource, is_changed_outside},
    registry::Scale,
    request::Write,
    storage::Claims,
    tables::{Column, Printer},
    validation::{Errors, Field, name::Faults},
};
use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result},
    tree::Tree,
};
use std::sync::Arc;

/// A function of the new object and, in an update, the old one, which collects its findings in `T`.
type Check<T> = fn(&Field<'_>, Option<&Field<'_>>, &mut T);

/// The functions of a [`Strategy`]. Validation is the only one that a kind must have.
#[derive(Clone, Copy)]
#[must_use]
pub(crate) struct Rules {
    defaults: fn(&mut Tree),
    prepare: fn(&Context, &Write<'_>, &mut Tree),
    validate: Check<Errors>,
    validates_spec: bool,
    warnings: Check<Vec<String>>,
    is_new_generation: Option<fn(&Field<'_>, &Field<'_>) -> bool>,
}

impl Rules {
    /// The rules of a part that is valid whenever it fits the schema.
    pub(crate) const UNCONSTRAINED: Self = Self::new(|_, _, _| {});

    pub(crate) const fn new(validate: Check<Errors>) -> Self {
        Self {
            defaults: |_| {},
            prepare: |_, _, _| {},
            validate,
            validates_spec: false,
            warnings: |_, _, _| {},
            is_new_generation: None,
        }
    }

    /// Creates rules whose validation gets the new and the old spec. An unchanged spec passes, so
    /// that an object that an earlier release accepted can still lose its finalizers.
    pub(crate) const fn of_spec(validate: Check<Errors>) -> Self {
        Self {
            validates_spec: true,
            ..Self::new(validate)
        }
    }

    pub(crate) const fn with_defaults(self, defaults: fn(&mut Tree)) -> Self {
        Self { defaults, ..self }
    }

    pub(crate) const fn with_prepare(self, prepare: fn(&Context, &Write<'_>, &mut Tree)) -> Self {
        Self { prepare, ..self }
    }

    pub(crate) const fn with_warnings(self, warnings: Check<Vec<String>>) -> Self {
        Self { warnings, ..self }
    }

    /// Sets the test of the new and the old object for a change that raises the generation.
    pub(crate) const fn with_generation(
        mut self,
        is_new: fn(&Field<'_>, &Field<'_>) -> bool,
    ) -> Self {
        self.is_new_generation = Some(is_new);
        self
    }

    /// Runs the validation.
    pub(crate) fn check(&self, new: &Tree, old: Option<&Tree>, errors: &mut Errors) {
        let (new, old) = (Field::root(new), old.map(Field::root));
        if !self.validates_spec {
            (self.validate)(&new, old.as_ref(), errors);
        } else if is_changed(&new, old.as_ref(), "spec") {
            let before = old.as_ref().map(|old| old.get("spec"));
            (self.validate)(&new.get("spec"), before.as_ref(), errors);
        }
    }

    /// Returns a stored resource under these rules, with `scale` if the kind has it.
    pub(crate) fn resource(self, kind: Arc<Kind>, columns: &'static [Column]) -> Resource {
        Scale::add_to(Resource::stored(kind, self)).with_columns(columns)
    }
}

impl Strategy for Rules {
    fn set_defaults(&self, _: &Kind, object: &mut Tree) {
        (self.defaults)(object);
    }

    fn prepare(
        &self,
        cx: &Context,
        write: &Write<'_>,
        new: &mut Tree,
        _: &mut Claims,
    ) -> Result<()> {
        (self.prepare)(cx, write, new);
        Ok(())
    }

    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let mut errors = Errors::default();
        self.check(new, write.old, &mut errors);
        errors.0
    }

    fn warnings(&self, write: &Write<'_>, new: &Tree) -> Vec<String> {
        let old = write.old.map(Field::root);
        let mut warnings = Vec::new();
        (self.warnings)(&Field::root(new), old.as_ref(), &mut warnings);
        warnings
    }

    fn is_new_generation(&self, kind: &Kind, new: &Tree, old: &Tree) -> bool {
        match self.is_new_generation {
            Some(is_new) => is_new(&Field::root(new), &Field::root(old)),
            // A quantity in another notation is no change.
            None => {
                kind.behaviour.generation
                    && is_changed_outside(kind, new, old)
                    && !Field::root(new).same_except(&Field::root(old), &["metadata", "status"])
            }
        }
    }
}

impl Resource {
    pub(crate) fn with_columns(mut self, columns: &'static [Column]) -> Self {
        self.printer = Printer::new(columns);
        self
    }

    pub(crate) fn with_name_rule(self, name_rule: fn(&str) -> Faults) -> Self {
        Self { name_rule, ..self }
    }

    /// Serves a subresource that updates the part in `mask`.
    pub(crate) fn with_part(self, name: &str, mask: FieldMask, rules: Rules) -> Self {
        self.with_subresource(name, Subresource::Part(mask, Arc::new(rules)))
    }

    /// Serves `status`, which can also change the metadata.
    pub(crate) fn with_status(self, rules: Rules) -> Self {
        self.with_part("status", FieldMask::STATUS, rules)
    }
}

/// Returns whether a write creates the object, or changes the field at a dotted path.
pub(super) fn is_changed(new: &Field<'_>, old: Option<&Field<'_>>, path: &str) -> bool {
    old.is_none_or(|old| !new.dig(path).same(&old.dig(path)))
}
