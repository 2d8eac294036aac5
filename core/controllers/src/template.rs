//! The construction of pods from a template, and the template hash.
//!
//! Source: `GetPodFromTemplate` in `pkg/controller/controller_utils.go`.

use crate::json;
use k8s_openapi::{
    api::core::v1::{Pod, PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};

/// Builds a pod from `template`, with `<prefix>-` as its `generateName`.
pub(crate) fn pod(
    template: &PodTemplateSpec,
    namespace: &str,
    prefix: &str,
    owner: OwnerReference,
) -> Pod {
    let meta = template.metadata.clone().unwrap_or_default();
    Pod {
        metadata: ObjectMeta {
            namespace: Some(namespace.to_owned()),
            generate_name: Some(format!("{prefix}-")),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// Returns a short hash of `value`. A different `collisions` count gives a different hash. The
/// result uses the alphabet of Kubernetes' generated names, which has no vowels.
pub(crate) fn hash(value: &impl serde::Serialize, collisions: i32) -> String {
    let mut bytes = json::to_bytes(value);
    if collisions != 0 {
        bytes.extend(collisions.to_le_bytes());
    }
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    fnv1a(&bytes)
        .to_string()
        .bytes()
        .map(|b| char::from(ALPHABET[usize::from(b) % ALPHABET.len()]))
        .collect()
}

/// Returns the 32-bit FNV-1a hash of `bytes`.
fn fnv1a(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_depends_on_content_and_collision_count_and_fits_a_label() {
        let (a, b) = (hash(&"one", 0), hash(&"two", 0));
        assert_ne!(a, b);
        assert_ne!(a, hash(&"one", 1));
        assert_eq!(a, hash(&"one", 0));
        assert!((1..=10).contains(&a.len()) && a.bytes().all(|c| c.is_ascii_alphanumeric()));
    }
}
