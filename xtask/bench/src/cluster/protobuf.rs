//! Kubernetes' protobuf encoding, through the codec of Luthier's API server.
//!
//! Source: `k8s.io/apimachinery/pkg/runtime/serializer/protobuf/protobuf.go`.

use crate::Outcome;
use bytes::Bytes;
use luthier_object::{
    kinds::BUILTIN,
    schema::{Builder, Schema, Shape, TypeId},
    tree::Tree,
    wire::{
        from_protobuf,
        protobuf::field::{Part, Parts},
        to_protobuf,
    },
};
use serde::de::DeserializeOwned;
use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

pub(super) use luthier_object::wire::is_protobuf;

pub(super) const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
/// The start of each object, before a `runtime.Unknown`.
const MAGIC: &[u8] = b"k8s\0";

/// The kinds that the driver and its nodes send or read. Their lists are included.
const KINDS: [&str; 11] = [
    "DaemonSet",
    "DeleteOptions",
    "Deployment",
    "EndpointSlice",
    "Job",
    "Lease",
    "Namespace",
    "Node",
    "Pod",
    "StatefulSet",
    "Status",
];

/// Fields that are most of an object, and that the driver never reads. Decoding them would take CPU
/// time from the system.
const SKIPPED_FIELDS: [&str; 9] = [
    "containerStatuses",
    "containers",
    "labels",
    "lastTransitionTime",
    "managedFields",
    "ownerReferences",
    "targetRef",
    "template",
    "tolerations",
];

struct Types {
    full: Arc<Schema>,
    /// The schema without [`SKIPPED_FIELDS`].
    reduced: Schema,
    /// The type of each kind in `full` and in `reduced`.
    kinds: BTreeMap<String, (TypeId, TypeId)>,
}

static TYPES: LazyLock<Types> = LazyLock::new(|| {
    let any_kind = BUILTIN.iter().next().expect("there are built-in kinds");
    let full = any_kind.schema.clone();

    let mut reduced = Builder::default();
    let mut kinds = BTreeMap::new();
    for (id, of) in full.types() {
        if let Some((_, kind)) = of.name.split_once(".v1.")
            && KINDS.contains(&kind.trim_end_matches("List"))
        {
            kinds.insert(kind.to_owned(), (id, reduce(&full, id, &mut reduced)));
        }
    }
    Types {
        full,
        reduced: reduced.build(),
        kinds,
    }
});

/// Encodes a JSON object that has an `apiVersion` and a `kind`.
pub(super) fn encode(json: Bytes) -> Outcome<Bytes> {
    let tree = Tree::parse(json)?;
    let (of, _) = types_of(&tree.text(tree.root(), &["kind"]))?;
    Ok(to_protobuf(&TYPES.full, of, &tree, tree.root()).into())
}

/// Decodes an object or a list, without [`SKIPPED_FIELDS`].
pub(super) fn decode<T: DeserializeOwned>(message: &[u8]) -> Outcome<T> {
    let envelope = message.strip_prefix(MAGIC);
    let type_meta = field(envelope.ok_or("the object is not in protobuf")?, 1)?;
    let (_, of) = types_of(str::from_utf8(field(type_meta, 2)?)?)?;

    let tree = from_protobuf(&TYPES.reduced, of, message)?;
    Ok(tree.to(tree.root())?)
}

/// Splits the first event, which follows its length, from a watch's stream. Returns `None` if the
/// event is incomplete.
pub(super) fn split_event(stream: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = stream.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}

/// Returns the type and the encoded object of a `WatchEvent`.
pub(super) fn event_parts(event: &[u8]) -> Outcome<(&str, &[u8])> {
    let raw_extension = field(event, 2)?;
    Ok((str::from_utf8(field(event, 1)?)?, field(raw_extension, 1)?))
}

fn field(message: &[u8], number: u32) -> Outcome<&[u8]> {
    for part in Parts(message) {
        if let (found, Part::Bytes(value)) = part?
            && found == number
        {
            return Ok(value);
        }
    }
    Err(format!("a protobuf message lacks field {number}").into())
}

fn types_of(kind: &str) -> Outcome<(TypeId, TypeId)> {
    let types = TYPES.kinds.get(kind);
    Ok(*types.ok_or_else(|| format!("the kind {kind:?} is not one of {KINDS:?}"))?)
}

/// Copies a type without [`SKIPPED_FIELDS`].
fn reduce(full: &Schema, id: TypeId, reduced: &mut Builder) -> TypeId {
    let shape = match full.shape(id) {
        Shape::Struct { .. } => {
            let mut fields = full.fields(id).to_vec();
            fields.retain(|field| !SKIPPED_FIELDS.contains(&&*field.name));
            for field in &mut fields {
                field.of = reduce(full, field.of, reduced);
            }
            reduced.structure(fields, false, false)
        }
        Shape::List { item, list } => Shape::List {
            item: reduce(full, *item, reduced),
            list: list.clone(),
        },
        _ => return reduced.import(full, id),
    };
    reduced.unnamed(shape)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{manifests, object::Object, plan::Kind};
    use serde_json::{Value, json};

    fn round_trip<T: DeserializeOwned>(json: impl ToString) -> T {
        decode(&encode(json.to_string().into()).unwrap()).unwrap()
    }

    #[test]
    fn removal_of_a_pod_keeps_its_grace_period_of_zero() {
        let options: Value = round_trip(manifests::pod_removal("a"));
        assert_eq!(options["gracePeriodSeconds"], 0);
        assert_eq!(options["preconditions"]["uid"], "a");
    }

    #[test]
    fn fields_beside_skipped_ones_are_decoded() {
        let deployment: Object = round_trip(json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": { "generation": 2, "labels": { "a": "b" } },
            "spec": { "replicas": 5, "template": { "metadata": { "name": "a" } } },
            "status": { "observedGeneration": 2, "replicas": 5, "updatedReplicas": 5,
                "readyReplicas": 5 },
        }));
        assert_eq!(deployment.metadata.generation, 2);
        assert!(deployment.is_settled(Kind::Deployment));
    }
}
