//! The pass for OpenAPI's keywords, with Kubernetes' error messages.
//!
//! Sources: `vendor/k8s.io/kube-openapi/pkg/validation/validate` and
//! `k8s.io/apiextensions-apiserver/pkg/apiserver/validation/ratcheting.go`.

use super::{Check, Count, Limits, Path, Place, number::Number};
use crate::{
    custom::json::{canonical, shown},
    offload,
};
use luthier_object::{
    limits::{MAX_CAUSES, MAX_PATH_BYTES, abridged},
    status::{BadValue, FieldError, FieldErrorKind, go_quote},
    tree::{Kind as Form, NodeId, Tree},
};
use std::{cmp::Ordering, collections::BTreeSet, mem};

/// Checks a value whose path is `base`. An unchanged part of it passes.
pub(in crate::custom) fn values(place: Place<'_>, base: &str) -> Vec<FieldError> {
    let run = |place| {
        let mut walk = Walk {
            base,
            errors: Vec::new(),
            undecided: Vec::new(),
            score: 0,
        };
        walk.value(place, &Path::Root(""));
        walk.undecided.append(&mut walk.errors);
        walk.undecided
    };
    // Comparing costs more than checking, and most objects are valid.
    match run(place.without_old()) {
        errors if errors.is_empty() || place.old.is_none() => errors,
        _ => run(place),
    }
}

struct Walk<'a> {
    /// The path of the value that the walk starts at. Names in messages begin below it.
    base: &'a str,
    errors: Vec<FieldError>,
    /// Values that a keyword cannot be applied to. They fail under `not` and `anyOf` too.
    undecided: Vec<FieldError>,
    /// The amount of checking so far, as Kubernetes counts it. Among failed alternatives, it reports
    /// the one with the highest.
    score: usize,
}

impl Walk<'_> {
    fn is_full(&self) -> bool {
        self.errors.len() + self.undecided.len() >= MAX_CAUSES
    }

    fn field(&self, path: &Path<'_>) -> String {
        Path::Field(&Path::Root(self.base), &path.dotted()).field()
    }

    fn push(&mut self, error: FieldError) {
        if !self.is_full() && !self.errors.contains(&error) {
            self.errors.push(error);
        }
    }

    fn invalid(&mut self, path: &Path<'_>, value: BadValue, why: &str) {
        let detail = format!("{} in body {why}", path.dotted());
        self.push(FieldError::invalid(self.field(path), value, detail));
    }

    fn mistyped(&mut self, path: &Path<'_>, wanted: &str, found: &str) {
        let quoted = go_quote(&abridged(found, MAX_PATH_BYTES));
        let detail = format!(
            "{} in body must be of type {wanted}: {quoted}",
            path.dotted()
        );
        self.push(FieldError::new(
            FieldErrorKind::TypeInvalid,
            self.field(path),
            Some(found.into()),
            detail,
        ));
    }

    /// Adds an error that Kubernetes reports without a field of its own.
    fn unplaced(&mut self, why: String) {
        self.push(FieldError::invalid(Path::Root(self.base).field(), "", why));
    }

    fn value(&mut self, place: Place<'_>, path: &Path<'_>) {
        // These look unchanged in every version.
        let is_type_field = || {
            self.base.is_empty()
                && matches!(path, Path::Field(Path::Root(_), "apiVersion" | "kind"))
        };
        if self.is_full() || place.is_unchanged() && !is_type_field() {
            return;
        }
        let form = place.tree.kind(place.at);
        let limits = place.check.limits.as_deref();
        self.score += match form {
            Form::Null => 1,
            Form::Bool => 4,
            Form::String if limits.is_some_and(|limits| limits.string_format.is_some()) => 8,
            Form::String | Form::Object | Form::Raw => 5,
            Form::Number | Form::Array => 6,
        };
        self.check_type(place, path);
        if let Some(limits) = limits.filter(|_| form != Form::Null) {
            self.junctors(limits, place, path);
        }
        match (form, limits) {
            (Form::String, Some(limits)) => self.string(limits, place, path),
            (Form::Number, _) => self.number(place, path),
            (Form::Array, _) => self.array(place, path),
            _ => {}
        }
        if let Some(values) = limits.and_then(|limits| limits.values.as_deref()) {
            self.enumeration(values, place, path);
        }
        if form == Form::Object {
            self.object(place, path);
        }
    }

    fn check_type(
        &mut self,
        Place {
            check, tree, at, ..
        }: Place<'_>,
        path: &Path<'_>,
    ) {
        let found = type_of(tree, at);
        let format = format_of(check);
        let fits = match (&*check.types, found) {
            (wanted, _) if wanted == found => true,
            ("number", "integer")
            | ("integer,string", "integer" | "string")
            | ("", "null" | "string" | "array") => true,
            ("", _) => format.is_empty(),
            // Go also decodes bytes from a list. Kubernetes allows one under any format that it knows.
            ("string", "array") => check.limits.iter().any(|it| it.string_format.is_some()),
            _ => found == "null" && check.nullable,
        };
        match found {
            _ if fits => self.score += usize::from(!check.types.is_empty()),
            "integer" if !format.is_empty() => self.mistyped(path, format, "int64"),
            "number" if !format.is_empty() => self.mistyped(path, format, "float64"),
            "boolean" | "object" if !format.is_empty() => self.mistyped(path, format, ""),
            _ => self.mistyped(path, &check.types, found),
        }
    }

    /// As in Kubernetes, `null` is in no enumeration.
    fn enumeration(&mut self, values: &Tree, Place { tree, at, .. }: Place<'_>, path: &Path<'_>) {
        let all = || values.items(values.root());
        if !tree.is_null(at) && all().any(|value| tree.equal(at, values, value)) {
            return;
        }
        let texts = Vec::from_iter(all().map(|value| {
            values
                .str(value)
                .unwrap_or_else(|| canonical(values, value).into())
        }));
        let texts = Vec::from_iter(texts.iter().map(|text| &**text));
        self.push(FieldError::not_supported(
            self.field(path),
            shown(tree, at),
            &texts,
        ));
    }

    /// Returns the errors and the score of a value under another schema, without recording them.
    fn attempt(
        &mut self,
        check: &Check,
        place: Place<'_>,
        path: &Path<'_>,
    ) -> (Vec<FieldError>, usize) {
        let outer = (mem::take(&mut self.errors), mem::take(&mut self.score));
        self.value(
            Place {
                check,
                tree: place.tree,
                at: place.at,
                old: None,
            },
            path,
        );
        (
            mem::replace(&mut self.errors, outer.0),
            mem::replace(&mut self.score, outer.1),
        )
    }

    /// Returns how many alternatives hold, and the errors of the closest one.
    fn alternatives(
        &mut self,
        checks: &[Check],
        place: Place<'_>,
        path: &Path<'_>,
    ) -> (usize, Vec<FieldError>) {
        let mut holding = 0;
        let mut best = (Vec::new(), 0);
        for check in checks {
            let (errors, score) = self.attempt(check, place, path);
            let holds = errors.is_empty();
            if holding == 0 && (holds || score > best.1) {
                best = (errors, score);
            }
            holding += usize::from(holds);
        }
        self.score += best.1;
        (holding, best.0)
    }

    fn junctors(&mut self, limits: &Limits, place: Place<'_>, path: &Path<'_>) {
        let name = || go_quote(&path.dotted());
        let (holding, errors) = self.alternatives(&limits.any, place, path);
        if !limits.any.is_empty() && holding == 0 {
            self.unplaced(format!(
                "{} must validate at least one schema (anyOf)",
                name()
            ));
            errors.into_iter().for_each(|error| self.push(error));
        }
        let (holding, errors) = self.alternatives(&limits.one, place, path);
        if !limits.one.is_empty() && holding != 1 {
            let found = match holding {
                0 => "none valid".to_owned(),
                _ => format!("{holding} valid alternatives"),
            };
            self.unplaced(format!(
                "{} must validate one and only one schema (oneOf). Found {found}",
                name()
            ));
            errors.into_iter().for_each(|error| self.push(error));
        }
        let mut holding = 0;
        for check in &limits.all {
            let (errors, score) = self.attempt(check, place, path);
            holding += usize::from(errors.is_empty());
            self.score += score;
            errors.into_iter().for_each(|error| self.push(error));
        }
        if holding < limits.all.len() {
            let none = if holding == 0 { ". None validated" } else { "" };
            self.unplaced(format!(
                "{} must validate all the schemas (allOf){none}",
                name()
            ));
        }
        if let Some(not) = &limits.not
            && self.attempt(not, place, path).0.is_empty()
        {
            self.unplaced(format!("{} must not validate the schema (not)", name()));
        }
    }

    fn string(&mut self, limits: &Limits, place: Place<'_>, path: &Path<'_>) {
        let text = &*place.tree.str(place.at).unwrap_or_default();
        let (length, Count { min, max }) = (text.chars().count() as i64, limits.length);
        if length > max {
            self.push(FieldError::too_long(self.field(path), max.max(0) as usize));
        } else if length < min {
            self.invalid(
                path,
                text.into(),
                &format!("should be at least {min} chars long"),
            );
        } else if let Some(pattern) = &limits.pattern
            && !offload::is_deferred(pattern.match_cost(text))
        {
            let source = pattern.source();
            match pattern.is_match(text) {
                Ok(true) => {}
                Ok(false) => self.invalid(path, text.into(), &format!("should match '{source}'")),
                Err(cause) => {
                    let why = format!(
                        "{} in body should match '{source}', but that pattern is invalid ({cause}); \
                         correct it in the CustomResourceDefinition",
                        path.dotted()
                    );
                    self.undecided
                        .push(FieldError::invalid(self.field(path), text, why));
                }
            }
        }
        if limits.string_format.is_some_and(|fits| !fits(text)) {
            self.mistyped(path, &limits.format, text);
        }
    }

    fn number(
        &mut self,
        Place {
            check, tree, at, ..
        }: Place<'_>,
        path: &Path<'_>,
    ) {
        let Some(number) = Number::read(tree, at) else {
            return;
        };
        if !number.fits(&check.types, format_of(check)) {
            let format = match format_of(check) {
                "" => "(default format)".to_owned(),
                format => format!("with format {format}"),
            };
            self.unplaced(format!(
                "Checked value must be of type {} {format} in {}",
                check.types,
                path.dotted()
            ));
        }
        let Some(limits) = &check.limits else {
            return;
        };
        match limits.multiple {
            Some(factor) if factor <= 0.0 => {
                self.invalid(
                    path,
                    shown(tree, at),
                    &format!("has a multipleOf that is not positive: {factor}"),
                );
            }
            Some(factor) if !number.is_multiple_of(factor) => {
                self.invalid(
                    path,
                    shown(tree, at),
                    &format!("should be a multiple of {factor}"),
                );
            }
            _ => {}
        }
        for (bound, beyond, than) in [
            (limits.minimum, Ordering::Less, "greater than"),
            (limits.maximum, Ordering::Greater, "less than"),
        ] {
            let Some(bound) = bound else { continue };
            let order = number.compare(bound.value);
            if order == beyond || bound.exclusive && order.is_eq() {
                let equal = if bound.exclusive { "" } else { " or equal to" };
                self.invalid(
                    path,
                    shown(tree, at),
                    &format!("should be {than}{equal} {}", bound.value),
                );
            }
        }
    }

    /// Checks the number of a list's items or an object's properties.
    fn count(&mut self, Count { min, max }: Count, count: usize, path: &Path<'_>, of: &str) {
        if (count as i64) < min {
            self.invalid(
                path,
                (count as i64).into(),
                &format!("should have at least {min} {of}"),
            );
        }
        if count as i64 > max {
            self.push(FieldError::too_many(
                self.field(path),
                count,
                max.max(0) as usize,
            ));
        }
    }

    fn array(&mut self, place: Place<'_>, path: &Path<'_>) {
        let Place {
            check, tree, at, ..
        } = place;
        place.children(path, |_| true, &mut |item, path| self.value(item, path));
        if let Some(limits) = &check.limits {
            self.count(limits.item_count, tree.len(at), path, "items");
            let mut seen = BTreeSet::new();
            if limits.unique
                && !tree
                    .items(at)
                    .all(|item| seen.insert(canonical(tree, item)))
            {
                self.invalid(path, "".into(), "shouldn't contain duplicates");
            }
        }
    }

    fn object(&mut self, place: Place<'_>, path: &Path<'_>) {
        /// More required fields than this are looked up in an index, so that the check stays linear.
        const MAX_SEARCHES: usize = 16;
        let Place {
            check, tree, at, ..
        } = place;
        if let Some(limits) = &check.limits {
            self.count(limits.field_count, tree.len(at), path, "properties");
        }
        let names = || tree.fields(at).map(|(name, _)| name);
        if check.closed {
            for name in names()
                .filter(|name| check.field(name).is_none() && !place.is_implied(name))
                .take(MAX_CAUSES)
            {
                let why = format!(
                    "{} in body is a forbidden property",
                    Path::Field(path, name).dotted()
                );
                self.push(FieldError::invalid(self.field(path), name, why));
            }
        }
        place.children(path, |_| true, &mut |child, path| self.value(child, path));
        let index = (check.required.len() > MAX_SEARCHES).then(|| BTreeSet::from_iter(names()));
        let has = |name: &str| {
            index.as_ref().map_or_else(
                || tree.get(at, name).is_some(),
                |index| index.contains(name),
            )
        };
        for name in check
            .required
            .iter()
            .filter(|name| !has(name))
            .take(MAX_CAUSES)
        {
            self.push(FieldError::required(
                self.field(&Path::Field(path, name)),
                "",
            ));
        }
    }
}

fn format_of(check: &Check) -> &str {
    check.limits.as_ref().map_or("", |limits| &limits.format)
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
