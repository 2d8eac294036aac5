//! Expands the macros of the extension libraries. The parser has expanded the standard ones.

use cel::common::ast::{
    CallExpr, ComprehensionExpr, Expr, IdedExpr, ListExpr, LiteralValue, MapExpr,
};

const ACCUMULATOR: &str = "@result";
const LIST: &str = "@list";
pub(super) const OPTIONAL: &str = "@optional";

/// Returns the expansion of a macro's call, or any other expression as it is.
pub(super) fn expand(parsed: IdedExpr, has_bindings: bool) -> Result<Expr, String> {
    let Expr::Call(CallExpr {
        func_name,
        target: Some(target),
        mut args,
    }) = parsed.expr
    else {
        return Ok(parsed.expr);
    };
    let build = Build(parsed.id);
    let expanded = match (&*func_name, args.len()) {
        ("all" | "exists" | "exists_one" | "existsOne", 3)
        | ("transformList" | "transformMap" | "transformMapEntry", 3 | 4) => {
            build.two_variables(&func_name, *target, args)?
        }
        ("optMap" | "optFlatMap" | "sortBy", 2) => build.one_variable(&func_name, *target, args)?,
        ("bind", 3) if has_bindings && target.expr == Expr::Ident("cel".into()) => {
            build.bind(&variable(args.remove(0))?, args.remove(0), args.remove(0))
        }
        _ => {
            return Ok(Expr::Call(CallExpr {
                func_name,
                target: Some(target),
                args,
            }));
        }
    };
    Ok(expanded.expr)
}

fn variable(arg: IdedExpr) -> Result<String, String> {
    match arg.expr {
        Expr::Ident(name) => Ok(name),
        _ => Err("argument must be a simple name".into()),
    }
}

/// A builder of nodes, which all get the position of the macro.
struct Build(u64);

impl Build {
    fn two_variables(
        &self,
        name: &str,
        range: IdedExpr,
        mut args: Vec<IdedExpr>,
    ) -> Result<IdedExpr, String> {
        let (first, second) = (variable(args.remove(0))?, variable(args.remove(0))?);
        if first == second {
            return Err(format!("duplicate variable name: {first}"));
        }
        let body = args.pop().unwrap_or_default();
        let mut filter = args.pop();
        let sum = || self.name(ACCUMULATOR);
        let number = |n: i64| self.node(Expr::Literal(LiteralValue::Int(n.into())));
        let empty_map = self.node(Expr::Map(MapExpr::default()));
        let mut fold = self.fold(range, &first);
        fold.iter_var2 = Some(second);
        (fold.accu_init, fold.loop_step) = match name {
            "all" => {
                fold.loop_cond = self.call("@not_strictly_false", [sum()]);
                (self.flag(true), self.call("_&&_", [sum(), body]))
            }
            "exists" => {
                fold.loop_cond = self.call("@not_strictly_false", [self.call("!_", [sum()])]);
                (self.flag(false), self.call("_||_", [sum(), body]))
            }
            "transformList" => (self.list(None), self.append(body)),
            "transformMap" => (
                empty_map,
                self.call("cel.@mapInsert", [sum(), self.name(&first), body]),
            ),
            "transformMapEntry" => (empty_map, self.call("cel.@mapInsert", [sum(), body])),
            _ => {
                (filter, fold.result) = (Some(body), self.call("_==_", [sum(), number(1)]));
                (number(0), self.call("_+_", [sum(), number(1)]))
            }
        };
        if let Some(filter) = filter {
            fold.loop_step = self.call("_?_:_", [filter, fold.loop_step, sum()]);
        }
        Ok(self.node(Expr::Comprehension(fold)))
    }

    fn one_variable(
        &self,
        name: &str,
        target: IdedExpr,
        mut args: Vec<IdedExpr>,
    ) -> Result<IdedExpr, String> {
        let (variable, body) = (variable(args.remove(0))?, args.remove(0));
        let receiver = if name == "sortBy" { LIST } else { OPTIONAL };
        let method = |name: &str, args| {
            let target = Some(self.name(receiver).into());
            self.node(Expr::Call(CallExpr {
                func_name: name.into(),
                target,
                args,
            }))
        };
        let result = if name == "sortBy" {
            let mut keys = self.fold(self.name(receiver), &variable);
            keys.loop_step = self.append(body);
            method(
                "@sortByAssociatedKeys",
                vec![self.node(Expr::Comprehension(keys))],
            )
        } else {
            let mut mapped = self.bind(&variable, method("value", vec![]), body);
            if name == "optMap" {
                mapped = self.call("optional.of", [mapped]);
            }
            self.call(
                "_?_:_",
                [
                    method("hasValue", vec![]),
                    mapped,
                    self.call("optional.none", []),
                ],
            )
        };
        Ok(self.bind(receiver, target, result))
    }

    /// Returns a loop over all of `range` whose result is its accumulator, at first an empty list.
    fn fold(&self, range: IdedExpr, variable: &str) -> Box<ComprehensionExpr> {
        Box::new(ComprehensionExpr {
            iter_range: range,
            iter_var: variable.into(),
            iter_var2: None,
            accu_var: ACCUMULATOR.into(),
            accu_init: self.list(None),
            loop_cond: self.flag(true),
            loop_step: self.name(ACCUMULATOR),
            result: self.name(ACCUMULATOR),
        })
    }

    /// Gives `value` a name within `body`, as the accumulator of a loop over nothing.
    fn bind(&self, name: &str, value: IdedExpr, body: IdedExpr) -> IdedExpr {
        let mut fold = self.fold(self.list(None), "#unused");
        (fold.accu_var, fold.accu_init) = (name.into(), value);
        (fold.loop_cond, fold.loop_step, fold.result) = (self.flag(false), self.name(name), body);
        self.node(Expr::Comprehension(fold))
    }

    fn append(&self, item: IdedExpr) -> IdedExpr {
        self.call("_+_", [self.name(ACCUMULATOR), self.list(Some(item))])
    }

    fn call<const N: usize>(&self, name: &str, args: [IdedExpr; N]) -> IdedExpr {
        self.node(Expr::Call(CallExpr {
            func_name: name.into(),
            target: None,
            args: args.into(),
        }))
    }

    fn list(&self, item: Option<IdedExpr>) -> IdedExpr {
        self.node(Expr::List(ListExpr::new(Vec::from_iter(item))))
    }

    fn flag(&self, value: bool) -> IdedExpr {
        self.node(Expr::Literal(LiteralValue::Boolean(value.into())))
    }

    fn name(&self, name: &str) -> IdedExpr {
        self.node(Expr::Ident(name.into()))
    }

    fn node(&self, expr: Expr) -> IdedExpr {
        IdedExpr { id: self.0, expr }
    }
}
