//! The unification of types.

use crate::declaration::Type;
use std::collections::BTreeMap;

/// The parts of a type beyond this many become `dyn`. Each `map(a, {a: a})` doubles them.
const MAX_TYPE_PARTS: usize = 128;

/// The types that are known for type parameters.
#[derive(Default)]
pub(super) struct Inference {
    /// The number of the next parameter.
    pub(super) next: usize,
    bound: BTreeMap<usize, Type>,
    /// The earlier state of each binding that the current attempt has changed.
    trail: Vec<(usize, Option<Type>)>,
}

impl Inference {
    pub(super) fn fresh(&mut self) -> Type {
        self.next += 1;
        Type::Parameter(self.next - 1)
    }

    /// Unifies two lists of types. If that fails, no binding changes.
    pub(super) fn accepts(&mut self, given: &[Type], wanted: &[Type]) -> bool {
        let fits =
            given.len() == wanted.len() && given.iter().zip(wanted).all(|(a, b)| self.unify(a, b));
        for (parameter, before) in self.trail.drain(..).rev().filter(|_| !fits) {
            self.bound.remove(&parameter);
            self.bound.extend(before.map(|of| (parameter, of)));
        }
        fits
    }

    pub(super) fn fits(&mut self, given: &Type, wanted: &Type) -> bool {
        self.accepts(std::slice::from_ref(given), std::slice::from_ref(wanted))
    }

    /// Returns the type of a collection's members, given those of two.
    pub(super) fn join(&mut self, a: Option<Type>, b: Type) -> Type {
        match a {
            Some(a) if !self.fits(&a, &b) => Type::Dyn,
            Some(a) if is_as_general(&a, &b) => a,
            _ => b,
        }
    }

    /// Replaces the parameters that are bound.
    pub(super) fn resolve(&self, of: &Type) -> Type {
        self.substitute(of, Type::Parameter, &mut 0)
    }

    /// Replaces all parameters, by `dyn` where nothing is known.
    pub(super) fn finish(&self, of: &Type) -> Type {
        self.substitute(of, |_| Type::Dyn, &mut 0)
    }

    fn substitute(&self, of: &Type, free: fn(usize) -> Type, parts: &mut usize) -> Type {
        *parts += 1;
        if *parts > MAX_TYPE_PARTS {
            return Type::Dyn;
        }
        let mut inner = |of: &Type| self.substitute(of, free, parts);
        match of {
            Type::Parameter(parameter) => self.bound.get(parameter).map_or(free(*parameter), inner),
            Type::List(items) => Type::list(inner(items)),
            Type::Map(keys, values) => Type::map(inner(keys), inner(values)),
            Type::Optional(value) => Type::Optional(inner(value).into()),
            other => other.clone(),
        }
    }

    fn unify(&mut self, a: &Type, b: &Type) -> bool {
        match (a, b) {
            _ if a == b => true,
            (other, Type::Parameter(parameter)) | (Type::Parameter(parameter), other) => {
                self.bind(*parameter, other)
            }
            (Type::Dyn | Type::Any, _) | (_, Type::Dyn | Type::Any) => true,
            (Type::Null, other) | (other, Type::Null) => {
                matches!(
                    other,
                    Type::Object(_)
                        | Type::Opaque(_)
                        | Type::Optional(_)
                        | Type::Duration
                        | Type::Timestamp
                )
            }
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => {
                self.unify(a, b)
            }
            (Type::Map(a, x), Type::Map(b, y)) => self.unify(a, b) && self.unify(x, y),
            _ => false,
        }
    }

    /// Binds a parameter. One that is bound gets the more general of the two types.
    fn bind(&mut self, parameter: usize, to: &Type) -> bool {
        let to = self.resolve(to);
        if let Some(known) = self.bound.get(&parameter).map(|known| self.resolve(known)) {
            let fits = self.unify(&to, &known);
            if !fits || !is_as_general(&to, &known) {
                return fits;
            }
        }
        let to = self.resolve(&to);
        if contains(&to, parameter) {
            return to == Type::Parameter(parameter);
        }
        self.trail
            .push((parameter, self.bound.insert(parameter, to)));
        true
    }
}

fn is_as_general(a: &Type, b: &Type) -> bool {
    match (a, b) {
        (Type::Dyn | Type::Any | Type::Parameter(_), _) => true,
        (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => {
            is_as_general(a, b)
        }
        (Type::Map(a, x), Type::Map(b, y)) => is_as_general(a, b) && is_as_general(x, y),
        _ => a == b,
    }
}

fn contains(of: &Type, parameter: usize) -> bool {
    match of {
        Type::List(inner) | Type::Optional(inner) => contains(inner, parameter),
        Type::Map(keys, values) => contains(keys, parameter) || contains(values, parameter),
        other => *other == Type::Parameter(parameter),
    }
}
