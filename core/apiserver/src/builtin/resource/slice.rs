//! ResourceSlice.
//!
//! Sources: `pkg/apis/resource/validation/validation.go` and
//! `pkg/registry/resource/resourceslice/strategy.go`.

use super::{MAX_ITEMS, TAINT_EFFECTS, capacity, distinct, names};
use crate::{
    builtin::{
        Rules,
        core::volume,
        gated::{drop_gated, raise_generation, select},
    },
    extend::{Context, Resource},
    request::Write,
    tables::Column,
    validation::{Errors, Field, name, selector},
};
use luthier_object::{kinds::Kind, tree::Tree};
use std::sync::Arc;

const MAX_DEVICES: usize = 128;
/// The limit for a slice in which a device has taints or consumes counters.
const MAX_ADVANCED_DEVICES: usize = 64;
const MAX_ATTRIBUTE_VALUES: usize = 48;
const MAX_TAINTS: usize = 16;
const MAX_COUNTER_SETS: usize = 8;
const MAX_CONSUMED_COUNTER_SETS: usize = 2;
const MAX_VALUE_BYTES: usize = 64;
/// The ways in which a slice selects nodes. A device has the first three.
const NODE_FIELDS: [&str; 4] = [
    "nodeName",
    "nodeSelector",
    "allNodes",
    "perDeviceNodeSelection",
];

pub(super) fn resource(kind: Arc<Kind>) -> Resource {
    Rules::of_spec(validate)
        .with_prepare(prepare)
        .with_warnings(warnings)
        .resource(kind, COLUMNS)
}

const COLUMNS: &[Column] = &[
    Column::NAME,
    Column::string("Node", |row| row.text("spec.nodeName"))
        .like("resource.v1.ResourceSliceSpec.nodeName"),
    Column::string("Driver", |row| row.text("spec.driver"))
        .like("resource.v1.ResourceSliceSpec.driver"),
    Column::string("Pool", |row| row.text("spec.pool.name")).like("resource.v1.ResourcePool.name"),
    Column::AGE,
];

fn prepare(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    for taint in select(new, "spec.devices.*.taints.*") {
        if new.text(taint, &["timeAdded"]).is_empty() {
            new.set(taint, "timeAdded", &cx.time());
        }
    }
    raise_generation(new, write.old, "spec");
    drop_gated(
        new,
        write.old,
        "spec.devices.*",
        &["nodeAllocatableResourceMappings"],
    );
    drop_gated(
        new,
        write.old,
        "spec.devices.*.attributes.*",
        &["bools", "ints", "strings", "versions"],
    );
}

fn validate(spec: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    volume::csi_driver(&spec.get("driver"), errors);
    names::validate_pool(&spec.dig("pool.name"), errors);
    errors.positive(&spec.dig("pool.resourceSliceCount"));
    errors.not_negative(&spec.dig("pool.generation"));
    errors.immutable(spec, old, &["pool.name", "driver", "nodeName"]);
    validate_nodes(spec, &NODE_FIELDS, errors);
    let terms = spec.dig("nodeSelector.nodeSelectorTerms");
    if spec.get("nodeSelector").exists() && terms.len() != 1 {
        errors.invalid(&terms, "must have exactly one term");
    }
    let (devices, counters) = (spec.get("devices"), spec.get("sharedCounters"));
    if devices.exists() && counters.exists() {
        errors.invalid_as(
            spec,
            "",
            "must not have both `sharedCounters` and `devices`",
        );
    }
    let is_plain = |device: Field<'_>| {
        device.get("taints").is_empty() && device.get("consumesCounters").is_empty()
    };
    let max_devices = if devices.items().all(is_plain) {
        MAX_DEVICES
    } else {
        MAX_ADVANCED_DEVICES
    };
    for device in distinct(&devices, max_devices, Some("name"), errors) {
        validate_device(&device, errors);
        if spec.get("perDeviceNodeSelection").flag() {
            validate_nodes(&device, &NODE_FIELDS[..3], errors);
        } else if NODE_FIELDS.iter().any(|field| device.get(field).exists()) {
            errors.invalid_as(
                &device,
                "",
                "can select nodes only under `perDeviceNodeSelection`",
            );
        }
    }
    validate_counter_sets(&counters, MAX_COUNTER_SETS, "name", errors);
}

/// Requires exactly one of the `fields` that select nodes.
fn validate_nodes(owner: &Field<'_>, fields: &[&str], errors: &mut Errors) {
    let mut present = Vec::new();
    for &field in fields {
        let value = owner.get(field);
        match field {
            _ if !value.exists() => continue,
            "nodeSelector" => selector::node_selector(&value, errors),
            "nodeName" if !value.is_empty() => errors.format(&value, name::subdomain),
            _ if value.flag() => {}
            _ => {
                errors.invalid(&value, "must be omitted if it is not used");
                continue;
            }
        }
        present.push(field);
    }
    let detail = || format!("must have exactly one of `{}`", fields.join("`, `"));
    match present.len() {
        0 => errors.required(owner, &detail()),
        1 => {}
        _ => errors.invalid_as(owner, &present.join(", "), detail()),
    }
}

fn validate_device(device: &Field<'_>, errors: &mut Errors) {
    errors.format(&device.get("name"), name::label);
    let (attributes, capacities) = (device.get("attributes"), device.get("capacity"));
    for (count, limit, subject) in [
        (
            attributes.len() + capacities.len(),
            MAX_ITEMS,
            "attributes and capacities",
        ),
        (attributes.len(), MAX_ATTRIBUTE_VALUES, "attribute values"),
    ] {
        if count > limit {
            errors.invalid_as(
                device,
                count as i64,
                format!("must have at most {limit} {subject}"),
            );
        }
    }
    for (key, value) in attributes.entries() {
        names::validate_attribute(&attributes, key, errors);
        validate_value(&value, errors);
    }
    for (key, entry) in capacities.entries() {
        names::validate_attribute(&capacities, key, errors);
        let policy = entry.get("requestPolicy");
        if device.get("allowMultipleAllocations").flag() {
            capacity::validate_policy(&policy, entry.get("value").nano().unwrap_or(0), errors);
        } else if policy.exists() {
            errors.forbidden(&policy, "needs `allowMultipleAllocations`");
        }
    }
    for taint in errors.bounded(&device.get("taints"), MAX_TAINTS) {
        errors.format(&taint.get("key"), name::qualified);
        errors.format(&taint.get("value"), name::label_value);
        errors.one_of(&taint.get("effect"), &TAINT_EFFECTS);
    }
    validate_counter_sets(
        &device.get("consumesCounters"),
        MAX_CONSUMED_COUNTER_SETS,
        "counterSet",
        errors,
    );
    names::validate_binding_conditions(device, errors);
}

fn validate_counter_sets(list: &Field<'_>, max_items: usize, key: &str, errors: &mut Errors) {
    for set in distinct(list, max_items, Some(key), errors) {
        errors.required_format(&set.get(key), name::label);
        let counters = set.get("counters");
        errors.require(&counters);
        if counters.len() > MAX_ITEMS {
            errors.too_many(&counters, MAX_ITEMS);
            continue;
        }
        for (counter, _) in counters.entries() {
            errors.faults_of(&counters, counter, name::label(counter));
        }
    }
}

fn validate_value(attribute: &Field<'_>, errors: &mut Errors) {
    let version = attribute.get("version");
    if version.exists() && !is_semantic_version(&version.text()) {
        errors.invalid(&version, "must be a semantic version, such as 1.2.3");
    }
    errors.max_bytes(&version, MAX_VALUE_BYTES);
    errors.max_bytes(&attribute.get("string"), MAX_VALUE_BYTES);
    if attribute.len() != 1 {
        errors.invalid(attribute, "must have exactly one value");
    }
}

/// Returns whether the text has the form `1.2.3-rc.1+build`, with numbers of any size.
fn is_semantic_version(text: &str) -> bool {
    let (rest, build) = text.split_once('+').unwrap_or((text, "0"));
    let (numbers, stage) = rest.split_once('-').unwrap_or((rest, "0"));
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let is_word = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_padded = |part: &str| is_digits(part) && part.len() > 1 && part.starts_with('0');
    numbers.split('.').count() == 3
        && numbers.split('.').all(is_digits)
        && numbers
            .split('.')
            .chain(stage.split('.'))
            .all(|part| is_word(part) && !is_padded(part))
        && build.split('.').all(is_word)
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    if new.dig("spec.driver").text().contains(char::is_uppercase) {
        warnings.push("spec.driver: the name of a driver should be in lower case".into());
    }
}
