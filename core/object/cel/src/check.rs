//! The type checker. It accepts what cel-go accepts, and uses its messages.

mod inference;
mod literals;
mod signature;

use crate::{
    declaration::Declaration,
    declaration::Type,
    error::Issue,
    library::{Function, Meter},
    syntax::{Access, Expr, Loop, Node},
};
use inference::Inference;
use std::sync::Arc;

const INDEX: &str = "list(A), int -> A; map(A, B), A -> B";
const OPTIONAL_INDEX: &str = "list(A), int -> optional_type(A); map(A, B), A -> optional_type(B)";
const INDEX_OF_OPTIONAL: &str = "optional_type(list(A)), int -> optional_type(A); \
                                 optional_type(map(A, B)), A -> optional_type(B)";

/// Returns the type of each node, by its ID.
pub(crate) fn check(
    root: &Node,
    variables: &[(String, Arc<Declaration>)],
    has_patch_types: bool,
) -> Result<Vec<Type>, Vec<Issue>> {
    let mut checker = Checker {
        variables,
        has_patch_types,
        ..Checker::default()
    };
    checker.node(root);
    let types = Vec::from_iter(checker.types.iter().map(|of| checker.inference.finish(of)));
    if checker.issues.is_empty() {
        checker.literals(&types);
    }
    if checker.issues.is_empty() {
        Ok(types)
    } else {
        Err(checker.issues)
    }
}

#[derive(Default)]
struct Checker<'a> {
    variables: &'a [(String, Arc<Declaration>)],
    has_patch_types: bool,
    locals: Vec<Type>,
    types: Vec<Type>,
    inference: Inference,
    issues: Vec<Issue>,
    /// Whether this is within a call of `format`, whose arguments may differ in type.
    is_in_format: bool,
    /// The members of each list or map literal. They must end up with one type.
    uniform: Vec<Vec<(&'a Node, Type)>>,
    calls: Vec<(&'a Function, &'a [Node])>,
}

impl<'a> Checker<'a> {
    fn node(&mut self, node: &'a Node) -> Type {
        let of = match &node.expr {
            Expr::Literal(value) => signature::simple(value.type_name()).unwrap_or(Type::Dyn),
            Expr::Variable(index) => self.variables[*index].1.cel_type(),
            Expr::Local(index) => self.locals[*index].clone(),
            Expr::Select(operand, field, access) => self.select(node, operand, field, *access),
            Expr::Index(both, Access::Optional) => self.call(
                node,
                "_[?_]",
                &[OPTIONAL_INDEX, INDEX_OF_OPTIONAL],
                false,
                &both[..],
            ),
            Expr::Index(both, _) => {
                self.call(node, "_[_]", &[INDEX, INDEX_OF_OPTIONAL], false, &both[..])
            }
            Expr::And(both) | Expr::Or(both) => {
                both.iter()
                    .for_each(|operand| self.expect(operand, &Type::Bool));
                Type::Bool
            }
            Expr::Conditional(all) => {
                self.call(node, "_?_:_", &["bool, A, A -> A"], false, &all[..])
            }
            Expr::Call { function, .. }
                if function.name == "jsonpatch.escapeKey" && !self.has_patch_types =>
            {
                self.fail(
                    node,
                    "undeclared reference to 'jsonpatch' (in container '')".into(),
                )
            }
            Expr::Call {
                function,
                is_method,
                args,
                ..
            } => {
                let signatures =
                    Vec::from_iter(function.overloads.iter().map(|own| own.signatures));
                let outer = self.is_in_format;
                self.calls.push((function, args));
                self.is_in_format |= function.name == "format";
                let result = self.call(node, function.name, &signatures, *is_method, args);
                self.is_in_format = outer;
                result
            }
            Expr::List(items) => Type::list(
                self.members(&mut items.iter().map(|(item, is_optional)| (item, *is_optional))),
            ),
            Expr::Map(entries) => {
                let keys = self.members(&mut entries.iter().map(|(key, ..)| (key, false)));
                Type::map(
                    keys,
                    self.members(
                        &mut entries
                            .iter()
                            .map(|(_, value, is_optional)| (value, *is_optional)),
                    ),
                )
            }
            Expr::Object(name, fields) => self.object(node, name, fields),
            Expr::Loop(own) => self.comprehension(own),
        };
        let of = self.inference.resolve(&of);
        self.types
            .resize(self.types.len().max(node.id + 1), Type::Dyn);
        self.types[node.id] = of.clone();
        of
    }

    /// Records a fault, and returns a type that causes no further one.
    fn fail(&mut self, node: &Node, message: String) -> Type {
        self.issues.push(Issue {
            offset: node.offset,
            message,
        });
        Type::Dyn
    }

    fn mismatch(&mut self, node: &Node, wanted: &Type, found: &Type) -> Type {
        self.fail(
            node,
            format!("expected type '{wanted}' but found '{found}'"),
        )
    }

    fn expect(&mut self, node: &'a Node, wanted: &Type) {
        let found = self.node(node);
        if !self.inference.fits(wanted, &found) {
            self.mismatch(node, wanted, &found);
        }
    }

    fn select(&mut self, node: &Node, operand: &'a Node, field: &str, access: Access) -> Type {
        let (target, is_optional) = match self.node(operand) {
            Type::Optional(inner) => (Type::clone(&inner), true),
            other => (other, access == Access::Optional),
        };
        let result = match &target {
            Type::Map(_, values) => Type::clone(values),
            Type::Object(declaration) => self.field(node, declaration, field),
            _ if self.is_dynamic(&target) => Type::Dyn,
            _ => self.fail(
                node,
                format!("type '{target}' does not support field selection"),
            ),
        };
        match access {
            Access::Presence => Type::Bool,
            _ if is_optional => Type::Optional(result.into()),
            _ => result,
        }
    }

    /// Returns whether a type is left to evaluation. A parameter is from now on.
    fn is_dynamic(&mut self, of: &Type) -> bool {
        matches!(of, Type::Dyn | Type::Any | Type::Parameter(_))
            && self.inference.fits(&Type::Dyn, of)
    }

    fn field(&mut self, node: &Node, object: &Declaration, name: &str) -> Type {
        match object.field(name).filter(|(_, of)| of.is_typed()) {
            Some((_, of)) => of.cel_type(),
            None if is_configuration(object.name()) => Type::Dyn,
            None => self.fail(node, format!("undefined field '{name}'")),
        }
    }

    fn call(
        &mut self,
        node: &Node,
        name: &str,
        signatures: &[&'static str],
        is_method: bool,
        args: &'a [Node],
    ) -> Type {
        let given = Vec::from_iter(args.iter().map(|arg| self.node(arg)));
        let mut result = None;
        for text in signatures {
            for (wanted, returned) in signature::read(text, is_method, self.inference.next) {
                self.inference.next += signature::PARAMETERS;
                if self.inference.accepts(&given, &wanted) {
                    let returned = self.inference.resolve(&returned);
                    result = Some(if result.is_none_or(|earlier| earlier == returned) {
                        returned
                    } else {
                        Type::Dyn
                    });
                }
            }
        }
        result.unwrap_or_else(|| {
            let mut names = given.iter().map(|of| self.inference.finish(of).to_string());
            let target = if is_method {
                names.next().unwrap_or_default() + "."
            } else {
                String::new()
            };
            let rest = Vec::from_iter(names).join(", ");
            self.fail(
                node,
                format!("found no matching overload for '{name}' applied to '{target}({rest})'"),
            )
        })
    }

    /// Returns the type of a literal's item, value or field, which is unwrapped if it is optional.
    fn member(&mut self, node: &'a Node, is_optional: bool) -> Type {
        match (self.node(node), is_optional) {
            (Type::Optional(inner), true) => Type::clone(&inner),
            (of, false) | (of @ (Type::Dyn | Type::Any), true) => of,
            (of, true) => self.mismatch(node, &Type::Optional(of.clone().into()), &of),
        }
    }

    fn members(&mut self, nodes: &mut dyn Iterator<Item = (&'a Node, bool)>) -> Type {
        let members =
            Vec::from_iter(nodes.map(|(node, is_optional)| (node, self.member(node, is_optional))));
        let mut joined = None;
        for (_, of) in &members {
            joined = Some(self.inference.join(joined, of.clone()));
        }
        if !self.is_in_format && members.len() > 1 {
            self.uniform.push(members);
        }
        joined.unwrap_or_else(|| self.inference.fresh())
    }

    fn object(&mut self, node: &Node, name: &str, fields: &'a [(String, Node, bool)]) -> Type {
        let declaration = if self.has_patch_types && is_configuration(name) {
            Declaration::object(name, &[])
        } else if self.has_patch_types && name == "JSONPatch" {
            Declaration::object(
                name,
                &[
                    ("op", Type::String),
                    ("from", Type::String),
                    ("path", Type::String),
                    ("value", Type::Dyn),
                ],
            )
        } else {
            return self.fail(
                node,
                format!("undeclared reference to '{name}' (in container '')"),
            );
        };
        for (field, value, is_optional) in fields {
            let found = self.member(value, *is_optional);
            let wanted = self.field(value, &declaration, field);
            if !self.inference.fits(&wanted, &found) {
                self.fail(value, format!("expected type of field '{field}' is '{wanted}' but provided type is '{found}'"));
            }
        }
        Type::Object(declaration)
    }

    fn comprehension(&mut self, own: &'a Loop) -> Type {
        let range = self.node(&own.range);
        let accumulator = self.node(&own.initial);
        let depth = self.locals.len();
        let (first, second) = match &range {
            Type::List(items) if own.has_two_variables => (Type::Int, Type::clone(items)),
            Type::List(items) => (Type::clone(items), Type::Dyn),
            Type::Map(keys, values) => (Type::clone(keys), Type::clone(values)),
            _ if self.is_dynamic(&range) => (Type::Dyn, Type::Dyn),
            _ => {
                let why = "cannot be range of a comprehension (must be list, map, or dynamic)";
                (
                    self.fail(&own.range, format!("expression of type '{range}' {why}")),
                    Type::Dyn,
                )
            }
        };
        self.locals.extend([accumulator.clone(), first]);
        self.locals.extend(own.has_two_variables.then_some(second));
        self.expect(&own.condition, &Type::Bool);
        self.expect(&own.step, &accumulator);
        self.locals.truncate(depth + 1);
        let result = self.node(&own.result);
        self.locals.truncate(depth);
        result
    }

    /// Checks the literals of an expression whose types are all known.
    fn literals(&mut self, types: &[Type]) {
        for members in std::mem::take(&mut self.uniform) {
            let first = self.inference.finish(&members[0].1);
            let mut all = members
                .iter()
                .map(|(node, of)| (node, self.inference.finish(of)));
            if let Some((node, other)) = all.find(|(_, of)| *of != first) {
                self.mismatch(node, &first, &other);
            }
        }
        let fault = Meter::compiling(|meter| {
            self.calls
                .iter()
                .find_map(|(function, args)| literals::fault(function, args, types, meter))
        });
        self.issues.extend(fault);
    }
}

/// Returns whether a type is an apply configuration or a part of one, which can have any field.
fn is_configuration(name: &str) -> bool {
    name == "Object" || name.starts_with("Object.")
}

#[cfg(test)]
mod tests;
