//! Converts objects stored by earlier releases to the current stored form.
//!
//! Those releases kept base64 as it was sent, with line breaks, `null` for a value of a Secret,
//! numbers out of range, `fieldsV1` of any depth, and nested schemas of any type. Strict decoders
//! reject such an object, and since an update is normalized, it would seem to change an immutable
//! field.

use luthier_object::{
    kinds::BUILTIN,
    limits::MAX_OBJECT_DEPTH,
    schema::{drop_mistyped, normal_base64},
    tree::{Kind, NodeId, Tree, Value},
};

/// The levels around a `fieldsV1`: the object, `metadata`, `managedFields` and its entry.
const LEVELS_ABOVE_FIELDS: usize = 4;

/// A path element that matches every member of an object or array.
const EACH: &str = "*";

/// Returns the paths of a resource's fields that hold base64.
fn base64_fields(resource: &str) -> &'static [&'static [&'static str]] {
    match resource {
        "/secrets" => &[&["data", EACH]],
        "/configmaps" => &[&["binaryData", EACH]],
        "certificates.k8s.io/certificatesigningrequests" => {
            &[&["spec", "request"], &["status", "certificate"]]
        }
        "admissionregistration.k8s.io/mutatingwebhookconfigurations"
        | "admissionregistration.k8s.io/validatingwebhookconfigurations" => {
            &[&["webhooks", EACH, "clientConfig", "caBundle"]]
        }
        "apiextensions.k8s.io/customresourcedefinitions" => {
            &[&["spec", "conversion", "webhook", "clientConfig", "caBundle"]]
        }
        "apiregistration.k8s.io/apiservices" => &[&["spec", "caBundle"]],
        _ => &[],
    }
}

/// Returns the paths of a resource's times that k8s-openapi requires, though Kubernetes may leave
/// them null.
fn required_times(resource: &str) -> &'static [&'static [&'static str]] {
    const CONDITIONS: &[&str] = &["status", "conditions", EACH, "lastTransitionTime"];
    match resource {
        "/services"
        | "admissionregistration.k8s.io/validatingadmissionpolicies"
        | "networking.k8s.io/servicecidrs"
        | "scheduling.k8s.io/podgroups" => &[CONDITIONS],
        "policy/poddisruptionbudgets" => &[CONDITIONS, &["status", "disruptedPods", EACH]],
        "resource.k8s.io/resourceclaims" => &[&[
            "status",
            "devices",
            EACH,
            "conditions",
            EACH,
            "lastTransitionTime",
        ]],
        "/events" => &[&["series", "lastObservedTime"]],
        _ => &[],
    }
}

/// Returns whether a canonical text may have a value that this module changes.
pub(super) fn may_apply(resource: &str, text: &[u8]) -> bool {
    let has = |word: &str| memchr::memmem::find(text, word.as_bytes()).is_some();
    // Nearly every Event has some other time that is null.
    let has_time = |path: &&[&str]| path.last().is_some_and(|name| *name == EACH || has(name));
    base64_fields(resource).iter().any(|path| has(path[0]))
        || required_times(resource).iter().any(has_time) && has(":null")
}

/// Writes Go's zero time for each required time that is null, and returns whether there was one.
/// Go clients read both alike.
pub(crate) fn fill_required_times(resource: &str, object: &mut Tree) -> bool {
    let mut times = Vec::new();
    for path in required_times(resource) {
        find(object, object.root(), path, &mut times);
    }
    times.retain(|at| object.is_null(*at));
    let zero = match resource {
        "/events" => "0001-01-01T00:00:00.000000Z",
        _ => "0001-01-01T00:00:00Z",
    };
    times.iter().for_each(|at| object.replace(*at, zero));
    !times.is_empty()
}

/// Changes or removes the values of a freshly parsed object that no client could decode, and
/// returns whether there were any. An object that is too deep outside of `fieldsV1` stays so.
pub(super) fn make_decodable(resource: &str, object: &mut Tree) -> bool {
    let source = object.source();
    let mut changed = source.number_out_of_range;
    if source.number_out_of_range {
        object.clamp_numbers();
    }
    if source.number_out_of_range || source.depth > MAX_OBJECT_DEPTH {
        changed |= cut_managed_fields(object);
    }
    if resource == "apiextensions.k8s.io/customresourcedefinitions"
        && let Some(kind) = BUILTIN
            .iter()
            .find(|k| k.plural == "customresourcedefinitions")
        && let Some(repaired) = drop_mistyped(&kind.schema, kind.root, object)
    {
        (*object, changed) = (repaired, true);
    }
    changed
}

/// Cuts each `fieldsV1` to the depth that may be stored, and returns whether one changed.
fn cut_managed_fields(object: &mut Tree) -> bool {
    let mut all = Vec::new();
    let mut changed = false;
    let path = ["metadata", "managedFields", EACH, "fieldsV1"];
    find(object, object.root(), &path, &mut all);
    for at in all {
        let text = object.bytes_at(at);
        let Ok(mut fields) = Tree::parse_stored(text.clone().into()) else {
            continue;
        };
        fields.clamp_numbers();
        let last_level = MAX_OBJECT_DEPTH - LEVELS_ABOVE_FIELDS;
        let deepest = fields.descendants(fields.root());
        let deepest = deepest.filter(|(at, level)| {
            *level == last_level
                && matches!(fields.kind(*at), Kind::Object | Kind::Array | Kind::Raw)
        });
        for (at, _) in deepest.collect::<Vec<_>>() {
            fields.replace(at, Value::Object);
        }
        if fields.bytes() != text {
            object.replace_with(at, &fields, fields.root());
            changed = true;
        }
    }
    changed
}

/// Normalizes a stored object of `resource` (`GROUP/PLURAL`).
pub(super) fn normalise(resource: &str, object: &mut Tree) {
    fill_required_times(resource, object);
    for path in base64_fields(resource) {
        let mut values = Vec::new();
        find(object, object.root(), path, &mut values);
        for at in values {
            let normal = match object.str(at) {
                // Invalid base64 is left unchanged.
                Some(text) => normal_base64(&text).unwrap_or(None),
                None => (object.is_null(at) && path.ends_with(&[EACH])).then(String::new),
            };
            if let Some(normal) = normal {
                object.replace(at, &normal);
            }
        }
    }
}

fn find(tree: &Tree, at: NodeId, path: &[&str], found: &mut Vec<NodeId>) {
    match path {
        [] => found.push(at),
        [EACH, rest @ ..] => {
            let members = std::iter::successors(tree.first(at), |member| tree.next(*member));
            members.for_each(|member| find(tree, member, rest, found));
        }
        [name, rest @ ..] => {
            if let Some(member) = tree.get(at, name) {
                find(tree, member, rest, found);
            }
        }
    }
}
