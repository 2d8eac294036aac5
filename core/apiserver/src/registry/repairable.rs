//! Faults of a patch that mutating admission may repair, and that are rejected only after it.
//!
//! kube-apiserver does not decode the result of an apply or a strategic patch as it does a body, so
//! these faults reach its mutating webhooks. Source: `k8s.io/apiserver/pkg/endpoints/handlers/patch.go`.

use super::Call;
use crate::extend::restore;
use bytes::Bytes;
use http::header;
use luthier_object::{
    body::Validation,
    kinds::Kind,
    managed_fields::{self, Manager},
    patch::Patch,
    schema::{Schema, Shape, TypeId},
    status::{FieldError, FieldErrorKind::TypeInvalid, Result, Status},
    tree::{NodeId, Tree},
};
use std::collections::{BTreeMap, BTreeSet};

/// Numbers by the path of their field. A path has no indexes, because admission may move list items.
type Numbers = BTreeMap<Vec<String>, BTreeSet<i64>>;

pub(crate) enum Fault {
    /// An applied `null` that a custom kind forbids.
    Null,
    /// Numbers beyond 32 bits. Admission sees their low bits, which Kubernetes would also store.
    Overflow {
        wrapped: Numbers,
        shown: Box<Tree>,
        rejection: Box<Status>,
    },
}

impl Fault {
    /// Returns the result of an apply with its nulls, if they are the cause of `rejection`.
    pub(super) fn null(
        call: &Call,
        old: Option<&Tree>,
        body: &Bytes,
        rejection: &Status,
    ) -> Option<(Tree, Self)> {
        let cause = rejection.details.as_ref()?.causes.first()?;
        // Before admission, an apply has no other cause of this type.
        if rejection.code != 422 || !call.request.is_apply() || cause.reason != TypeInvalid.reason()
        {
            return None;
        }

        // Conflicts and limits are checked before nulls, so the request has passed them.
        let manager = Manager::of(&call.request, &call.kind, true);
        let config = read(call, body)?;
        let mut new =
            managed_fields::apply(&call.kind, old, &config, &manager, true, &call.cx.time())
                .ok()?;

        // Admission relies on decoded metadata.
        let mut decoded = new.clone();
        call.resource.normalize(&mut decoded).ok()?;
        let root = new.root();
        restore(&mut new, root, &decoded, decoded.root(), "metadata");
        Some((new, Self::Null))
    }

    /// Returns what `apply` makes of a patch whose numbers are cut to 32 bits, if they are its only fault.
    pub(super) fn overflow(
        call: &Call,
        kind: &Kind,
        body: &Bytes,
        rejection: &Status,
        apply: impl FnOnce(Bytes) -> Result<Tree>,
    ) -> Option<(Tree, Self)> {
        let media_type = call.request.header(header::CONTENT_TYPE)?;
        let wraps = call.request.is_apply() || Patch::new(kind, media_type) == Ok(Patch::Strategic);
        if !wraps || !matches!(rejection.code, 422 | 500) {
            return None;
        }

        let mut walk = Wrap {
            schema: &kind.schema,
            patch: read(call, body)?,
            path: Vec::new(),
            wrapped: Numbers::new(),
        };
        let root = walk.patch.root();
        walk.value(root, kind.root);
        if walk.wrapped.is_empty() {
            return None;
        }

        let new = apply(walk.patch.bytes().into()).ok()?;
        let fault = Self::Overflow {
            wrapped: walk.wrapped,
            shown: Box::new(new.clone()),
            rejection: Box::new(rejection.clone()),
        };
        Some((new, fault))
    }

    /// Rejects a mutated object that still has the fault.
    pub(super) fn check(&self, call: &Call, new: &Tree, old: Option<&Tree>) -> Result<()> {
        match self {
            Self::Null => {
                let strategy = call.resource.strategy(call.subresource())?;
                let errors = strategy.validate(&call.review_of(call.name(), old), new);
                let is_null = |e: &FieldError| e.kind() == TypeInvalid && e.has_value("null");
                if errors.iter().any(is_null) {
                    return Err(Status::invalid(
                        &call.kind.group,
                        &call.kind.kind,
                        call.name(),
                        errors,
                    ));
                }
            }
            Self::Overflow {
                wrapped,
                shown,
                rejection,
            } => {
                for (path, numbers) in wrapped {
                    // A number that wraps to 0 may have been dropped or defaulted.
                    let found = numbers_at(new, path);
                    if !found.is_disjoint(numbers) || found == numbers_at(shown, path) {
                        return Err(Status::clone(rejection));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Parses a patch, unless it has a fault of its own.
fn read(call: &Call, body: &Bytes) -> Option<Tree> {
    let (mut patch, duplicates) = managed_fields::read_config(body).ok()?;
    patch.normalise_numbers().ok()?;
    let validation = Validation::new(call.request.query.get("fieldValidation"));
    (duplicates.is_empty() || validation != Validation::Strict).then_some(patch)
}

fn numbers_at(object: &Tree, path: &[String]) -> BTreeSet<i64> {
    let mut places = vec![object.root()];
    for name in path {
        let fields = places.into_iter().filter_map(|at| object.get(at, name));
        places = fields.flat_map(|at| object.items(at).chain([at])).collect();
    }
    places.into_iter().filter_map(|at| object.i64(at)).collect()
}

/// Cuts the numbers in the 32-bit fields of a patch, as Go's conversion does.
struct Wrap<'a> {
    schema: &'a Schema,
    patch: Tree,
    path: Vec<String>,
    wrapped: Numbers,
}

impl Wrap<'_> {
    fn value(&mut self, at: NodeId, of: TypeId) {
        let schema = self.schema;
        match schema.shape(of) {
            Shape::Int32 => {
                if let Some(wide) = self.patch.i64(at).filter(|n| i32::try_from(*n).is_err()) {
                    let low = i64::from(wide as i32);
                    self.patch.replace(at, low);
                    self.wrapped
                        .entry(self.path.clone())
                        .or_default()
                        .insert(low);
                }
            }
            Shape::List { item, .. } => {
                let children = Vec::from_iter(self.patch.items(at));
                for child in children {
                    self.value(child, *item);
                }
            }
            Shape::Struct { .. } => {
                let children = Vec::from_iter(self.patch.fields(at).map(|(_, child)| child));
                for child in children {
                    let name = self
                        .patch
                        .key(child)
                        .trim_start_matches("$setElementOrder/");
                    if let Some(field) = schema.field(of, name) {
                        self.path.push(name.to_owned());
                        self.value(child, field.of);
                        self.path.pop();
                    }
                }
            }
            _ => {}
        }
    }
}
