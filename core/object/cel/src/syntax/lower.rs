//! Parses an expression with the `cel` crate, and resolves its names.

use super::{Access, Expr, Loop, Node, macros};
use crate::{
    declaration::Declaration,
    error::Issue,
    library::{self, kubernetes},
    value::{Text, Value},
};
use cel::{
    common::ast::{self, CallExpr, EntryExpr, IdedExpr, LiteralValue, SourceInfo},
    parser::{ParseErrors, Parser, PrattParser, pratt_parser::Lexer},
};
use std::sync::Arc;

/// The longest source, as in cel-go.
const MAX_SOURCE_CHARS: usize = 100_000;
/// The deepest expression. Checking and evaluation recurse.
const MAX_DEPTH: usize = 100;
/// The longest chain of operators and brackets that is parsed. The parser builds a chain without
/// recursion, but clones and drops it recursively.
const MAX_CHAIN_TOKENS: usize = 4 * MAX_DEPTH;
/// The bounds within which positions are found. Only the generated parser keeps them, and it needs
/// far more time and stack.
const MAX_POSITIONED_BYTES: usize = 4 << 10;
const MAX_POSITIONED_DEPTH: u16 = 16;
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
    check_size(source).map_err(|message| vec![Issue { offset: 0, message }])?;
    let parser = PrattParser::new().enable_optional_syntax(true);
    let parsed = parser
        .parse(source)
        .map_err(|errors| issues(source, errors))?;
    let positioned = (with_positions && source.len() <= MAX_POSITIONED_BYTES).then(|| {
        let parser = Parser::new().enable_optional_syntax(true);
        parser
            .max_recursion_depth(MAX_POSITIONED_DEPTH)
            .parse_with_source_info(source)
            .ok()
    });
    let (parsed, positions) = positioned
        .flatten()
        .unwrap_or((parsed, SourceInfo::default()));
    let mut lowering = Lowering {
        variables,
        has_bindings,
        positions,
        locals: Vec::new(),
        nodes: 0,
        depth: 0,
    };
    lowering.node(parsed).map_err(|issue| vec![issue])
}

fn issues(source: &str, errors: ParseErrors) -> Vec<Issue> {
    let issues = errors.errors.into_iter().map(|error| {
        let [line, column] =
            [error.pos.0, error.pos.1].map(|n| usize::try_from(n - 1).unwrap_or(0));
        let start: usize = source.split_inclusive('\n').take(line).map(str::len).sum();
        Issue {
            offset: start + column,
            message: error.msg,
        }
    });
    issues.collect()
}

fn too_deep() -> String {
    format!("expression recursion limit exceeded: {MAX_DEPTH}")
}

fn check_size(source: &str) -> Result<(), String> {
    let size = source.chars().count();
    if size > MAX_SOURCE_CHARS {
        return Err(format!(
            "expression code point size exceeds limit: size: {size}, limit {MAX_SOURCE_CHARS}"
        ));
    }
    // For each open bracket: the operators of the current term, its deepest operand, and the depth
    // of the deepest term so far.
    let (mut lexer, mut outer, mut level) = (Lexer::new(source), Vec::new(), (0, 0, 0));
    for _ in 0..size {
        let token = lexer.lex();
        match source.get(token.start..token.end).unwrap_or_default() {
            "" if token.start >= source.len() => break,
            "(" | "[" | "{" => outer.push(std::mem::take(&mut level)),
            ")" | "]" | "}" => {
                let (operators, operand, deepest) = outer.pop().unwrap_or_default();
                level = (operators + 1, level.2.max(operand), deepest);
            }
            // The parser balances chains of these.
            "," | "&&" | "||" => level = (0, 0, level.2),
            "." | "+" | "-" | "*" | "/" | "%" | "!" | "?" | "<" | "<=" | ">" | ">=" | "=="
            | "!=" | "in" => level.0 += 1,
            _ => {}
        }
        level.2 = level.2.max(level.0 + level.1);
        if level.2 + outer.len() > MAX_CHAIN_TOKENS {
            return Err(too_deep());
        }
    }
    Ok(())
}

struct Lowering<'a> {
    variables: &'a Variables,
    has_bindings: bool,
    positions: SourceInfo,
    locals: Vec<String>,
    nodes: usize,
    depth: usize,
}

impl Lowering<'_> {
    fn node(&mut self, parsed: IdedExpr) -> Lowered<Node> {
        let offset = self
            .positions
            .offset_for(parsed.id)
            .map_or(0, |(start, _)| start as usize);
        let (id, issue) = (self.nodes, |message| Issue { offset, message });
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
            ast::Expr::Ident(name) => Err(undeclared(&name, offset)),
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
        let (is_method, mut args) = (call.target.is_some(), Vec::new());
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
        let (base, has_two_variables) = (self.locals.len(), parsed.iter_var2.is_some());
        self.locals.extend([parsed.accu_var, parsed.iter_var]);
        self.locals.extend(parsed.iter_var2);
        let (condition, step) = (self.node(parsed.loop_cond)?, self.node(parsed.loop_step)?);
        self.locals.truncate(base + 1);
        let result = self.node(parsed.result)?;
        self.locals.truncate(base);
        Ok(Expr::Loop(Box::new(Loop {
            range,
            has_two_variables,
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
                    entries.push((self.node(own.key)?, self.node(own.value)?, own.optional))
                }
                EntryExpr::StructField(own) => {
                    fields.push((own.field, self.node(own.value)?, own.optional))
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
