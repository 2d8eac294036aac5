//! Environments, and the programs that they compile.

use crate::{
    allowance::{self, EVALUATION_BYTES_PER_COST, EXPRESSION_COST, SOURCE_BYTE_COST},
    check::check,
    declaration::Declaration,
    declaration::Type,
    error::{CompileError, Error, ErrorKind},
    estimate, evaluate,
    meter::Meter,
    optimize::optimize,
    syntax::{self, Expr, Node},
    value::Value,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The highest cost of one evaluation, as in Kubernetes.
pub const MAX_EXPRESSION_COST: u64 = 1_000_000;
/// The cost that all rules of one object, or all expressions of one policy, share in Kubernetes.
pub const REQUEST_COST_BUDGET: u64 = 10_000_000;
/// The bytes that one evaluation may allocate or scan, beyond what its cost accounts for.
const MAX_WORK_BYTES: u64 = 256 << 20;
/// The size of all results under one budget. A policy keeps those of its variables.
const MAX_RESULT_BYTES: u64 = 64 << 20;

/// The variables that expressions can use. All libraries are always present.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Environment {
    variables: Vec<(String, Arc<Declaration>)>,
    has_patch_types: bool,
    has_bindings: bool,
}

/// A checked expression, ready for any number of evaluations.
#[derive(Debug)]
pub struct Program {
    root: Node,
    result_type: Type,
    max_cost: u64,
    /// The variables that the expression uses, each with the fields that it selects by name.
    uses: BTreeMap<String, BTreeSet<String>>,
}

/// The cost that several evaluations may spend together.
#[derive(Clone, Debug)]
pub struct Budget {
    cost: u64,
    work: u64,
    result_bytes: u64,
}

impl Environment {
    /// Creates an environment without variables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Declares the next variable.
    pub fn with_variable(mut self, name: &str, declaration: Arc<Declaration>) -> Self {
        self.variables.push((name.to_owned(), declaration));
        self
    }

    /// Allows the literals `Object{..}` and `JSONPatch{..}` of mutating policies.
    pub fn with_patch_types(mut self) -> Self {
        self.has_patch_types = true;
        self
    }

    /// Allows the macro `cel.bind`, which Kubernetes has only in device selectors.
    pub(crate) fn with_bindings(mut self) -> Self {
        self.has_bindings = true;
        self
    }

    /// Parses and checks an expression.
    ///
    /// # Errors
    /// If it is malformed or too large, uses an unknown name, or has a type error.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        allowance::spend(EXPRESSION_COST + SOURCE_BYTE_COST * source.len() as u64);
        if allowance::remaining() == 0 {
            return Err(CompileError::out_of_allowance());
        }
        let program = self.build(source);
        // A pass that was cut short has a misleading error, or has left constants unfolded.
        if allowance::remaining() == 0 {
            return Err(CompileError::out_of_allowance());
        }
        program
    }

    fn build(&self, source: &str) -> Result<Program, CompileError> {
        let checked = |with_positions| {
            let root = syntax::parse(source, &self.variables, self.has_bindings, with_positions)?;
            check(&root, &self.variables, self.has_patch_types).map(|types| (root, types))
        };
        // Positions are costly, so they are found only for an error.
        let (mut root, types) = checked(false)
            .map_err(|issues| CompileError::new(source, checked(true).err().unwrap_or(issues)))?;
        let max_cost = estimate::max_cost(&root, &types, &self.variables);
        Meter::compiling(|meter| root.walk(&mut |expr| optimize(expr, &types, meter)));

        let mut uses = BTreeMap::<_, BTreeSet<_>>::new();
        root.walk(&mut |expr| {
            let (operand, field) = match &*expr {
                Expr::Select(operand, field, _) => (&operand.expr, Some(&**field)),
                Expr::Index(both, _) => (&both[0].expr, both[1].literal().and_then(Value::as_str)),
                other => (other, None),
            };
            if let Expr::Variable(index) = operand {
                let fields = uses.entry(self.variables[*index].0.clone()).or_default();
                fields.extend(field.map(str::to_owned));
            }
        });
        Ok(Program {
            result_type: types[root.id].clone(),
            root,
            max_cost,
            uses,
        })
    }
}

impl Program {
    /// Returns the type of the result.
    pub fn result_type(&self) -> &Type {
        &self.result_type
    }

    /// Returns Kubernetes' estimate of the highest cost of an evaluation.
    pub fn max_cost(&self) -> u64 {
        self.max_cost
    }

    /// Returns whether the expression uses a variable.
    pub fn uses(&self, variable: &str) -> bool {
        self.uses.contains_key(variable)
    }

    /// Returns whether the expression names a field of a variable.
    pub fn selects(&self, variable: &str, field: &str) -> bool {
        self.uses
            .get(variable)
            .is_some_and(|fields| fields.contains(field))
    }

    /// Evaluates the expression with the variables in the order of their declaration, and takes its
    /// cost from `budget`.
    ///
    /// # Errors
    /// If the expression fails, or exceeds [`MAX_EXPRESSION_COST`] or the budget.
    pub fn evaluate<'a>(
        &'a self,
        variables: &[Value<'a>],
        budget: &mut Budget,
    ) -> Result<Value<'a>, Error> {
        let allowed = allowance::remaining();
        let allowed_work = allowed.saturating_mul(EVALUATION_BYTES_PER_COST);
        let limit = budget.cost.min(MAX_EXPRESSION_COST).min(allowed);
        let work = budget.work.min(MAX_WORK_BYTES).min(allowed_work);

        let mut meter = Meter::new(limit, work);
        let result = evaluate::evaluate(&self.root, variables, &mut meter).and_then(|value| {
            budget.result_bytes += value.measure(&mut meter)?;
            match budget.result_bytes {
                ..=MAX_RESULT_BYTES => Ok(value),
                _ => Err(Error::exceeded("the results are too large")),
            }
        });
        budget.work -= work - meter.work;
        budget.cost = budget.cost.saturating_sub(meter.spent);

        // A call that is refused for its cost has not run, so only the limit counts.
        let cost = meter.spent.min(limit) + (work - meter.work) / EVALUATION_BYTES_PER_COST;
        allowance::spend(cost.max(1));
        if allowance::remaining() == 0 {
            return Err(Error::new(ErrorKind::OutOfBudget, allowance::EXHAUSTED));
        }
        if meter.spent > limit && limit < MAX_EXPRESSION_COST {
            return Err(Error::new(
                ErrorKind::OutOfBudget,
                "the cost budget is exhausted",
            ));
        }
        result
    }
}

impl Budget {
    /// Creates a budget of this cost.
    pub fn new(cost: u64) -> Self {
        let evaluations = cost.div_ceil(MAX_EXPRESSION_COST).max(1);
        Self {
            cost,
            work: MAX_WORK_BYTES.saturating_mul(evaluations),
            result_bytes: 0,
        }
    }

    /// Returns the cost that is left.
    pub fn remaining(&self) -> u64 {
        self.cost
    }
}
