//! A write in the version and the kind in which a webhook or a policy sees it.
//!
//! Source: `k8s.io/apiserver/pkg/admission/conversion.go`.

use crate::{
    extend::{Context, Review, restore},
    plugins::admission::{convert, defined, items, served},
    registry::view_of,
    request::{Operation, Policy},
};
use luthier_object::{
    body::{self, Validation},
    kinds::Kind,
    schema,
    status::{Result, Status},
    tree::Tree,
};
use serde_json::Value;
use std::{borrow::Cow, sync::Arc};

pub(super) struct Subject<'a> {
    pub(super) review: &'a Review<'a>,
    /// The version of the resource that the rule names.
    resource: Arc<Kind>,
    pub(super) object: Option<Cow<'a, Tree>>,
    pub(super) old: Option<Cow<'a, Tree>>,
}

impl<'a> Subject<'a> {
    pub(super) async fn new(
        cx: &Context,
        review: &'a Review<'a>,
        resource: Arc<Kind>,
        new: Option<&'a Tree>,
    ) -> Result<Self> {
        let mut subject = Self {
            review,
            resource,
            object: new.map(Cow::Borrowed),
            old: review.old.map(Cow::Borrowed),
        };
        // The field mask has removed the status of a new object. Patches expect the empty one.
        if subject.is_whole()
            && !review.kind.custom
            && review.kind.subresource("status").is_some()
            && let Some(object) = &mut subject.object
            && object.path(&["status"]).is_none()
        {
            served(cx, review.kind)?.normalize(object.to_mut())?;
        }
        let is_converted = subject.is_converted();
        for object in [&mut subject.object, &mut subject.old] {
            match (object, review.projection) {
                (Some(object), Some((_, projection))) => {
                    *object = Cow::Owned(view_of(projection, object, true)?);
                }
                (Some(object), None) if is_converted => {
                    Box::pin(convert(cx, review.kind, &subject.resource, object.to_mut())).await?;
                }
                _ => {}
            }
        }
        Ok(subject)
    }

    /// Returns the kind of the two objects.
    pub(super) fn kind(&self) -> &Kind {
        if self.is_converted() {
            &self.resource
        } else {
            self.sent_kind()
        }
    }

    fn sent_kind(&self) -> &'a Kind {
        self.review
            .projection
            .map_or(self.review.object_kind, |(kind, _)| kind)
    }

    /// Returns whether the object is the resource's own, unlike a Scale or a Binding.
    fn is_whole(&self) -> bool {
        std::ptr::eq(self.sent_kind(), &**self.review.kind)
    }

    fn is_converted(&self) -> bool {
        self.is_whole() && !Arc::ptr_eq(&self.resource, self.review.kind)
    }

    /// Returns the AdmissionRequest, with an empty UID and null for its objects.
    pub(super) fn request(&self) -> Value {
        let review = self.review;
        let name = |kind: &Kind, field: &str, name: &str| {
            Value::from_iter([
                ("group", &*kind.group),
                ("version", &*kind.version),
                (field, name),
            ])
        };
        let [kind, sent_kind] =
            [self.kind(), self.sent_kind()].map(|kind| name(kind, "kind", &kind.kind));
        let [resource, sent_resource] =
            [&self.resource, review.kind].map(|kind| name(kind, "resource", &kind.plural));
        let mut request = Value::from_iter([
            ("uid", "".into()),
            ("kind", kind),
            ("resource", resource),
            ("requestKind", sent_kind),
            ("requestResource", sent_resource),
            ("operation", operation_name(review).into()),
            ("userInfo", review.request.identity.user_info()),
            ("object", Value::Null),
            ("oldObject", Value::Null),
            ("dryRun", review.is_dry_run().into()),
            ("options", options(review)),
        ]);
        for (field, text) in [
            ("subResource", review.subresource),
            ("requestSubResource", review.subresource),
            ("name", review.name),
            ("namespace", namespace_of(review)),
        ] {
            if !text.is_empty() {
                request[field] = text.into();
            }
        }
        request
    }

    /// Decodes and defaults a changed object as if a client had sent it, and returns the successor of
    /// `new`, or `None` if nothing has changed.
    pub(super) async fn accept(
        &self,
        cx: &Context,
        mut changed: Tree,
        new: &Tree,
        validation: Validation,
    ) -> Result<Option<Tree>> {
        let review = self.review;
        let kind = self.kind();
        if review.operation != Operation::Connect {
            changed = body::read(kind, None, changed.bytes().into(), validation, &mut |_| {})?;
            if self.is_whole() {
                defined(cx, kind)?.set_defaults(&mut changed);
            } else {
                schema::fill(&kind.schema, kind.root, &mut changed);
            }
        }
        let shown = self
            .object
            .as_deref()
            .ok_or_else(|| Status::internal("there is no object"))?;
        if !has_valid_owners(&changed)
            && has_valid_owners(shown)
            && let Some(before) = shown.path(&["metadata"])
        {
            let metadata = changed.object_at(changed.root(), "metadata");
            restore(&mut changed, metadata, shown, before, "managedFields");
            review
                .request
                .warn("admission made metadata.managedFields invalid; that change is ignored");
        }
        if changed.equal(changed.root(), shown, shown.root()) {
            return Ok(None);
        }
        if let Some((_, projection)) = review.projection {
            let view = std::mem::replace(&mut changed, new.clone());
            projection.merge(&view, &mut changed, false)?;
        } else if self.is_converted() {
            Box::pin(convert(cx, kind, review.kind, &mut changed)).await?;
        }
        Ok(Some(changed))
    }
}

/// A webhook that was built with older types drops parts of `managedFields`.
fn has_valid_owners(object: &Tree) -> bool {
    items(object, object.root(), &["metadata", "managedFields"]).all(|at| {
        let text = |field| object.text(at, &[field]);
        matches!(&*text("operation"), "Apply" | "Update")
            && text("fieldsType") == "FieldsV1"
            && !text("apiVersion").is_empty()
    })
}

pub(super) fn is_namespace(review: &Review<'_>) -> bool {
    review.kind.group.is_empty() && review.kind.plural == "namespaces"
}

/// Returns the namespace of a write. That of a Namespace is its own name.
pub(super) fn namespace_of<'a>(review: &Review<'a>) -> &'a str {
    if is_namespace(review) {
        review.name
    } else {
        review.namespace
    }
}

pub(super) fn operation_name(review: &Review<'_>) -> &'static str {
    match review.operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
        Operation::Connect => "CONNECT",
    }
}

fn options(review: &Review<'_>) -> Value {
    let kind = match review.operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return Value::Null,
    };
    let present = |fields: Vec<(&str, Value)>| {
        Value::from_iter(fields.into_iter().filter(|(_, value)| !value.is_null()))
    };
    let mut fields = vec![
        ("kind", kind.into()),
        ("apiVersion", "meta.k8s.io/v1".into()),
        ("dryRun", review.is_dry_run().then(|| vec!["All"]).into()),
    ];
    if let Some(options) = review.delete_options {
        let policy = options.policy.map(|policy| match policy {
            Policy::Orphan => "Orphan",
            Policy::Background => "Background",
            Policy::Foreground => "Foreground",
        });
        fields.extend([
            ("gracePeriodSeconds", options.grace.into()),
            ("orphanDependents", options.orphan.into()),
            ("propagationPolicy", policy.into()),
        ]);
        if options.uid.is_some() || options.version.is_some() {
            fields.push((
                "preconditions",
                present(vec![
                    ("uid", options.uid.clone().into()),
                    ("resourceVersion", options.version.clone().into()),
                ]),
            ));
        }
    } else {
        fields.extend(
            ["fieldManager", "fieldValidation"]
                .map(|name| (name, review.request.query.some(name).into())),
        );
    }
    present(fields)
}
