//! Validates ConfigMaps, Secrets, Namespaces and Events.

use super::{
    field::{Errors, Field},
    name,
};
use crate::{
    status::FieldError,
    tree::{Kind, Tree},
};
use base64::{Engine, engine::general_purpose::STANDARD};

const MAX_DATA_BYTES: usize = 1 << 20;
const IMMUTABLE: &str = "field is immutable when `immutable` is set";
const MAX_EVENT_FIELD_BYTES: usize = 128;
const MAX_NOTE_BYTES: usize = 1024;

pub(super) fn config_map(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    keeps_data(new, old, &["data", "binaryData"], errors);
    let (text, binary) = (new.get("data"), new.get("binaryData"));
    let mut size = 0;
    let (tree, at) = binary.position();
    let index = at.map(|at| crate::tree::FieldIndex::new(tree, at));
    for (key, value) in text.entries() {
        errors.faults_of(&value, key, name::data_key(key));
        if index.as_ref().is_some_and(|i| i.get(tree, key).is_some()) {
            errors.invalid_as(&value, key, "duplicate of key present in binaryData");
        }
        size += value.text().len();
    }
    for (key, value) in binary.entries() {
        errors.faults_of(&value, key, name::data_key(key));
        size += decoded_size(&value);
    }
    if size > MAX_DATA_BYTES {
        errors.too_long(&new.called("[]"), MAX_DATA_BYTES);
    }
}

fn decoded_size(value: &Field<'_>) -> usize {
    let text = value.text();
    text.trim_end_matches('=').len() * 3 / 4
}

fn keeps_data(new: &Field<'_>, old: Option<&Field<'_>>, fields: &[&str], errors: &mut Errors) {
    let Some(old) = old.filter(|old| old.get("immutable").flag()) else {
        return;
    };
    let flag = new.get("immutable");
    if !flag.flag() {
        errors.forbidden(&flag, IMMUTABLE);
    }
    for field in fields {
        if !new.get(field).same(&old.get(field)) {
            errors.forbidden(&new.get(field), IMMUTABLE);
        }
    }
}

pub(super) fn secret(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let (data, kind) = (new.get("data"), new.get("type"));
    if let Some(old) = old {
        errors.unchanged(&kind, &old.get("type"));
    }
    keeps_data(new, old, &["data"], errors);
    let mut size = 0;
    for (key, value) in data.entries() {
        errors.faults_of(&value, key, name::data_key(key));
        size += decoded_size(&value);
    }
    if size > MAX_DATA_BYTES {
        errors.too_long(&data, MAX_DATA_BYTES);
    }
    let required = |key: &str, errors: &mut Errors| {
        errors.push(FieldError::required(format!("data[{key}]"), ""));
    };
    let has = |key| data.entries().any(|(k, _)| k == key);
    match &*kind.text() {
        "kubernetes.io/service-account-token" => {
            let metadata = new.get("metadata");
            let annotations = metadata.get("annotations");
            let key = "kubernetes.io/service-account.name";
            if annotations.get(key).is_empty() {
                let path = format!("metadata.annotations[{key}]");
                errors.push(FieldError::required(path, ""));
            }
        }
        "kubernetes.io/dockercfg" => docker(&data, ".dockercfg", errors),
        "kubernetes.io/dockerconfigjson" => docker(&data, ".dockerconfigjson", errors),
        "kubernetes.io/basic-auth" if !has("username") && !has("password") => {
            required("username", errors);
            required("password", errors);
        }
        "kubernetes.io/ssh-auth" if data.get("ssh-privatekey").is_empty() => {
            required("ssh-privatekey", errors);
        }
        "kubernetes.io/tls" => {
            for key in ["tls.crt", "tls.key"] {
                if !has(key) {
                    required(key, errors);
                }
            }
        }
        _ => {}
    }
}

/// Validates registry credentials, which must be a JSON object.
fn docker(data: &Field<'_>, key: &str, errors: &mut Errors) {
    let path = format!("data[{key}]");
    let Some((_, value)) = data.entries().find(|(k, _)| *k == key) else {
        return errors.push(FieldError::required(path, ""));
    };
    let text = STANDARD.decode(value.text().as_bytes()).unwrap_or_default();
    let fault = match Tree::parse(text.into()) {
        Ok(tree) if matches!(tree.kind(tree.root()), Kind::Object | Kind::Null) => return,
        Ok(_) => {
            "json: cannot unmarshal value into Go value of type map[string]interface {}".into()
        }
        Err(e) => e.to_string(),
    };
    errors.push(FieldError::invalid(
        path,
        "<secret contents redacted>",
        fault,
    ));
}

/// Validates a finalizer's name, which needs a domain unless it is one of Kubernetes' own.
fn finalizer(target: &Field<'_>, text: &str, errors: &mut Errors) {
    errors.faults_of(target, text, name::qualified(text));
    if !text.contains('/') && !["kubernetes", "orphan", "foregroundDeletion"].contains(&text) {
        let detail = "name is neither a standard finalizer name nor is it fully qualified";
        errors.invalid_as(target, text, detail);
    }
}

pub(super) fn namespace(new: &Field<'_>, finalizes: bool, errors: &mut Errors) {
    let spec = new.get("spec");
    let finalizers = spec.get("finalizers");
    for item in finalizers.items() {
        let at = if finalizes { &item } else { &finalizers };
        finalizer(at, &item.text(), errors);
    }
}

pub(super) fn namespace_status(new: &Field<'_>, errors: &mut Errors) {
    let (metadata, status) = (new.get("metadata"), new.get("status"));
    let phase = status.get("phase").called("status.Phase");
    let (wanted, is) = match metadata.get("deletionTimestamp").exists() {
        false => ("Active", "empty"),
        true => ("Terminating", "not empty"),
    };
    if phase.text() != wanted {
        let detail = format!("may only be '{wanted}' if `deletionTimestamp` is {is}");
        errors.invalid(&phase, detail);
    }
}

/// Validates an Event of either group; their field names differ. `strict` is for `events.k8s.io`.
pub(super) fn event(new: &Field<'_>, old: Option<&Field<'_>>, strict: bool, errors: &mut Errors) {
    let metadata = new.get("metadata");
    let (about, reporter, note) = match strict {
        true => ("regarding", "reportingController", "note"),
        false => ("involvedObject", "reportingComponent", "message"),
    };
    let object = new.get(about);
    let about = object.get("namespace");
    let about = about.called("involvedObject.namespace");
    let (theirs, ours) = (about.text(), metadata.get("namespace").text());
    let timed = new.get("eventTime").exists();
    let fits = match theirs.is_empty() {
        true => matches!(&*ours, "" | "default") || timed && ours == "kube-system",
        false => timed || theirs == ours,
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
        strict_event(new, old, errors);
    }
}

fn strict_event(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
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
    let old_names = [
        ("deprecatedFirstTimestamp", "firstTimestamp"),
        ("deprecatedLastTimestamp", "lastTimestamp"),
        ("deprecatedCount", "count"),
        ("deprecatedSource", "source"),
    ];
    let Some(old) = old else {
        let time = new.get("eventTime");
        if !time.exists() {
            errors.required(&time, "");
        }
        let kind = new.get("type");
        if !matches!(&*kind.text(), "Normal" | "Warning") {
            errors.invalid_as(&kind, "", format!("has invalid value: {}", kind.text()));
        }
        for (field, called) in old_names {
            let target = new.get(field);
            let set = !target.is_empty() && target.number() != Some(0);
            if set {
                errors.invalid_as(&target.called(called), "", "needs to be unset");
            }
        }
        return;
    };
    let same_names = ["reason", "type", "eventTime", "action", "related"];
    let renamed = [("regarding", "involvedObject"), ("note", "message")];
    let reporters = ["reportingController", "reportingInstance"];
    let same = same_names
        .iter()
        .chain(&reporters)
        .map(|name| (*name, *name));
    for (field, called) in renamed.into_iter().chain(old_names).chain(same) {
        let (is, was) = (new.get(field), old.get(field));
        errors.unchanged(&is.called(called), &was);
    }
}
