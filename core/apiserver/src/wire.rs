//! Wire formats other than JSON: YAML, and protobuf for built-in kinds.

mod pretty;
pub(crate) mod protobuf;
mod yaml;

pub use protobuf::{
    any as any_to_protobuf, decode as from_protobuf, encode as to_protobuf, is_protobuf,
};
pub use yaml::{read as from_yaml, write as to_yaml};

pub(crate) use pretty::indented;
pub(crate) use yaml::read_bytes as from_yaml_bytes;

#[cfg(test)]
mod tests;
