//! The Common Expression Language with Kubernetes' libraries, type checks and cost limits.
//!
//! The `cel` crate parses an expression. This crate checks its types, estimates its cost, and
//! evaluates it over the trees of `luthier_object` without copying them. `docs/reference/cel.md` lists the
//! libraries and the limits.
//!
//! ```
//! use luthier_cel::{Budget, Declaration, Environment, Type};
//!
//! let environment = Environment::new().with_variable("size", Declaration::of(Type::String));
//! assert!(environment.compile("size > 1").is_err());
//!
//! let program = environment.compile("quantity(size).isLessThan(quantity('1Gi'))")?;
//! let result = program.evaluate(&["500Mi".into()], &mut Budget::new(100))?;
//! assert_eq!(result.as_bool(), Some(true));
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! ```

#[doc(hidden)]
pub mod allowance;
mod check;
mod declaration;
pub mod device;
mod error;
mod estimate;
mod evaluate;
#[doc(hidden)]
pub mod formats;
mod library;
mod meter;
mod optimize;
#[doc(hidden)]
pub mod pattern;
mod program;
mod syntax;
mod value;

pub use declaration::Declaration;
pub use declaration::Type;
pub use error::{CompileError, Error, ErrorKind};
pub use library::kubernetes::authorizer;
pub use program::{Budget, Environment, MAX_EXPRESSION_COST, Program, REQUEST_COST_BUDGET};
pub use value::{List, Map, Opaque, Text, Value};

#[cfg(test)]
mod tests;
