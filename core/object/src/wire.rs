//! Wire formats other than JSON: YAML, and protobuf for built-in kinds.

mod pretty;
#[doc(hidden)]
pub mod protobuf;
mod yaml;

pub use protobuf::{
    any as any_to_protobuf, decode as from_protobuf, encode as to_protobuf, is_protobuf,
};
pub use yaml::{read as from_yaml, write as to_yaml};

#[doc(hidden)]
pub use pretty::indented;
#[doc(hidden)]
pub use yaml::{DocumentError, read_bytes as from_yaml_bytes, read_manifests, split_manifests};

#[cfg(test)]
mod tests;
