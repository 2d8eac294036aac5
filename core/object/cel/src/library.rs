//! The table of operators and functions.

pub(crate) mod kubernetes;
mod standard;

pub(crate) use crate::meter::Meter;
pub(crate) use standard::constant_pattern;

use crate::{error::Error, value::Value};
use std::{collections::BTreeMap, sync::LazyLock};

/// The result of an implementation; `None` if it has no overload for the arguments.
pub(crate) type Called<'a> = Result<Option<Value<'a>>, Error>;

/// The overloads of one name in one library.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Overloads {
    /// The name in cel-go, such as `_+_`, `@in`, `size` or `sets.contains`.
    pub(crate) name: &'static str,
    /// Signatures, separated by `;`. `.string, int -> int` is a method of strings, and
    /// `list(A), A -> bool` a function with the type parameter `A`. Types are written as they are
    /// displayed. `{int|uint}` repeats the signature with each type in place of `T`, and comes first.
    pub(crate) signatures: &'static str,
    pub(crate) call: for<'a> fn(&[Value<'a>], &mut Meter) -> Called<'a>,
}

/// All overloads of a name.
#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) name: &'static str,
    pub(crate) overloads: Vec<Overloads>,
}

impl Function {
    pub(crate) fn is_conversion(&self) -> bool {
        let mut types = "bool bytes double duration dyn int string timestamp type uint".split(' ');
        types.any(|name| name == self.name)
    }
}

pub(crate) fn function(name: &str) -> Option<&'static Function> {
    static ALL: LazyLock<BTreeMap<&str, Function>> = LazyLock::new(|| {
        let mut all = BTreeMap::new();
        for own in standard::LIBRARIES
            .iter()
            .chain(kubernetes::LIBRARIES)
            .copied()
            .flatten()
        {
            let new = Function {
                name: own.name,
                overloads: Vec::new(),
            };
            all.entry(own.name).or_insert(new).overloads.push(*own);
        }
        all
    });
    ALL.get(name)
}
