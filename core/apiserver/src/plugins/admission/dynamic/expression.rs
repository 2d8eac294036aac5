//! The compiled expressions of webhooks and policies, and their evaluation.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/cel`.

use super::subject::{Subject, namespace_of};
use crate::{
    builtin::admissionregistration::{self, Role},
    extend::{Attributes, Context},
    offload,
    plugins::admission::{items, namespace},
    request::{Identity, Info, Selector},
    validation::name,
};
use luthier_cel::{
    Budget, Error, ErrorKind, Program, REQUEST_COST_BUDGET, Value as Cel,
    authorizer::{Decision, Decisions, Query},
};
use luthier_object::{
    status::aggregate,
    tree::{NodeId, Tree},
};
use serde_json::Value;
use std::{collections::BTreeSet, sync::Arc};

const CONDITIONS_COST_BUDGET: u64 = 2_500_000;
const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// The named expressions of a policy, in order.
pub(super) type Variables = Arc<[(String, Expression)]>;

pub(super) struct Expression {
    pub(super) text: String,
    pub(super) role: Role,
    /// One that an earlier release stored may not compile. It fails when it is evaluated.
    program: Result<Program, String>,
    /// The indexes of the variables that it names.
    variables: Vec<usize>,
    uses_request: bool,
    uses_namespace: bool,
}

pub(super) struct Compiler {
    inner: admissionregistration::Compiler,
    variables: Variables,
}

impl Compiler {
    /// Compiles the variables of a policy's spec. A webhook has none.
    pub(super) fn new(tree: &Tree, spec: NodeId) -> Self {
        let inner = admissionregistration::Compiler::new(tree.get(spec, "paramKind").is_some());
        Self::with(
            if tree.get(spec, "mutations").is_some() {
                inner.with_patch_types()
            } else {
                inner
            },
            tree,
            spec,
        )
    }

    pub(super) fn with(
        mut inner: admissionregistration::Compiler,
        tree: &Tree,
        spec: NodeId,
    ) -> Self {
        let mut variables = Vec::new();
        for at in items(tree, spec, &["variables"]) {
            let (name, text) = (tree.text(at, &["name"]), tree.text(at, &["expression"]));
            let expression = Expression::new(
                &text,
                Role::Variable,
                inner.add_variable(&name, &text),
                &variables,
            );
            variables.push((name.into_owned(), expression));
        }
        Self {
            inner,
            variables: variables.into(),
        }
    }

    pub(super) fn variables(&self) -> Variables {
        self.variables.clone()
    }

    pub(super) fn compile(&self, text: &str, role: Role) -> Expression {
        Expression::new(text, role, self.inner.compile(text, role), &self.variables)
    }

    pub(super) fn conditions(&self, tree: &Tree, at: NodeId) -> Conditions {
        let compile = |at| self.compile(&tree.text(at, &["expression"]), Role::Condition);
        Conditions(
            items(tree, at, &["matchConditions"]).map(compile).collect(),
            self.variables(),
        )
    }

    /// Returns the faults of an expression, whatever the type of its result.
    pub(super) fn fault(&self, text: &str) -> Option<String> {
        self.inner
            .environment(Role::Variable)
            .compile(text)
            .err()
            .map(|error| error.to_string())
    }
}

impl Expression {
    fn new(
        text: &str,
        role: Role,
        program: Result<Program, String>,
        variables: &[(String, Self)],
    ) -> Self {
        let uses = |name| program.as_ref().is_ok_and(|program| program.uses(name));
        let is_named = |index: &usize| {
            program
                .as_ref()
                .is_ok_and(|program| program.selects("variables", &variables[*index].0))
        };
        let mut named = Vec::from_iter((0..variables.len()).filter(is_named));
        if named.is_empty() && uses("variables") {
            named.extend(0..variables.len());
        }
        Self {
            text: text.to_owned(),
            role,
            variables: named,
            uses_request: uses("request"),
            uses_namespace: uses("namespaceObject"),
            program,
        }
    }

    fn run<'a>(&'a self, values: &[Cel<'a>], budget: &mut Budget) -> Result<Cel<'a>, Error> {
        let program = self
            .program
            .as_ref()
            .map_err(|why| Error::failed(format!("compilation error: {why}")))?;
        program.evaluate(values, budget)
    }
}

/// The match conditions of a webhook or a policy.
pub(super) struct Conditions(Vec<Expression>, Variables);

impl Conditions {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether all are true. One that is false outweighs the errors of others.
    pub(super) async fn hold(&self, inputs: &Inputs<'_>) -> Result<bool, String> {
        if self.0.is_empty() {
            return Ok(true);
        }
        let mut budget = Budget::new(CONDITIONS_COST_BUDGET);
        let results =
            Box::pin(inputs.run(&self.1, &Vec::from_iter(&self.0), true, &mut budget)).await?;
        if results.contains(&Ok(Value::Bool(false))) {
            return Ok(false);
        }
        let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
        if errors.is_empty() {
            Ok(true)
        } else {
            Err(aggregate(errors))
        }
    }
}

/// The data that expressions read.
pub(super) struct Inputs<'a> {
    cx: &'a Context,
    subject: &'a Subject<'a>,
    parameter: Option<&'a Tree>,
    decisions: Decisions,
}

/// The result of each expression, unless they exceed their budget together.
type Results = Result<Vec<Result<Value, String>>, String>;

impl<'a> Inputs<'a> {
    pub(super) fn new(
        cx: &'a Context,
        subject: &'a Subject<'a>,
        parameter: Option<&'a Tree>,
    ) -> Self {
        Self {
            cx,
            subject,
            parameter,
            decisions: Decisions::default(),
        }
    }

    pub(super) async fn evaluate(
        &self,
        variables: &Variables,
        expressions: &[&Expression],
    ) -> Results {
        let mut budget = Budget::new(REQUEST_COST_BUDGET);
        self.evaluate_within(variables, expressions, &mut budget)
            .await
    }

    /// Evaluates expressions that share `budget` with others.
    pub(super) async fn evaluate_within(
        &self,
        variables: &Variables,
        expressions: &[&Expression],
        budget: &mut Budget,
    ) -> Results {
        if expressions.is_empty() {
            return Ok(Vec::new());
        }
        Box::pin(self.run(variables, expressions, false, budget)).await
    }

    async fn run(
        &self,
        variables: &Variables,
        expressions: &[&Expression],
        are_conditions: bool,
        budget: &mut Budget,
    ) -> Results {
        let (review, variables) = (self.subject.review, needed(variables, expressions));
        let any = |uses: fn(&Expression) -> bool| {
            expressions.iter().any(|one| uses(one)) || variables.iter().any(|(_, one)| uses(one))
        };
        let request = any(|one| one.uses_request)
            .then(|| Tree::from_serialize(&self.subject.request()))
            .transpose()
            .map_err(|why| why.to_string())?;
        let mut namespace = None;
        if any(|one| one.uses_namespace) && !are_conditions && !review.namespace.is_empty() {
            namespace = Some(
                namespace::namespace_of(self.cx, review)
                    .await
                    .map_err(|status| status.message)?
                    .tree(),
            );
        }
        let trees = [
            self.subject.object.as_deref(),
            self.subject.old.as_deref(),
            request.as_ref(),
            namespace.as_ref(),
            self.parameter,
        ];
        let mut values = Vec::from_iter(
            trees.map(|tree| tree.map_or(Cel::NULL, |tree| Cel::json(tree, tree.root()))),
        );
        let target = Query {
            group: (*review.kind.group).into(),
            resource: (*review.kind.plural).into(),
            subresource: review.subresource.into(),
            namespace: namespace_of(review).into(),
            name: review.name.into(),
            ..Query::default()
        };
        let placeholders =
            Vec::from_iter(variables.iter().enumerate().map(|(index, (name, _))| {
                (name.as_str(), Cel::Invalid(Error::unevaluated(index)))
            }));
        let mut unread = Vec::from_iter(variables.into_iter().map(Some));
        values.extend([
            self.decisions.authorizer(),
            self.decisions.resource(target),
            Cel::object("map", placeholders),
        ]);

        let mut results = Vec::new();
        for expression in expressions {
            results.push(
                match self
                    .run_lazily(expression, &mut unread, &mut values, budget)
                    .await?
                {
                    Ok(Cel::Bool(value)) => Ok(value.into()),
                    Ok(value) => value
                        .to_json()
                        .map_err(|why| why.to_string())
                        .and_then(|json| {
                            serde_json::from_slice(&json).map_err(|why| why.to_string())
                        }),
                    Err(why) => Err(format!(
                        "expression '{}' resulted in error: {why}",
                        expression.text
                    )),
                },
            );
        }
        Ok(results)
    }

    /// Evaluates an expression anew after each variable that it is the first to read. So a variable
    /// behind a false guard costs nothing, and a chain of variables needs no recursion.
    async fn run_lazily<'v>(
        &self,
        expression: &'v Expression,
        unread: &mut [Option<&'v (String, Expression)>],
        values: &mut [Cel<'v>],
        budget: &mut Budget,
    ) -> Result<Result<Cel<'v>, Error>, &'static str> {
        let mut waiting: Vec<&'v (String, Expression)> = Vec::new();
        loop {
            let next = waiting.last().copied().map_or(expression, |(_, one)| one);
            let before = budget.clone();
            let result = self.run_one(next, values, budget).await?;
            if let Err(ErrorKind::Unevaluated(index)) = result.as_ref().map_err(Error::kind)
                && let Some(variable) = unread[index].take()
            {
                *budget = before;
                waiting.push(variable);
                continue;
            }
            let Some((name, _)) = waiting.pop() else {
                return Ok(result);
            };
            let value = result.unwrap_or_else(|why| {
                Cel::Invalid(Error::failed(format!(
                    "composited variable {name:?} fails to evaluate: {why}"
                )))
            });
            if let Some(Cel::Map(all)) = values.last_mut() {
                all.replace(&name.as_str().into(), value);
            }
        }
    }

    /// Evaluates an expression anew after each permission that it asks about. Their cost allows two.
    async fn run_one<'v>(
        &self,
        expression: &'v Expression,
        values: &[Cel<'v>],
        left: &mut Budget,
    ) -> Result<Result<Cel<'v>, Error>, &'static str> {
        loop {
            let mut budget = left.clone();
            let result = offload::attempt(|| {
                budget.clone_from(left);
                expression.run(values, &mut budget)
            })
            .await;
            if let Some(query) = self.decisions.take_pending() {
                let decision = self.authorize(&query).await;
                self.decisions.insert(query, decision);
                continue;
            }
            *left = budget;
            return match result {
                Err(error) if matches!(error.kind(), ErrorKind::OutOfBudget) => Err(OUT_OF_BUDGET),
                result => Ok(result),
            };
        }
    }

    async fn authorize(&self, query: &Query) -> Result<Decision, String> {
        let user = match &query.account {
            None => &self.subject.review.request.identity,
            Some((namespace, _)) if !name::is_label(namespace) => {
                return Err("Invalid service account namespace".into());
            }
            Some((_, name)) if !name::is_subdomain(name) => {
                return Err("Invalid service account name".into());
            }
            Some((namespace, name)) => &Identity {
                name: format!("system:serviceaccount:{namespace}:{name}"),
                groups: vec![
                    "system:serviceaccounts".into(),
                    format!("system:serviceaccounts:{namespace}"),
                ],
                ..Identity::default()
            },
        };
        // Without its malformed selectors, the check is for all objects.
        let is_valid = Selector::parse(&query.labels, &query.fields).is_ok();
        let [labels, fields] =
            [&query.labels, &query.fields].map(|text| if is_valid { &**text } else { "" });
        let info = Info {
            verb: query.verb.to_string(),
            path: query.path.to_string(),
            is_resource: query.path.is_empty(),
            group: query.group.to_string(),
            version: "*".into(),
            resource: query.resource.to_string(),
            subresource: query.subresource.to_string(),
            namespace: query.namespace.to_string(),
            name: query.name.to_string(),
            fields: fields.into(),
            ..Info::default()
        };
        let (decision, error) = self
            .cx
            .decide(&Attributes {
                labels,
                ..Attributes::new(user, &info)
            })
            .await;
        Ok(Decision {
            is_allowed: decision.is_allowed(),
            reason: decision.reason().to_owned(),
            error: error.unwrap_or_default(),
        })
    }
}

/// Returns the variables that the expressions name, directly or through others, in order.
fn needed<'v>(
    variables: &'v Variables,
    expressions: &[&Expression],
) -> Vec<&'v (String, Expression)> {
    let mut open = BTreeSet::from_iter(
        expressions
            .iter()
            .flat_map(|one| one.variables.iter().copied()),
    );
    let mut found = Vec::new();
    while let Some(index) = open.pop_last() {
        open.extend(&variables[index].1.variables);
        found.push(&variables[index]);
    }
    found.reverse();
    found
}
