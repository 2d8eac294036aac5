//! Kubernetes objects as flat trees, with their schemas, patches and codecs.
//!
//! This is the part of Luthier's API server that works on one object at a time. It has no async
//! code, no I/O and no type for any kind: a [`Tree`](tree::Tree) holds any object, and a
//! [`Schema`](schema::Schema) describes it. Built-in kinds and custom resources therefore share
//! every operation.
//!
//! ```
//! use luthier_object::{body, kinds::Table, patch, schema, tree::Tree};
//!
//! let table = Table::builtin();
//! let pods = table.resource("", "v1", "pods").unwrap();
//! let manifest = "spec: {containers: [{name: web, image: 'nginx:1.27'}]}";
//! let (yaml, strict) = (Some("application/yaml"), body::Validation::Strict);
//! let mut pod = body::read(pods, yaml, manifest.into(), strict, &mut |_| {})?;
//! schema::fill(&pods.schema, pods.root, &mut pod);
//! assert_eq!(pod.text(pod.root(), &["spec", "restartPolicy"]), "Always");
//!
//! let change = Tree::parse(r#"{"spec":{"containers":[{"name":"log"}]}}"#.into())?;
//! patch::strategic(&pods.schema, pods.root, &mut pod, &change)?;
//! assert_eq!(pod.len(pod.path(&["spec", "containers"]).unwrap()), 2);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Modules
//!
//! | module | job |
//! |---|---|
//! | [`tree`] | parses, edits, compares and writes JSON |
//! | [`status`] | API errors |
//! | [`schema`] | types, normalization and defaults |
//! | [`kinds`] | the built-in kinds of Kubernetes 1.36, and the table of served kinds |
//! | [`wire`] | YAML and protobuf |
//! | [`body`] | decodes a request body of any media type |
//! | [`patch`] | JSON patch, merge patch and strategic merge patch |
//! | [`managed_fields`] | field ownership and server-side apply |
//!
//! # Bounds
//!
//! Time and memory are close to linear in the size of the input. A document that passes a bound is
//! rejected with an error that names it. `docs/reference/limits.md` has them all.
//!
//! | quantity | bound |
//! |---|---|
//! | nesting | 500 levels in a document, 120 in a stored object |
//! | a stored object | 3 MiB and 250,000 values |
//! | a list of a built-in kind | 20,000 items |
//! | `managedFields` | 1,000 entries |

pub mod body;
pub mod kinds;
mod limit_values;
#[doc(hidden)]
pub mod limits;
pub mod managed_fields;
pub mod patch;
#[doc(hidden)]
pub mod prune;
pub mod schema;
pub mod status;
pub mod tree;
pub mod wire;

#[cfg(test)]
mod generated_tests;
