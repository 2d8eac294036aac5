//! Resolves the names of a parsed expression.

use super::{
    Access, Expr, Loop, Node, macros,
    source::{self, MAX_DEPTH, Positions, too_deep},
};
use crate::{
    declaration::Declaration,
    error::Issue,
    library::{self, kubernetes},
    value::{Text, Value},
};
use cel::common::ast::{self, CallExpr, EntryExpr, IdedExpr, LiteralValue};
use std::sync::Arc;

const TYPE_NAMES: &str = "bool bytes double int list map null_type optional_type string type uint \
                          google.protobuf.Duration google.protobuf.Timestamp";

type Variables = [(String, Arc<Declaration>)];
type Lowered<T> = Result<T, Issue>;

/// Parses `source`. Without `with_positions`, every node has the offset 0.
pub(crate) fn parse(
    source: &str,
    variables: &Variables,
    has_bindings: bool,
    with_positions: bool,
) -> Result<Node, Vec<Issue>> {
    let parsed = source::parse(source)?;
    let mut lowering = Lowering {
        variables,
        has_bindings,
        positions: with_positions.then(|| Positions::new(source)),
        undeclared: Vec::new(),
        locals: Vec::new(),
        nodes: 0,
        depth: 0,
    };
    match lowering.node(parsed) {
        Ok(root) if lowering.undeclared.is_empty() => Ok(root),
        other => Err(lowering.undeclared.into_iter().chain(other.err()).collect()),
    }
}

struct Lowering<'a> {
    variables: &'a Variables,
    has_bindings: bool,
    positions: Option<Positions<'a>>,
    undeclared: Vec<Issue>,
    locals: Vec<String>,
    nodes: usize,
    depth: usize,
}

impl Lowering<'_> {
    fn node(&mut self, parsed: IdedExpr) -> Lowered<Node> {
        let offset = self
            .positions
            .as_ref()
            .map_or(0, |positions| positions.offset(parsed.id));
        let id = self.nodes;
        let issue = |message| Issue { offset, message };
        (self.nodes, self.depth) = (id + 1, self.depth + 1);
        if self.depth > MAX_DEPTH {
            return Err(issue(too_deep()));
        }
        let expr = match self.resolve(&parsed) {
            Some(named) => named,
            None => self.expr(
                macros::expand(parsed, self.has_bindings).map_err(issue)?,
                offset,
            )?,
        };
        self.depth -= 1;
        Ok(Node { id, offset, expr })
    }

    fn expr(&mut self, parsed: ast::Expr, offset: usize) -> Lowered<Expr> {
        match parsed {
            ast::Expr::Literal(value) => Ok(Expr::Literal(literal(&value))),
            ast::Expr::Select(select) => {
                let access = if select.test {
                    Access::Presence
                } else {
                    Access::Plain
                };
                Ok(Expr::Select(
                    self.node(*select.operand)?.into(),
                    select.field,
                    access,
                ))
            }
            ast::Expr::Call(call) => self.call(call, offset),
            ast::Expr::Comprehension(parsed) => self.comprehension(*parsed),
            ast::Expr::List(list) => {
                let mut items = Vec::new();
                for (index, item) in list.elements.into_iter().enumerate() {
                    items.push((
                        self.node(item)?,
                        list.optional_indices.binary_search(&index).is_ok(),
                    ));
                }
                Ok(Expr::List(items))
            }
            ast::Expr::Map(map) => self.entries(None, map.entries),
            ast::Expr::Struct(object) => self.entries(Some(object.type_name), object.entries),
            ast::Expr::Ident(name) => {
                self.undeclared.push(undeclared(&name, offset));
                Ok(Expr::Literal(Value::Null))
            }
            ast::Expr::Unspecified => Err(Issue {
                offset,
                message: "expected an expression".into(),
            }),
        }
    }

    /// Resolves the name of a variable or a type, which may have dots.
    fn resolve(&self, parsed: &IdedExpr) -> Option<Expr> {
        let name = qualified_name(parsed)?;
        let root = name.split('.').next()?;
        if let Some(slot) = self.locals.iter().rposition(|local| local == root) {
            return (root == name).then_some(Expr::Local(slot));
        }
        let name = name.trim_start_matches('.');
        if let Some(index) = self.variables.iter().rposition(|(other, _)| other == name) {
            return Some(Expr::Variable(index));
        }
        let mut types = TYPE_NAMES
            .split(' ')
            .chain(kubernetes::TYPE_NAMES.iter().copied());
        let found = types.find(|other| *other == name)?;
        Some(Expr::Literal(Value::Type(Text::Borrowed(found))))
    }

    fn call(&mut self, mut call: CallExpr, offset: usize) -> Lowered<Expr> {
        let namespace = call.target.as_deref().and_then(qualified_name);
        let qualified = namespace.map(|namespace| format!("{namespace}.{}", call.func_name));
        if let Some(name) = qualified.filter(|name| library::function(name).is_some()) {
            (call.func_name, call.target) = (name, None);
        }
        let is_method = call.target.is_some();
        let mut args = Vec::new();
        for arg in call
            .target
            .map(|target| *target)
            .into_iter()
            .chain(call.args)
        {
            args.push(self.node(arg)?);
        }
        operation(call.func_name.trim_start_matches('.'), is_method, args)
            .ok_or_else(|| undeclared(&call.func_name, offset))
    }

    fn comprehension(&mut self, parsed: ast::ComprehensionExpr) -> Lowered<Expr> {
        let (range, initial) = (self.node(parsed.iter_range)?, self.node(parsed.accu_init)?);
        let base = self.locals.len();
        let has_two_variables = parsed.iter_var2.is_some();
        let repeats_initial = parsed.accu_var == macros::OPTIONAL;
        self.locals.extend([parsed.accu_var, parsed.iter_var]);
        self.locals.extend(parsed.iter_var2);
        let (condition, step) = (self.node(parsed.loop_cond)?, self.node(parsed.loop_step)?);
        self.locals.truncate(base + 1);
        let result = self.node(parsed.result)?;
        self.locals.truncate(base);
        Ok(Expr::Loop(Box::new(Loop {
            range,
            has_two_variables,
            repeats_initial,
            initial,
            condition,
            step,
            result,
        })))
    }

    fn entries(
        &mut self,
        type_name: Option<String>,
        parsed: Vec<ast::IdedEntryExpr>,
    ) -> Lowered<Expr> {
        let (mut entries, mut fields) = (Vec::new(), Vec::new());
        for entry in parsed {
            match entry.expr {
                EntryExpr::MapEntry(own) => {
                    entries.push((self.node(own.key)?, self.node(own.value)?, own.optional));
                }
                EntryExpr::StructField(own) => {
                    fields.push((own.field, self.node(own.value)?, own.optional));
                }
            }
        }
        Ok(type_name.map_or(Expr::Map(entries), |name| Expr::Object(name, fields)))
    }
}

fn operation(name: &str, is_method: bool, mut args: Vec<Node>) -> Option<Expr> {
    Some(match name {
        "_&&_" => Expr::And(args.try_into().ok()?),
        "_||_" => Expr::Or(args.try_into().ok()?),
        "_?_:_" => Expr::Conditional(args.try_into().ok()?),
        "_[_]" => Expr::Index(args.try_into().ok()?, Access::Plain),
        "_[?_]" => Expr::Index(args.try_into().ok()?, Access::Optional),
        "_?._" => match args.pop()?.expr {
            Expr::Literal(field) => Expr::Select(
                args.pop()?.into(),
                field.as_str()?.to_owned(),
                Access::Optional,
            ),
            _ => return None,
        },
        _ => Expr::Call {
            function: library::function(name)?,
            fixed_cost: None,
            is_method,
            args,
        },
    })
}

fn undeclared(name: &str, offset: usize) -> Issue {
    Issue {
        offset,
        message: format!("undeclared reference to '{name}' (in container '')"),
    }
}

fn qualified_name(parsed: &IdedExpr) -> Option<String> {
    match &parsed.expr {
        ast::Expr::Ident(name) => Some(name.clone()),
        ast::Expr::Select(select) if !select.test => {
            Some(qualified_name(&select.operand)? + "." + &select.field)
        }
        _ => None,
    }
}

fn literal(value: &LiteralValue) -> Value<'static> {
    match value {
        LiteralValue::Boolean(value) => Value::Bool(**value),
        LiteralValue::Bytes(value) => Value::Bytes(value.inner().into()),
        LiteralValue::Double(value) => Value::Double(**value),
        LiteralValue::Int(value) => Value::Int(**value),
        LiteralValue::Null => Value::Null,
        LiteralValue::String(value) => value.inner().to_owned().into(),
        LiteralValue::UInt(value) => Value::Uint(**value),
    }
}
