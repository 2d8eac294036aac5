//! The construction of pods from a template, and the template hash.

use k8s_openapi::{
    api::core::v1::{Pod, PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use std::io;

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
    let mut fnv = Fnv(0x811c_9dc5);
    serde_json::to_writer(&mut fnv, value).expect("API objects always serialize to JSON");
    if collisions != 0 {
        io::Write::write_all(&mut fnv, &collisions.to_le_bytes()).expect("hashing does not fail");
    }
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    fnv.0
        .to_string()
        .bytes()
        .map(|b| char::from(ALPHABET[usize::from(b) % ALPHABET.len()]))
        .collect()
}

/// A 32-bit FNV-1a hasher.
struct Fnv(u32);

impl io::Write for Fnv {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for b in bytes {
            self.0 = (self.0 ^ u32::from(*b)).wrapping_mul(0x0100_0193);
        }
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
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
