//! Expressions whose names are resolved and whose macros are expanded.

mod lower;
mod macros;
mod source;

pub(crate) use lower::parse;

use crate::{library::Function, value::Value};

#[derive(Debug)]
pub(crate) struct Node {
    /// A number that is unique in the expression, counted from 0.
    pub(crate) id: usize,
    /// The position in the source, in bytes.
    pub(crate) offset: usize,
    pub(crate) expr: Expr,
}

#[derive(Debug)]
pub(crate) enum Expr {
    /// A scalar, or the name of a type.
    Literal(Value<'static>),
    /// A variable of the environment, by position.
    Variable(usize),
    /// A variable of a [`Loop`], by its position on the stack of those in scope.
    Local(usize),
    Select(Box<Node>, String, Access),
    Index(Box<[Node; 2]>, Access),
    And(Box<[Node; 2]>),
    Or(Box<[Node; 2]>),
    Conditional(Box<[Node; 3]>),
    /// Any other operator or function. The target of a method is the first argument.
    Call {
        function: &'static Function,
        is_method: bool,
        args: Vec<Node>,
        /// The cost, if it does not depend on the arguments as the function's usually does.
        fixed_cost: Option<u64>,
    },
    /// Each item, entry or field has a flag that is true if it is optional, as in `[?a]`.
    List(Vec<(Node, bool)>),
    Map(Vec<(Node, Node, bool)>),
    Object(String, Vec<(String, Node, bool)>),
    Loop(Box<Loop>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Plain,
    /// `a.?b` or `a[?b]`
    Optional,
    /// `has(a.b)`
    Presence,
}

/// A comprehension, in the form to which cel-go expands its macros, so that costs agree.
///
/// `range` and `initial` are outside of its scope. Then the accumulator is pushed on the stack of
/// locals, and for `condition` and `step` also the one or two loop variables.
#[derive(Debug)]
pub(crate) struct Loop {
    pub(crate) range: Node,
    pub(crate) has_two_variables: bool,
    pub(crate) initial: Node,
    /// Whether cel-go has a copy of `initial` at both uses of the accumulator, as in `optMap`.
    pub(crate) repeats_initial: bool,
    pub(crate) condition: Node,
    pub(crate) step: Node,
    pub(crate) result: Node,
}

impl Node {
    /// Calls `visit` for every node of the expression, children first.
    pub(crate) fn walk(&mut self, visit: &mut dyn FnMut(&mut Expr)) {
        let children: Vec<&mut Self> = match &mut self.expr {
            Expr::Literal(_) | Expr::Variable(_) | Expr::Local(_) => Vec::new(),
            Expr::Select(operand, ..) => vec![operand],
            Expr::Index(both, _) | Expr::And(both) | Expr::Or(both) => both.each_mut().into(),
            Expr::Conditional(all) => all.each_mut().into(),
            Expr::Call { args, .. } => args.iter_mut().collect(),
            Expr::List(items) => items.iter_mut().map(|(item, _)| item).collect(),
            Expr::Map(entries) => entries
                .iter_mut()
                .flat_map(|(key, value, _)| [key, value])
                .collect(),
            Expr::Object(_, fields) => fields.iter_mut().map(|(_, value, _)| value).collect(),
            Expr::Loop(own) => vec![
                &mut own.range,
                &mut own.initial,
                &mut own.condition,
                &mut own.step,
                &mut own.result,
            ],
        };
        for child in children {
            child.walk(visit);
        }
        visit(&mut self.expr);
    }

    /// Returns whether the node is a variable or a selection. cel-go prices a chain of them as one.
    pub(crate) fn is_path(&self) -> bool {
        match self.expr {
            Expr::Select(.., access) => access != Access::Presence,
            Expr::Variable(_) | Expr::Local(_) | Expr::Index(..) => true,
            _ => false,
        }
    }

    pub(crate) fn literal(&self) -> Option<&Value<'static>> {
        if let Expr::Literal(value) = &self.expr {
            Some(value)
        } else {
            None
        }
    }
}
