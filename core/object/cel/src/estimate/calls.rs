//! The estimated cost and result size of each function. One that is not named here costs 1.
//!
//! Source: `k8s.io/apiserver/pkg/cel/library/cost.go`.

use super::{Estimate, LIST_COST, OBJECT_COST, Origin, UNKNOWN, sum};
use crate::{declaration::Type, syntax::Node, value::Value};

const AUTHORIZATION_COST: u64 = 350_000;

/// The arguments of a call, the target of a method first.
pub(super) struct Call<'c, 'a> {
    pub(super) args: &'c [Node],
    pub(super) estimates: &'c [Estimate<'a>],
    pub(super) types: &'c [Type],
}

impl<'a> Call<'_, 'a> {
    /// Returns the estimate without the cost of the arguments.
    pub(super) fn estimate(&self, name: &str, is_method: bool) -> Estimate<'a> {
        let (first, second) = (self.size(0), self.size(1));
        let is_text = self.may_be(&Type::String) || self.may_be(&Type::Bytes);
        let (cost, size) = match name {
            "dyn" => {
                return Estimate {
                    cost: 1,
                    origin: Origin::None,
                    ..self.estimates[0]
                };
            }
            "_+_"
                if is_text
                    || matches!(
                        (self.of(0), self.of(1)),
                        (Type::List(_), _) | (_, Type::List(_))
                    ) =>
            {
                let size = sum([first, second]);
                let entries = self.estimates[0].entries_with(self.estimates[1]);
                return Estimate {
                    entries,
                    ..Estimate::of(if is_text { traverse(size) } else { 1 }, Some(size))
                };
            }
            "bytes" if self.may_be(&Type::String) => {
                (traverse(first), Some(first.saturating_mul(4)))
            }
            "string" if self.may_be(&Type::Bytes) => (traverse(first), Some(first)),
            "strings.quote" => (traverse(first), Some(sum([first, first, 2]))),
            "url" | "jsonpatch.escapeKey" | "lowerAscii" | "upperAscii" | "substring" | "trim" => {
                (traverse(first), Some(first))
            }
            "replace" => (scale(first, 0.2), Some(self.replaced_size())),
            "split" => (
                scale(first, 0.2),
                Some(self.integer(2).map_or(first, |limit| limit as u64)),
            ),
            "join" => {
                let size = sum([
                    first.saturating_mul(self.item_size()),
                    second.saturating_mul(first.saturating_sub(1)),
                ]);
                (traverse(size), Some(size))
            }
            "find" | "findAll" => (search(first, second), Some(first)),
            "slice" => new_list(
                self.count(2)
                    .unwrap_or(first)
                    .wrapping_sub(self.count(1).unwrap_or(0)),
                1.0,
            ),
            "lists.range" => new_list(self.count(0).unwrap_or(UNKNOWN), 1.0),
            "flatten" if self.args.len() > 1 => {
                new_list(first, self.count(1).unwrap_or(UNKNOWN) as f64)
            }
            "flatten" | "reverse" => new_list(first, 1.0),
            "distinct" => new_list(first.saturating_mul(first), 2.0),
            "sort" | "@sortByAssociatedKeys" => {
                let keys = self.args.len() - 1;
                let may_be_text = self.has_text_items(keys)
                    || [Type::Dyn, Type::list(Type::Dyn)].contains(self.of(keys));
                new_list(
                    self.size(keys).saturating_pow(2),
                    if may_be_text { 2.1 } else { 2.0 },
                )
            }
            _ => (self.cost(name, is_method, is_text), None),
        };
        Estimate::of(cost, size)
    }

    /// Returns the cost of a function whose result has no estimated size.
    fn cost(&self, name: &str, is_method: bool, is_text: bool) -> u64 {
        let (first, second) = (self.size(0), self.size(1));
        let parsed_argument = if matches!(self.of(1), Type::Opaque(_)) {
            0
        } else {
            traverse(second)
        };
        match (name, self.of(0)) {
            ("_==_", Type::Opaque(library)) if self.of(0) == self.of(1) => match *library {
                "kubernetes.NamedFormat" => 7,
                "kubernetes.URL" => traverse(self.estimates[1].size.unwrap_or(1)),
                _ => 1,
            },
            ("_==_" | "_!=_", _) => traverse(first.min(second)),
            ("_<_" | "_<=_" | "_>_" | "_>=_", _) if is_text => traverse(first.min(second)),
            ("@in", _) if !matches!(self.of(1), Type::Map(..)) => second,
            ("startsWith" | "endsWith", _) => traverse(second),
            ("contains", _) => traverse(first).saturating_mul(traverse(second)),
            ("matches", _) if is_method => search(first, second),
            ("isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf", of) => match of {
                _ if self.has_text_items(0) => first.saturating_mul(1 + traverse(self.item_size())),
                Type::List(_) => first,
                _ => traverse(first),
            },
            ("sets.contains" | "sets.intersects", _) => sum([first.saturating_mul(second), 1]),
            ("sets.equivalent", _) => sum([scale(first.saturating_mul(second), 2.0), 1]),
            ("ip", _) if !is_method => traverse(first),
            ("format" | "cidr" | "isIP" | "isCIDR", _) => traverse(first),
            ("quantity" | "isQuantity" | "semver" | "isSemver", _) => traverse(first),
            ("ip.isCanonical", _) => scale(first, 0.2),
            ("containsIP", _) => 4 + parsed_argument,
            ("containsCIDR", _) => 7 + parsed_argument,
            ("validate", _) => scale(traverse(second), 32.0),
            ("check", _) => AUTHORIZATION_COST,
            ("fieldSelector" | "labelSelector", _) => sum([
                LIST_COST,
                traverse(second),
                scale(second, 0.5).saturating_mul(LIST_COST + OBJECT_COST),
            ]),
            _ => 1,
        }
    }

    fn size(&self, index: usize) -> u64 {
        self.estimates
            .get(index)
            .map_or(0, |estimate| estimate.size())
    }

    fn of(&self, index: usize) -> &Type {
        self.args
            .get(index)
            .map_or(&Type::Null, |arg| &self.types[arg.id])
    }

    /// Returns whether all arguments can have a type.
    fn may_be(&self, wanted: &Type) -> bool {
        (0..self.args.len()).all(|index| [wanted, &Type::Dyn, &Type::Any].contains(&self.of(index)))
    }

    fn has_text_items(&self, index: usize) -> bool {
        matches!(self.of(index), Type::List(items) if matches!(**items, Type::String | Type::Bytes))
    }

    /// Returns the size of the target's items, which is known only for a declared list.
    fn item_size(&self) -> u64 {
        match (self.of(0), self.estimates[0].origin) {
            (Type::List(_), Origin::Declared(list)) => Origin::member(list)
                .and_then(Origin::size)
                .unwrap_or(UNKNOWN),
            (Type::List(_), _) => UNKNOWN,
            _ => 0,
        }
    }

    fn integer(&self, index: usize) -> Option<i64> {
        if let Value::Int(value) = self.args.get(index)?.literal()? {
            Some(*value)
        } else {
            None
        }
    }

    fn count(&self, index: usize) -> Option<u64> {
        self.integer(index).map(|value| value.max(0) as u64)
    }

    fn replaced_size(&self) -> u64 {
        let (size, new) = (self.size(0), self.size(2));
        match self.args[1].literal().map_or(0, |_| self.size(1)) {
            0 => sum([sum([size, 1]).saturating_mul(new), size]),
            old if new <= old => size,
            old => size.div_ceil(old).saturating_mul(new),
        }
    }
}

fn scale(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

fn traverse(size: u64) -> u64 {
    scale(size, 0.1)
}

fn search(text: u64, pattern: u64) -> u64 {
    traverse(sum([text, 1])).saturating_mul(scale(pattern, 0.25))
}

fn new_list(size: u64, factor: f64) -> (u64, Option<u64>) {
    (sum([scale(size, factor), 1, LIST_COST]), Some(size))
}
