//! The removal of `managedFields` and of spare capacity from an informer's objects.

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use serde::{
    Deserialize, Deserializer,
    de::{Error, IgnoredAny, MapAccess, Visitor},
};
use serde_json::value::RawValue;
use std::{borrow::Cow, fmt};

/// Returns `json` with `null` for `metadata.managedFields`.
///
/// Informers do not keep that field. k8s-openapi would decode it into a tree of maps, which takes
/// longer than the rest of a pod.
pub(crate) fn without_managed_fields(json: &str) -> Cow<'_, str> {
    let mut found = None;
    // An error is how the search ends early. The caller's decoder reports real ones.
    let _ = serde_json::Deserializer::from_str(json).deserialize_map(Search(&mut found));
    let Some(fields) = found.map(RawValue::get) else {
        return Cow::Borrowed(json);
    };

    let start = fields.as_ptr().addr() - json.as_ptr().addr();
    Cow::Owned([&json[..start], "null", &json[start + fields.len()..]].concat())
}

/// Reads an object up to the end of its metadata, which servers put before `spec` and `status`.
struct Search<'a, 'json>(&'a mut Option<&'json RawValue>);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'json> {
    #[serde(borrow)]
    managed_fields: Option<&'json RawValue>,
}

impl<'json> Visitor<'json> for Search<'_, 'json> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'json>>(self, mut members: A) -> Result<(), A::Error> {
        while let Some(key) = members.next_key::<&str>()? {
            if key == "metadata" {
                *self.0 = members.next_value::<Metadata>()?.managed_fields;
                return Err(A::Error::custom(""));
            }
            members.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}

/// Frees the spare capacity of a pod's lists.
///
/// serde gives a list room for four items or more, most of these have one, and an item of
/// k8s-openapi takes up to a kilobyte. Pods are most of a large cluster's memory.
pub(crate) fn shrink_pod(pod: &mut Pod) {
    shrink(&mut pod.metadata.owner_references);

    if let Some(spec) = &mut pod.spec {
        spec.containers.shrink_to_fit();
        shrink(&mut spec.init_containers);
        shrink(&mut spec.tolerations);
        shrink(&mut spec.volumes);

        let init_containers = spec.init_containers.iter_mut().flatten();
        let containers = spec.containers.iter_mut().chain(init_containers);
        containers.for_each(shrink_container);

        let volumes = spec.volumes.iter_mut().flatten();
        for projected in volumes.filter_map(|volume| volume.projected.as_mut()) {
            shrink(&mut projected.sources);
            for source in projected.sources.iter_mut().flatten() {
                if let Some(map) = &mut source.config_map {
                    shrink(&mut map.items);
                }
                if let Some(downward) = &mut source.downward_api {
                    shrink(&mut downward.items);
                }
            }
        }
    }

    if let Some(status) = &mut pod.status {
        shrink(&mut status.conditions);
        shrink_statuses(&mut status.container_statuses);
        shrink_statuses(&mut status.init_container_statuses);
    }
}

fn shrink_container(container: &mut Container) {
    shrink(&mut container.env);
    shrink(&mut container.env_from);
    shrink(&mut container.ports);
    shrink(&mut container.volume_mounts);
}

fn shrink_statuses(statuses: &mut Option<Vec<ContainerStatus>>) {
    shrink(statuses);
    for status in statuses.iter_mut().flatten() {
        shrink(&mut status.volume_mounts);
    }
}

fn shrink<T>(list: &mut Option<Vec<T>>) {
    if let Some(list) = list {
        list.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_managed_fields_of_the_object_itself_are_cut() {
        let nested = r#""spec":{"metadata":{"managedFields":[1]}}"#;
        let noted = r#""annotations":{"managedFields":"[é]"}"#;
        let json = |fields| format!(r#"{{{nested}, "metadata":{{{noted},{fields}}},"z":1}}"#);

        let whole = json(r#""managedFields" : [{"fieldsV1":{"f:]":{}}}] "#);
        let cut = json(r#""managedFields" : null "#);
        assert_eq!(without_managed_fields(&whole), cut);
    }

    #[test]
    fn other_text_is_left_for_the_decoder() {
        for json in [
            r#"{"metadata":{"name":"a"}}"#,
            r#"{"metadata":{"managedFields":null}}"#,
            r#"{"metadata":{"managedFields":[}}"#,
            r#"{"metadata":7}"#,
            "{}",
            "[]",
            "",
        ] {
            assert_eq!(without_managed_fields(json), json);
        }
    }
}
