//! The highest cost of an expression, as Kubernetes estimates it.
//!
//! Definitions are written to pass that estimate, so this one has its oddities too. The cost of an
//! evaluation is limited on its own.
//!
//! It is lower in two cases. The estimate for `self.namespace` uses its `maxLength`, as that for
//! `self.__namespace__` does, and some estimates for `dyn` values differ by one unit.
//!
//! Source: `vendor/github.com/google/cel-go/checker/cost.go`.

mod calls;

use crate::{
    declaration::Declaration,
    declaration::Type,
    syntax::{Access, Expr, Loop, Node},
    value::Value,
};
use std::sync::Arc;

const UNKNOWN: u64 = u64::MAX;
const LIST_COST: u64 = 10;
const MAP_COST: u64 = 30;
const OBJECT_COST: u64 = 40;

/// Returns the estimate for a checked expression. `types` are those of its nodes, by their ID.
pub(crate) fn max_cost(
    root: &Node,
    types: &[Type],
    variables: &[(String, Arc<Declaration>)],
) -> u64 {
    Estimator {
        types,
        variables,
        locals: Vec::new(),
    }
    .node(root)
    .cost
}

/// The upper bounds for one node.
#[derive(Clone, Copy, Default)]
struct Estimate<'a> {
    cost: u64,
    size: Option<u64>,
    /// The sizes of the keys and the values in a list or map that the expression builds.
    entries: Option<(u64, u64)>,
    origin: Origin<'a>,
}

#[derive(Clone, Copy, Default)]
enum Origin<'a> {
    /// The value is computed.
    #[default]
    None,
    /// A part of a variable.
    Declared(&'a Declaration),
    /// A key of a declared map.
    Key(&'a Declaration),
    /// A part of a variable of which nothing is known.
    Undeclared,
}

struct Estimator<'a> {
    types: &'a [Type],
    variables: &'a [(String, Arc<Declaration>)],
    locals: Vec<Estimate<'a>>,
}

impl Estimate<'_> {
    fn of(cost: u64, size: Option<u64>) -> Self {
        Self {
            cost,
            size,
            ..Self::default()
        }
    }

    fn size(self) -> u64 {
        self.size.unwrap_or(UNKNOWN)
    }

    fn entries_with(self, other: Self) -> Option<(u64, u64)> {
        self.entries
            .zip(other.entries)
            .map(|(a, b)| (a.0.max(b.0), a.1.max(b.1)))
    }
}

impl<'a> Origin<'a> {
    fn size(self) -> Option<u64> {
        match self {
            Self::Declared(of) => Some(of.max_size),
            Self::Key(map) => Some(map.max_key_size),
            Self::None | Self::Undeclared => None,
        }
    }

    fn member(of: &'a Declaration) -> Option<Self> {
        of.items()
            .or(of.values())
            .map(|inner| Self::Declared(inner))
    }
}

impl<'a> Estimator<'a> {
    fn node(&mut self, node: &Node) -> Estimate<'a> {
        let of = &self.types[node.id];
        let mut estimate = match &node.expr {
            Expr::Literal(_) if *of == Type::Meta => Estimate::of(1, self.first_variable().size()),
            Expr::Literal(Value::Bytes(bytes)) => Estimate::of(0, Some(bytes.len() as u64)),
            Expr::Literal(value) => Estimate::of(
                0,
                Some(value.as_str().map_or(1, |text| text.chars().count() as u64)),
            ),
            Expr::Variable(index) => Estimate {
                origin: Origin::Declared(self.variables[*index].1.unwrapped()),
                ..Estimate::of(1, None)
            },
            Expr::Local(index) => {
                let local = self.locals[*index];
                Estimate {
                    cost: 1,
                    size: local.origin.size().or(scalar_size(of)).or(local.size),
                    ..local
                }
            }
            Expr::Select(operand, field, access) => self.select(operand, field, *access),
            Expr::Index(both, access) => {
                let [operand, index] = both.each_ref().map(|node| self.node(node));
                let mut estimate = Estimate::of(sum([1, operand.cost, index.cost]), None);
                if *access == Access::Plain && !matches!(self.types[both[0].id], Type::Optional(_))
                {
                    estimate.size = operand.entries.map(|(_, values)| values);
                    estimate.origin = self.descend(operand.origin, &Origin::member);
                }
                estimate
            }
            Expr::And(both) | Expr::Or(both) => Estimate::of(self.all(&mut both.iter()).0, None),
            Expr::Conditional(all) => {
                let [condition, a, b] = all.each_ref().map(|node| self.node(node));
                Estimate {
                    entries: a.entries_with(b),
                    ..Estimate::of(
                        sum([condition.cost, a.cost.max(b.cost)]),
                        Some(a.size().max(b.size())),
                    )
                }
            }
            Expr::Call {
                function,
                is_method,
                args,
                ..
            } => {
                let estimates = Vec::from_iter(args.iter().map(|arg| self.node(arg)));
                let own = calls::Call {
                    args,
                    estimates: &estimates,
                    types: self.types,
                }
                .estimate(function.name, *is_method);
                Estimate {
                    cost: estimates
                        .iter()
                        .map(|arg| arg.cost)
                        .fold(own.cost, u64::saturating_add),
                    ..own
                }
            }
            Expr::List(items) => {
                let (cost, largest) = self.all(&mut items.iter().map(|(item, _)| item));
                Estimate {
                    entries: Some((1, largest)),
                    ..Estimate::of(sum([LIST_COST, cost]), Some(items.len() as u64))
                }
            }
            Expr::Map(entries) => {
                let keys = self.all(&mut entries.iter().map(|(key, ..)| key));
                let values = self.all(&mut entries.iter().map(|(_, value, _)| value));
                Estimate {
                    entries: Some((keys.1, values.1)),
                    ..Estimate::of(
                        sum([MAP_COST, keys.0, values.0]),
                        Some(entries.len() as u64),
                    )
                }
            }
            Expr::Object(_, fields) => Estimate::of(
                sum([
                    OBJECT_COST,
                    self.all(&mut fields.iter().map(|(_, value, _)| value)).0,
                ]),
                None,
            ),
            Expr::Loop(own) => self.comprehension(own),
        };
        estimate.size = estimate.size.or(estimate.origin.size()).or(scalar_size(of));
        estimate
    }

    /// Returns the total cost and the largest size.
    fn all(&mut self, nodes: &mut dyn Iterator<Item = &Node>) -> (u64, u64) {
        nodes
            .map(|node| self.node(node))
            .fold((0, 0), |(cost, size), one| {
                (sum([cost, one.cost]), size.max(one.size()))
            })
    }

    fn first_variable(&self) -> Origin<'a> {
        self.variables
            .first()
            .map_or(Origin::Undeclared, |(_, of)| Origin::Declared(of))
    }

    /// Returns the origin of a part. Kubernetes takes a part of a computed value for `self`.
    fn descend(
        &self,
        from: Origin<'a>,
        step: &dyn Fn(&'a Declaration) -> Option<Origin<'a>>,
    ) -> Origin<'a> {
        match from {
            Origin::None => self.first_variable(),
            Origin::Declared(of) => step(of).unwrap_or(Origin::Undeclared),
            Origin::Key(_) | Origin::Undeclared => Origin::Undeclared,
        }
    }

    fn select(&mut self, operand: &Node, field: &str, access: Access) -> Estimate<'a> {
        let target = self.node(operand);
        match access {
            Access::Presence => Estimate::of(target.cost, None),
            Access::Optional => Estimate::of(sum([target.cost, 1]), None),
            Access::Plain => {
                let cost = u64::from(matches!(
                    self.types[operand.id],
                    Type::Map(..) | Type::Object(_)
                ));
                // Only the maps of a device have sized keys, and there `a.b` is sized like `a['b']`.
                let value = |of: &'a Declaration| of.values().filter(|_| of.max_key_size > 0);
                let part = |of: &'a Declaration| {
                    Some(Origin::Declared(
                        of.field(field).map(|(_, inner)| inner).or(value(of))?,
                    ))
                };
                Estimate {
                    origin: self.descend(target.origin, &part),
                    ..Estimate::of(sum([target.cost, cost]), None)
                }
            }
        }
    }

    fn comprehension(&mut self, own: &Loop) -> Estimate<'a> {
        let range = self.node(&own.range);
        let initial = self.node(&own.initial);
        let depth = self.locals.len();
        let (keys, values) = range.entries.unzip();
        let key = Estimate {
            origin: self.descend(range.origin, &|of| of.values().map(|_| Origin::Key(of))),
            ..Estimate::of(0, keys)
        };
        let value = Estimate {
            origin: self.descend(range.origin, &Origin::member),
            ..Estimate::of(0, values)
        };
        self.locals.push(initial);
        match self.types[own.range.id] {
            _ if own.has_two_variables => self.locals.extend([key, value]),
            Type::List(_) => self.locals.push(value),
            _ => self.locals.push(key),
        }
        let (condition, step) = (self.node(&own.condition), self.node(&own.step));
        self.locals.truncate(depth + 1);
        let result = self.node(&own.result);
        self.locals.truncate(depth);
        let is_binding = own.condition.literal().and_then(Value::as_bool) == Some(false);
        let (size, entries) = match own.initial.expr {
            _ if is_binding => (result.size, result.entries),
            Expr::List(_) | Expr::Map(_) => (Some(range.size()), step.entries),
            _ => (initial.size, None),
        };
        if own.repeats_initial {
            return Estimate::of(sum([result.cost - 2, initial.cost, initial.cost]), size);
        }
        let rounds = range
            .size()
            .saturating_mul(sum([condition.cost, step.cost]));
        Estimate {
            entries,
            ..Estimate::of(sum([range.cost, initial.cost, rounds, result.cost]), size)
        }
    }
}

fn scalar_size(of: &Type) -> Option<u64> {
    match of {
        Type::Bool | Type::Double | Type::Duration | Type::Int | Type::Timestamp | Type::Uint => {
            Some(1)
        }
        Type::Optional(inner) => scalar_size(inner),
        _ => None,
    }
}

fn sum<const N: usize>(costs: [u64; N]) -> u64 {
    costs.into_iter().fold(0, u64::saturating_add)
}
