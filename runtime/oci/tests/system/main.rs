//! The tests that need root: containers, pulls, and the unpacking of layers.
#![allow(clippy::unwrap_used, reason = "tests")]

mod containers;
mod layers;
mod registries;

/// The private modules that unpack a layer. Their tests put a file beside the layer's directory
/// and choose the form of its whiteouts, which the public API does not allow.
#[allow(dead_code, unused_imports, reason = "the tests use a part of them")]
#[path = "../../src"]
mod source {
    pub(crate) mod attributes;
    pub(crate) mod compression;
    pub(crate) mod digest;
    pub(crate) mod flatten;
    pub(crate) mod in_root;
    pub(crate) mod layer;
    pub(crate) mod links;
    pub(crate) mod marks;
    pub(crate) mod merged;
    pub(crate) mod owners;
    pub(crate) mod space;
    pub(crate) mod tar_reader;
}

use source::{
    attributes, compression, digest, flatten, in_root, layer, links, marks, merged, owners, space,
    tar_reader,
};
