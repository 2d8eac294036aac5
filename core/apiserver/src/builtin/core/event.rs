//! Events, which the core group and `events.k8s.io` serve from one collection.
//!
//! Sources: `pkg/apis/core/validation/events.go` and `pkg/apis/events/v1/conversion.go`.

use crate::{
    builtin::Rules,
    extend::{Context, Converter, Extensions, Resource},
    tables::{Column, Row},
    validation::{Errors, Field, name},
};
use luthier_macros::async_impl;
use luthier_object::{kinds::BUILTIN, kinds::Kind, status::Result, tree::Tree};
use std::{sync::Arc, time::Duration};

const TTL: Duration = Duration::from_secs(3600);
const MAX_EVENT_FIELD_BYTES: usize = 128;
const MAX_NOTE_BYTES: usize = 1024;

/// The fields whose names differ between an `events.k8s.io` Event and a core Event.
const RENAMED: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

const COLUMNS: &[Column] = &[
    Column::string("Last Seen", last_seen).like("core.v1.Event.lastTimestamp"),
    Column::string("Type", |row| row.text("type")).like("core.v1.Event.type"),
    Column::string("Reason", |row| row.text("reason")).like("core.v1.Event.reason"),
    Column::string("Object", subject).like("core.v1.Event.involvedObject"),
    Column::string("Subobject", |row| {
        field(row, "involvedObject").text("fieldPath")
    })
    .like("core.v1.ObjectReference.fieldPath")
    .wide(),
    Column::string("Source", source)
        .like("core.v1.Event.source")
        .wide(),
    Column::string("Message", |row| {
        field(row, "message").text("").trim().into()
    })
    .like("core.v1.Event.message"),
    Column::string("First Seen", first_seen)
        .like("core.v1.Event.firstTimestamp")
        .wide(),
    Column::integer("Count", count)
        .declared_as("string")
        .like("core.v1.Event.count")
        .wide(),
    Column::NAME.wide(),
];

pub(super) fn install(extensions: &mut Extensions) {
    extensions.add_builtin("", "events", &|kind| {
        let rules = Rules::new(|new, old, errors| validate(new, old, false, errors));
        resource(kind, rules).with_name_rule(name::path_segment)
    });
    extensions.add_builtin("events.k8s.io", "events", &|kind| {
        resource(
            kind,
            Rules::new(|new, old, errors| validate(new, old, true, errors)),
        )
    });
}

fn resource(kind: Arc<Kind>, rules: Rules) -> Resource {
    let stored = BUILTIN
        .resource("", "v1", "events")
        .expect("Events are built in");
    let resource = rules
        .resource(kind, COLUMNS)
        .with_storage(stored.clone(), Arc::new(Groups));
    Resource {
        ttl: Some(TTL),
        propagation: None,
        ..resource
    }
}

/// The conversion between the two groups.
struct Groups;

#[async_impl]
impl Converter for Groups {
    async fn convert(&self, _: &Context, to: &Kind, objects: &mut [&mut Tree]) -> Result<()> {
        for object in objects {
            let root = object.root();
            for (newer, core) in RENAMED {
                if to.group.is_empty() {
                    object.rename(root, newer, core);
                } else {
                    object.rename(root, core, newer);
                }
            }
        }
        Ok(())
    }
}

/// Returns the name in `events.k8s.io` of a field of a core Event.
fn renamed(name: &str) -> &str {
    RENAMED
        .iter()
        .find(|(_, core)| *core == name)
        .map_or(name, |(newer, _)| newer)
}

/// Validates an Event of either group; their field names differ. `strict` is for `events.k8s.io`.
fn validate(new: &Field<'_>, old: Option<&Field<'_>>, strict: bool, errors: &mut Errors) {
    let metadata = new.get("metadata");
    let (about, reporter, note) = if strict {
        ("regarding", "reportingController", "note")
    } else {
        ("involvedObject", "reportingComponent", "message")
    };
    let object = new.get(about);
    let about = object.get("namespace");
    let about = about.called("involvedObject.namespace");
    let theirs = about.text();
    let ours = metadata.get("namespace").text();
    let timed = new.get("eventTime").exists();
    let fits = if theirs.is_empty() {
        matches!(&*ours, "" | "default") || timed && ours == "kube-system"
    } else {
        timed || theirs == ours
    };
    if !fits {
        errors.invalid(&about, "does not match event.namespace");
    }
    if timed {
        let controller = new.get(reporter);
        if controller.is_empty() {
            errors.required(&controller, "");
        }
        errors.faults(&controller, name::qualified(&controller.text()));
        for (field, most) in [
            ("reportingInstance", MAX_EVENT_FIELD_BYTES),
            ("action", MAX_EVENT_FIELD_BYTES),
            ("reason", MAX_EVENT_FIELD_BYTES),
            (note, MAX_NOTE_BYTES),
        ] {
            let target = new.get(field);
            let target = if field == note {
                target.called("message")
            } else {
                target
            };
            if field != note && target.is_empty() {
                errors.required(&target, "");
            }
            if target.text().len() > most {
                errors.invalid_as(&target, "", format!("can have at most {most} characters"));
            }
        }
    }
    errors.faults(
        &metadata.get("namespace").called("namespace"),
        name::subdomain(&ours),
    );
    if strict {
        validate_strictly(new, old, errors);
    }
}

fn validate_strictly(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let series = new.get("series");
    if series.exists() && old.is_none_or(|old| !old.get("series").same(&series)) {
        if series.get("count").number().unwrap_or(0) < 2 {
            errors.invalid_as(&series.get("count"), "", "should be at least 2");
        }
        let last = series.get("lastObservedTime");
        if !last.exists() {
            errors.required(&last, "");
        }
    }
    let Some(old) = old else {
        let time = new.get("eventTime");
        if !time.exists() {
            errors.required(&time, "");
        }
        let kind = new.get("type");
        if !matches!(&*kind.text(), "Normal" | "Warning") {
            errors.invalid_as(&kind, "", format!("has invalid value: {}", kind.text()));
        }
        for called in ["firstTimestamp", "lastTimestamp", "count", "source"] {
            let target = new.get(renamed(called));
            let set = !target.is_empty() && target.number() != Some(0);
            if set {
                errors.invalid_as(&target.called(called), "", "needs to be unset");
            }
        }
        return;
    };
    // Kubernetes checks `reason` twice.
    let fixed = "involvedObject reason message source firstTimestamp lastTimestamp count reason type \
                 eventTime action reportingController reportingInstance";
    for called in fixed.split(' ') {
        let field = renamed(called);
        errors.unchanged(&new.get(field).called(called), &old.get(field));
    }
    errors.immutable(new, Some(old), &["related"]);
}

/// Returns a field of an Event of either group, by its name in the core group.
fn field<'a>(row: Row<'a>, name: &str) -> Row<'a> {
    row.get(if row.has(name) { name } else { renamed(name) })
}

fn first_seen(row: Row<'_>) -> String {
    match field(row, "firstTimestamp") {
        time if time.has("") => time.age(""),
        _ => row.age("eventTime"),
    }
}

fn last_seen(row: Row<'_>) -> String {
    match field(row, "lastTimestamp") {
        _ if row.has("series") => row.age("series.lastObservedTime"),
        time if time.has("") => time.age(""),
        _ => first_seen(row),
    }
}

fn count(row: Row<'_>) -> i64 {
    match field(row, "count").number("") {
        _ if row.has("series") => row.number("series.count"),
        0 => 1,
        count => count,
    }
}

fn subject(row: Row<'_>) -> String {
    let object = field(row, "involvedObject");
    let name = object.some("name").map(|name| format!("/{name}"));
    object.text("kind").to_lowercase() + &name.unwrap_or_default()
}

fn source(row: Row<'_>) -> String {
    let source = field(row, "source");
    let component = source.or("component", &field(row, "reportingComponent").text(""));
    match source
        .some("host")
        .or_else(|| row.some("reportingInstance"))
    {
        Some(instance) => format!("{component}, {instance}"),
        None => component,
    }
}
