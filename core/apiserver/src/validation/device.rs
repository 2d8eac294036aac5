//! Validates the kinds of dynamic resource allocation. CEL expressions are not compiled.

use super::{
    field::{Errors, Field},
    name,
    selector::node_selector,
    volume::csi_driver,
};
use crate::status::{BadValue, FieldError};
use std::collections::BTreeSet;

const MAX_ITEMS: usize = 32;
const MAX_SUBREQUESTS: usize = 8;
const MAX_DEVICES: usize = 128;
const MAX_ADVANCED_DEVICES: usize = 64;
const MAX_TAINTS: usize = 16;
const MAX_RESERVED_FOR: usize = 256;
const MAX_CONDITIONS: usize = 4;
const MAX_COUNTER_SETS: usize = 8;
const MAX_CONSUMED_COUNTER_SETS: usize = 2;
const MAX_EXPRESSION_BYTES: usize = 10 * 1024;
const MAX_PARAMETERS_BYTES: usize = 10 * 1024;
const MAX_POOL_NAME_BYTES: usize = 253;
const MAX_ID_BYTES: usize = 32;
const MAX_VALUE_BYTES: usize = 64;
const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

/// Returns the items of a list. If there are too many, records an error and skips them.
fn bounded<'a>(list: &'a Field<'a>, most: usize, errors: &mut Errors) -> Vec<Field<'a>> {
    if list.len() > most {
        errors.too_many(list, most);
        return Vec::new();
    }
    list.items().collect()
}

/// Rejects items with duplicate keys.
fn unique<'a>(items: &[Field<'a>], key: impl Fn(&Field<'a>) -> String, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for item in items {
        let key = key(item);
        if seen.contains(&key) {
            errors.push(FieldError::duplicate(item.path(), &*key));
        }
        seen.insert(key);
    }
}

fn own_name(item: &Field<'_>) -> String {
    item.get("name").text().into_owned()
}

fn own_text(item: &Field<'_>) -> String {
    item.text().into_owned()
}

pub(super) fn claim(spec: &Field<'_>, errors: &mut Errors) {
    let devices = spec.get("devices");
    let list = devices.get("requests");
    let requests = bounded(&list, MAX_ITEMS, errors);
    for one in &requests {
        request(one, errors);
    }
    unique(&requests, own_name, errors);
    let mut names = BTreeSet::new();
    for request in list.items() {
        let own = own_name(&request);
        for part in request.get("firstAvailable").items() {
            names.insert(format!("{own}/{}", own_name(&part)));
        }
        names.insert(own);
    }
    let list = devices.get("constraints");
    for constraint in bounded(&list, MAX_ITEMS, errors) {
        references(&constraint.get("requests"), &names, errors);
        let (same, different) = (
            constraint.get("matchAttribute"),
            constraint.get("distinctAttribute"),
        );
        match (same.exists(), different.exists()) {
            (true, _) => full_name(&same, errors),
            (_, true) => full_name(&different, errors),
            _ => errors.required(
                &constraint,
                r#"exactly one of "matchAttribute" or "distinctAttribute" is required, but multiple fields are set"#,
            ),
        }
    }
    let list = devices.get("config");
    for config in bounded(&list, MAX_ITEMS, errors) {
        references(&config.get("requests"), &names, errors);
        configuration(&config, errors);
    }
}

fn request(request: &Field<'_>, errors: &mut Errors) {
    label(&request.get("name"), errors);
    let (exactly, first) = (request.get("exactly"), request.get("firstAvailable"));
    match (exactly.exists(), first.is_empty()) {
        (false, true) => errors.required(
            request,
            "exactly one of `exactly` or `firstAvailable` is required",
        ),
        (true, false) => errors.invalid_as(
            request,
            BadValue::plain("null"),
            "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set",
        ),
        (true, true) => wanted(&exactly, errors),
        (false, false) => {
            let parts = bounded(&first, MAX_SUBREQUESTS, errors);
            for part in &parts {
                label(&part.get("name"), errors);
                wanted(part, errors);
            }
            unique(&parts, own_name, errors);
        }
    }
}

/// Validates the devices that a request selects, and their count.
fn wanted(request: &Field<'_>, errors: &mut Errors) {
    let class = request.get("deviceClassName");
    match class.is_empty() {
        true => errors.required(&class, ""),
        false => errors.faults(&class, name::subdomain(&class.text())),
    }
    selectors(&request.get("selectors"), errors);
    let (mode, count) = (request.get("allocationMode"), request.get("count"));
    let number = count.number().unwrap_or(0);
    match &*mode.text() {
        "All" if number != 0 => {
            errors.invalid(&count, "must not be specified when allocationMode is 'All'");
        }
        "ExactCount" if number <= 0 => {
            errors.invalid_as(&count, number, "must be greater than zero");
        }
        "All" | "ExactCount" => {}
        _ => errors.not_supported(&mode, &["All", "ExactCount"]),
    }
    for toleration in request.get("tolerations").items() {
        self::toleration(&toleration, errors);
    }
}

fn selectors(list: &Field<'_>, errors: &mut Errors) {
    for selector in bounded(list, MAX_ITEMS, errors) {
        let cel = selector.get("cel");
        let expression = cel.get("expression");
        if !cel.exists() {
            errors.required(&cel, "");
        } else if expression.text().len() > MAX_EXPRESSION_BYTES {
            errors.too_long(&expression, MAX_EXPRESSION_BYTES);
        }
    }
}

fn toleration(toleration: &Field<'_>, errors: &mut Errors) {
    let (key, value) = (toleration.get("key"), toleration.get("value"));
    if !key.is_empty() {
        errors.faults(&key, name::qualified(&key.text()));
    }
    let operator = toleration.get("operator");
    match &*operator.text() {
        "Exists" if !value.is_empty() => {
            errors.invalid(&value, "must be empty for operator `Exists`");
        }
        "Equal" => errors.faults(&value, name::label_value(&value.text())),
        _ => errors.one_of(&operator, &["Equal", "Exists"]),
    }
    let effect = toleration.get("effect");
    if !effect.is_empty() {
        errors.one_of(&effect, &EFFECTS);
    }
}

/// Validates references to requests or subrequests: `a`, `a/b`.
fn references(list: &Field<'_>, names: &BTreeSet<String>, errors: &mut Errors) {
    let items = bounded(list, MAX_ITEMS, errors);
    for item in &items {
        reference(item, names, errors);
    }
    unique(&items, own_text, errors);
}

fn reference(item: &Field<'_>, names: &BTreeSet<String>, errors: &mut Errors) {
    let detail = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
    let text = item.text();
    if text.split('/').count() > 2 {
        return errors.invalid(item, detail);
    }
    for part in text.split('/') {
        errors.faults_of(item, part, name::label(part));
    }
    if !names.contains(&*text) {
        errors.invalid(item, detail);
    }
}

fn configuration(config: &Field<'_>, errors: &mut Errors) {
    let opaque = config.get("opaque");
    if !opaque.exists() {
        return errors.required(&opaque, "");
    }
    csi_driver(&opaque.get("driver"), errors);
    let parameters = opaque.get("parameters");
    if !parameters.exists() {
        errors.required(&parameters, "");
    } else if parameters.json().len() > MAX_PARAMETERS_BYTES {
        errors.too_long(&parameters, MAX_PARAMETERS_BYTES);
    } else if parameters.kind() != Some(crate::tree::Kind::Object) {
        let shown = BadValue::plain("\"<value omitted>\"");
        errors.invalid_as(&parameters, shown, "must be a valid JSON object");
    }
}

pub(super) fn class(object: &Field<'_>, errors: &mut Errors) {
    let spec = object.get("spec");
    selectors(&spec.get("selectors"), errors);
    for config in bounded(&spec.get("config"), MAX_ITEMS, errors) {
        configuration(&config, errors);
    }
    let resource = spec.get("extendedResourceName");
    let text = resource.text();
    let native = !text.contains('/') || text.contains("kubernetes.io/");
    let native = native || text.starts_with("requests.");
    if resource.exists() && (native || !name::qualified(&text).is_empty()) {
        errors.invalid(&resource, "must be a valid extended resource name");
    }
}

/// Validates the status of a claim, including its consumers.
pub(super) fn claim_status(new: &Field<'_>, old: &Field<'_>, errors: &mut Errors) {
    let (status, before) = (new.get("status"), old.get("status"));
    let list = status.get("reservedFor");
    let users = bounded(&list, MAX_RESERVED_FOR, errors);
    for user in &users {
        for field in ["resource", "name", "uid"] {
            let value = user.get(field);
            if value.is_empty() {
                errors.required(&value, "");
            }
        }
    }
    unique(&users, |user| user.get("uid").text().into_owned(), errors);
    let allocation = status.get("allocation");
    if !users.is_empty() && !allocation.exists() {
        let detail = "may not be specified when `allocated` is not set";
        errors.forbidden(&list, detail);
    }
    let was = before.get("allocation");
    if allocation.exists() && was.exists() && !allocation.same(&was) {
        errors.invalid(&allocation, "field is immutable");
    }
}

pub(super) fn slice(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let spec = new.get("spec");
    csi_driver(&spec.get("driver"), errors);
    let pool = spec.get("pool");
    pool_name(&pool.get("name"), errors);
    let count = pool.get("resourceSliceCount");
    let number = count.number().unwrap_or(0);
    if number <= 0 {
        errors.invalid_as(&count, number, "must be greater than zero");
    }
    let generation = pool.get("generation");
    if generation.number().is_some_and(|n| n < 0) {
        errors.invalid(&generation, "must be greater than or equal to zero");
    }
    if let Some(old) = old {
        let before = old.get("spec");
        errors.unchanged(&pool.get("name"), &before.get("pool").get("name"));
        errors.unchanged(&spec.get("driver"), &before.get("driver"));
        errors.unchanged_as(&spec.get("nodeName"), &before.get("nodeName"), "");
    }
    let fields = [
        "nodeName",
        "nodeSelector",
        "allNodes",
        "perDeviceNodeSelection",
    ];
    let specified = places(
        &spec,
        &fields,
        "must be either unset or set to a non-empty string",
        errors,
    );
    let rule = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match specified.len() {
        0 => errors.required(&spec, rule),
        1 => {}
        _ => {
            let shown = format!("{{{}}}", specified.join(", "));
            let detail = format!("{rule}, but multiple fields are set");
            errors.invalid_as(&spec, &*shown, detail);
        }
    }
    let (list, counters) = (spec.get("devices"), spec.get("sharedCounters"));
    if list.exists() && counters.exists() {
        let detail = "only one of `sharedCounters` or `devices` is allowed";
        errors.invalid_as(&spec, "", detail);
    }
    let rich = |device: Field<'_>| {
        !device.get("taints").is_empty() || !device.get("consumesCounters").is_empty()
    };
    let most = match list.items().any(rich) {
        true => MAX_ADVANCED_DEVICES,
        false => MAX_DEVICES,
    };
    let devices = bounded(&list, most, errors);
    let by_device = spec.get("perDeviceNodeSelection").flag();
    for one in &devices {
        device(one, by_device, errors);
    }
    unique(&devices, own_name, errors);
    let sets = bounded(&counters, MAX_COUNTER_SETS, errors);
    for set in &sets {
        counted(set, "name", errors);
    }
    unique(&sets, own_name, errors);
}

/// Returns those of `fields` that are set to select the nodes of a device.
fn places(target: &Field<'_>, fields: &[&str], empty: &str, errors: &mut Errors) -> Vec<String> {
    let mut specified = Vec::new();
    for field in fields {
        let value = target.get(field);
        if !value.exists() {
            continue;
        }
        match *field {
            "nodeName" if value.is_empty() => {
                errors.invalid(&value, empty);
                continue;
            }
            "nodeName" => errors.faults(&value, name::subdomain(&value.text())),
            "nodeSelector" => {
                node_selector(&value, errors);
                let terms = value.get("nodeSelectorTerms");
                if terms.len() != 1 {
                    errors.invalid(&terms, "must have exactly one node selector term");
                }
            }
            _ if !value.flag() => {
                errors.invalid(&value, "must be either unset or set to true");
                continue;
            }
            _ => {}
        }
        specified.push(format!("`{field}`"));
    }
    specified
}

fn pool_name(pool: &Field<'_>, errors: &mut Errors) {
    let text = pool.text();
    if text.is_empty() {
        return errors.required(pool, "");
    }
    if text.len() > MAX_POOL_NAME_BYTES {
        errors.too_long(pool, MAX_POOL_NAME_BYTES);
    }
    for part in text.split('/') {
        errors.faults_of(pool, part, name::subdomain(part));
    }
}

fn label(target: &Field<'_>, errors: &mut Errors) {
    errors.faults(target, name::label(&target.text()));
}

fn device(device: &Field<'_>, by_device: bool, errors: &mut Errors) {
    label(&device.get("name"), errors);
    let (attributes, capacity) = (device.get("attributes"), device.get("capacity"));
    let count = attributes.len() + capacity.len();
    if count > MAX_ITEMS {
        let detail =
            format!("the total number of attributes and capacities must not exceed {MAX_ITEMS}");
        errors.invalid_as(device, count as i64, detail);
    }
    for (key, value) in attributes.entries() {
        qualified(&attributes, key, errors);
        attribute(&value, errors);
    }
    let shared = device.get("allowMultipleAllocations").flag();
    for (key, value) in capacity.entries() {
        qualified(&capacity, key, errors);
        let policy = value.get("requestPolicy");
        if policy.exists() && !shared {
            errors.forbidden(&policy, "allowMultipleAllocations must be true");
        }
    }
    for taint in bounded(&device.get("taints"), MAX_TAINTS, errors) {
        let (key, value) = (taint.get("key"), taint.get("value"));
        errors.faults(&key, name::qualified(&key.text()));
        errors.faults(&value, name::label_value(&value.text()));
        errors.one_of(&taint.get("effect"), &EFFECTS);
    }
    let list = device.get("consumesCounters");
    let consumed = bounded(&list, MAX_CONSUMED_COUNTER_SETS, errors);
    for set in &consumed {
        counted(set, "counterSet", errors);
    }
    unique(
        &consumed,
        |set| set.get("counterSet").text().into_owned(),
        errors,
    );
    let fields = ["nodeName", "nodeSelector", "allNodes"];
    if by_device {
        let specified = places(device, &fields, "must not be empty", errors);
        let rule = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        match specified.len() {
            0 => errors.required(device, rule),
            1 => {}
            _ => errors.invalid_as(device, &*format!("{{{}}}", specified.join(", ")), rule),
        }
    } else if fields.iter().any(|field| device.get(field).exists()) {
        let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        errors.invalid_as(device, BadValue::plain("null"), detail);
    }
    binding_conditions(device, errors);
}

fn binding_conditions(device: &Field<'_>, errors: &mut Errors) {
    let (good, bad) = (
        device.get("bindingConditions"),
        device.get("bindingFailureConditions"),
    );
    for list in [&good, &bad] {
        let items = bounded(list, MAX_CONDITIONS, errors);
        for item in &items {
            errors.faults(item, name::qualified(&item.text()));
        }
        unique(&items, own_text, errors);
    }
    let known = good.texts();
    for item in bad.items().filter(|item| known.contains(&item.text())) {
        let detail = "bindingFailureConditions must not overlap with bindingConditions";
        errors.invalid(&item, detail);
    }
    for (missing, there, detail) in [
        (
            &good,
            &bad,
            "bindingConditions are required to use bindingFailureConditions",
        ),
        (
            &bad,
            &good,
            "bindingFailureConditions are required to use bindingConditions",
        ),
    ] {
        if missing.is_empty() && !there.is_empty() {
            errors.invalid_as(missing, BadValue::plain("null"), detail);
        }
    }
}

/// Validates a named set of counters that devices share.
fn counted(set: &Field<'_>, field: &str, errors: &mut Errors) {
    let (called, counters) = (set.get(field), set.get("counters"));
    match called.is_empty() {
        true => errors.required(&called, ""),
        false => label(&called, errors),
    }
    if counters.is_empty() {
        errors.required(&counters, "");
    } else if counters.len() > MAX_ITEMS {
        return errors.too_many(&counters, MAX_ITEMS);
    }
    for (key, _) in counters.entries() {
        errors.faults_of(&counters, key, name::label(key));
    }
}

fn attribute(value: &Field<'_>, errors: &mut Errors) {
    let fields = [
        "bool", "int", "string", "version", "bools", "ints", "strings", "versions",
    ];
    let specified: Vec<Field<'_>> = fields
        .iter()
        .map(|f| value.get(f))
        .filter(Field::exists)
        .collect();
    let version = value.get("version");
    if version.exists() && !is_semantic_version(&version.text()) {
        let detail = "must be a string compatible with semver.org spec 2.0.0";
        errors.invalid(&version, detail);
    }
    for text in ["string", "version"].iter().map(|f| value.get(f)) {
        if text.text().len() > MAX_VALUE_BYTES {
            errors.too_long(&text, MAX_VALUE_BYTES);
        }
    }
    let detail = "exactly one value must be specified";
    match specified.len() {
        0 => errors.invalid_as(value, "", detail),
        1 => {}
        _ => errors.invalid_as(
            value,
            super::internal::show(value, "resource.DeviceAttribute"),
            detail,
        ),
    }
}

/// Returns whether the text is a semantic version, such as `1.2.3-rc.1+build`.
fn is_semantic_version(text: &str) -> bool {
    let (rest, build) = text.split_once('+').unwrap_or((text, "0"));
    let (numbers, stage) = rest.split_once('-').unwrap_or((rest, "0"));
    let letters = |part: &str| {
        let fits = |b: u8| b.is_ascii_alphanumeric() || b == b'-';
        !part.is_empty() && part.bytes().all(fits)
    };
    let number = |part: &str| {
        let digits = !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
        digits && (part == "0" || !part.starts_with('0'))
    };
    let word =
        |part: &str| letters(part) && (number(part) || !part.bytes().all(|b| b.is_ascii_digit()));
    numbers.split('.').count() == 3
        && numbers.split('.').all(number)
        && stage.split('.').all(word)
        && build.split('.').all(letters)
}

/// Validates an identifier, with or without a domain before it.
fn qualified(map: &Field<'_>, key: &str, errors: &mut Errors) {
    let own = match key.split('/').collect::<Vec<_>>()[..] {
        [own] => own,
        [domain, own] => {
            match domain {
                "" => errors.invalid_as(map, "", "the domain must not be empty"),
                domain => errors.faults_of(map, domain, name::subdomain(&domain.to_lowercase())),
            }
            if own.is_empty() {
                return errors.invalid_as(map, "", "the name must not be empty");
            }
            own
        }
        _ => return,
    };
    if own.len() > MAX_ID_BYTES {
        errors.too_long(map, MAX_ID_BYTES);
    }
    errors.faults_of(map, own, name::c_identifier(own));
}

fn full_name(target: &Field<'_>, errors: &mut Errors) {
    let text = target.text();
    qualified(target, &text, errors);
    if !text.contains('/') {
        let detail = "a fully qualified name must be a domain and a name separated by a slash";
        errors.invalid(target, detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Tree;

    #[test]
    fn versions_are_semantic() {
        for good in ["1.2.3", "0.0.0-rc.1+b.01", "10.20.30-x-1"] {
            assert!(is_semantic_version(good), "{good}");
        }
        for bad in ["1.2", "01.2.3", "1.2.3-01", "1.2.3+", "v1.2.3", ""] {
            assert!(!is_semantic_version(bad), "{bad}");
        }
    }

    #[test]
    fn constraints_must_refer_to_existing_requests() {
        let claim = |reference: &str| {
            let text = format!(
                r#"{{"devices":{{"requests":[{{"name":"a","exactly":{{"deviceClassName":"c","allocationMode":"All"}}}}],
                "constraints":[{{"requests":["{reference}"],"matchAttribute":"d.example.com/x"}}]}}}}"#
            );
            let tree = Tree::parse(text.into()).unwrap();
            let mut errors = Errors::default();
            super::claim(&Field::root(&tree), &mut errors);
            errors
                .0
                .iter()
                .map(|e| e.field().to_owned())
                .collect::<Vec<_>>()
        };
        assert!(claim("a").is_empty());
        assert_eq!(claim("b"), ["devices.constraints[0].requests[0]"]);
        assert_eq!(claim("a/b"), ["devices.constraints[0].requests[0]"]);
    }
}
