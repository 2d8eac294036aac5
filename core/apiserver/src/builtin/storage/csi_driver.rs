//! CSIDriver.
//!
//! Sources: `pkg/apis/storage/validation/validation.go` and
//! `pkg/registry/storage/csidriver/strategy.go`.

use crate::{
    builtin::{Rules, gated::drop_gated, rules::is_changed},
    extend::{Context, Resource},
    request::Write,
    tables::{Column, or_none},
    validation::{Errors, Field},
};
use luthier_object::{kinds::Kind, tree::Tree};
use std::{collections::BTreeSet, sync::Arc};

const MIN_TOKEN_SECONDS: i64 = 600;
const MAX_TOKEN_SECONDS: i64 = 1 << 32;
const MIN_UPDATE_PERIOD_SECONDS: i64 = 10;

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate)
        .with_prepare(prepare)
        .with_warnings(warnings)
        .with_generation(|new, old| is_changed(new, Some(old), "spec"))
        .resource(kind, COLUMNS)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::boolean("AttachRequired", |row| row.flag("spec.attachRequired"))
        .like("storage.v1.CSIDriverSpec.attachRequired"),
    Column::boolean("PodInfoOnMount", |row| row.flag("spec.podInfoOnMount"))
        .like("storage.v1.CSIDriverSpec.podInfoOnMount"),
    Column::boolean("StorageCapacity", |row| row.flag("spec.storageCapacity"))
        .like("storage.v1.CSIDriverSpec.storageCapacity"),
    Column::string("TokenRequests", |row| {
        if row.has("spec.tokenRequests") {
            row.each("spec.tokenRequests", "audience").join(",")
        } else {
            "<unset>".into()
        }
    })
    .like("storage.v1.CSIDriverSpec.tokenRequests"),
    Column::boolean("RequiresRepublish", |row| {
        row.flag("spec.requiresRepublish")
    })
    .like("storage.v1.CSIDriverSpec.requiresRepublish"),
    Column::string("Modes", |row| {
        or_none(row.each("spec.volumeLifecycleModes", "").join(","))
    })
    .like("storage.v1.CSIDriverSpec.volumeLifecycleModes"),
    Column::AGE,
];

fn prepare(_: &Context, write: &Write<'_>, new: &mut Tree) {
    drop_gated(new, write.old, "spec", &["preventPodSchedulingIfMissing"]);
}

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    errors.optional_one_of(
        &spec.get("fsGroupPolicy"),
        &["File", "None", "ReadWriteOnceWithFSType"],
    );
    let requests = spec.get("tokenRequests");
    let mut audiences = BTreeSet::new();
    for request in requests.items() {
        let (audience, seconds) = (request.get("audience"), request.get("expirationSeconds"));
        if audiences.insert(audience.string()) {
            errors.at_least(&seconds, MIN_TOKEN_SECONDS);
            errors.at_most(&seconds, MAX_TOKEN_SECONDS);
        } else {
            errors.duplicate(&audience);
        }
    }
    let in_secrets = spec.get("serviceAccountTokenInSecrets");
    if in_secrets.exists() && requests.is_empty() {
        errors.invalid(&in_secrets, "needs `tokenRequests`");
    }
    for mode in spec.get("volumeLifecycleModes").items() {
        errors.optional_one_of(
            &mode.called("spec.volumeLifecycleModes"),
            &["Persistent", "Ephemeral"],
        );
    }
    errors.at_least(
        &spec.get("nodeAllocatableUpdatePeriodSeconds"),
        MIN_UPDATE_PERIOD_SECONDS,
    );
    errors.immutable(spec, old, &["volumeLifecycleModes"]);
    if let Some(old) = old {
        // Kubernetes misspells this path.
        let attach = spec.get("attachRequired").called("spec.attachedRequired");
        errors.unchanged(&attach, &old.get("attachRequired"));
    }
}

fn warnings(new: &Field<'_>, old: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    if !new.dig("spec.tokenRequests").is_empty()
        && !new.dig("spec.serviceAccountTokenInSecrets").exists()
        && is_changed(new, old, "spec.tokenRequests")
    {
        warnings.push("spec.serviceAccountTokenInSecrets: unless it is true, tokens are passed as volume attributes, which drivers may log".into());
    }
}
