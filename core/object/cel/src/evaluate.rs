//! Evaluates an expression, and meters it by Kubernetes' model of cost.

use crate::{
    error::{Error, ErrorKind},
    library::{Function, Meter},
    syntax::{Access, Expr, Loop, Node},
    value::{Text, Value},
};
use std::mem;

const LIST_COST: u64 = 10;
const MAP_COST: u64 = 30;
const OBJECT_COST: u64 = 40;
/// The work of any node. Literals and logic cost nothing, but a loop over them must end too.
const NODE_WORK_BYTES: u64 = 32;

type Evaluated<'a> = Result<Value<'a>, Error>;

pub(crate) fn evaluate<'a>(
    root: &'a Node,
    variables: &[Value<'a>],
    meter: &mut Meter,
) -> Evaluated<'a> {
    Evaluator {
        variables,
        meter,
        locals: Vec::new(),
        args: Vec::new(),
    }
    .value(root)
}

struct Evaluator<'a, 'e> {
    variables: &'e [Value<'a>],
    meter: &'e mut Meter,
    locals: Vec<Value<'a>>,
    /// The arguments of the calls in progress.
    args: Vec<Value<'a>>,
}

impl<'a> Evaluator<'a, '_> {
    fn value(&mut self, node: &'a Node) -> Evaluated<'a> {
        self.meter.reserve(NODE_WORK_BYTES)?;
        match &node.expr {
            Expr::Literal(Value::String(text)) => Ok(Value::String(Text::Borrowed(text))),
            Expr::Literal(value) => Ok(value.clone()),
            Expr::Variable(index) => read(self.variables.get(*index), self.meter),
            Expr::Local(slot) => read(self.locals.get(*slot), self.meter),
            Expr::Select(operand, field, access) => self.select(operand, Ok(field), *access),
            Expr::Index(both, access) => self.select(&both[0], Err(&both[1]), *access),
            Expr::And(both) => self.logic(both, false),
            Expr::Or(both) => self.logic(both, true),
            Expr::Conditional(all) => self.branch(all).and_then(|branch| self.inner(branch)),
            Expr::Call {
                function,
                args,
                fixed_cost,
                ..
            } => {
                let base = self.args.len();
                let result = self.call(function, args, *fixed_cost, base);
                self.args.truncate(base);
                result
            }
            Expr::List(items) => self.list(items),
            Expr::Map(entries) => self.map(entries),
            Expr::Object(name, fields) => self.object(name, fields),
            Expr::Loop(own) => {
                let base = self.locals.len();
                let result = self.fold(own, base);
                self.locals.truncate(base);
                result
            }
        }
    }

    fn flag(&mut self, node: &'a Node) -> Result<bool, Error> {
        self.value(node)?
            .as_bool()
            .ok_or_else(Error::no_such_overload)
    }

    fn branch(&mut self, [condition, yes, no]: &'a [Node; 3]) -> Result<&'a Node, Error> {
        Ok(if self.flag(condition)? { yes } else { no })
    }

    /// Evaluates `&&` or `||`. An operand that is `decisive` absorbs an error of the other.
    fn logic(&mut self, operands: &'a [Node; 2], decisive: bool) -> Evaluated<'a> {
        let mut failure = None;
        for operand in operands {
            match self.flag(operand) {
                Ok(flag) if flag == decisive => return Ok(flag.into()),
                Ok(_) => {}
                Err(error) if error.is_fatal() => return Err(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok((!decisive).into()), Err)
    }

    /// Selects a field by its name, or else an entry or item by an expression.
    fn select(
        &mut self,
        from: &'a Node,
        key: Result<&'a str, &'a Node>,
        access: Access,
    ) -> Evaluated<'a> {
        let operand = self.value(from)?;
        let key = key.map(Value::from).or_else(|index| self.inner(index))?;
        let (found, is_optional) = match &operand {
            Value::Optional(None) => (None, true),
            Value::Optional(Some(inner)) => (find(inner, &key, self.meter)?, true),
            plain => (find(plain, &key, self.meter)?, access == Access::Optional),
        };
        let starts_path = !from.is_path() && !matches!(from.expr, Expr::Conditional(_));
        self.meter
            .charge(u64::from(starts_path) + u64::from(found.is_some() || !is_optional))?;
        if access == Access::Presence {
            self.meter.refund();
        }
        match found {
            found if access == Access::Presence => Ok(found.is_some().into()),
            found if is_optional => Ok(Value::optional(found.map(Value::checked).transpose()?)),
            Some(found) => found.checked(),
            None => Err(missing(&operand, &key)),
        }
    }

    /// Evaluates an index or a branch. If that is a path, only its selections have a cost.
    fn inner(&mut self, node: &'a Node) -> Evaluated<'a> {
        let result = self.value(node);
        if node.is_path() && result.is_ok() {
            self.meter.refund();
        }
        result
    }

    fn call(
        &mut self,
        function: &Function,
        args: &'a [Node],
        fixed_cost: Option<u64>,
        base: usize,
    ) -> Evaluated<'a> {
        if let ("or" | "orValue", [first, second]) = (function.name, args) {
            return match self.value(first)? {
                Value::Optional(None) => self.value(second),
                Value::Optional(Some(inner)) if function.name == "orValue" => {
                    Ok(Value::clone(&inner))
                }
                present => Ok(present),
            };
        }
        for arg in args {
            let value = self.value(arg)?;
            // Most functions walk a list to find its length.
            if matches!(value, Value::List(_)) && function.name != "size" {
                let items = value.count(self.meter)?;
                self.meter.reserve(items)?;
            }
            self.args.push(value);
        }
        let charges = self.meter.charges;
        self.meter.is_prepaid = fixed_cost.is_some();
        let mut overloads = function.overloads.iter();
        let result =
            overloads.find_map(|own| (own.call)(&self.args[base..], self.meter).transpose());
        self.meter.is_prepaid = false;
        self.meter
            .charge(fixed_cost.unwrap_or((self.meter.charges == charges).into()))?;
        let result = result.unwrap_or_else(|| Err(no_overload(function, &self.args[base..])))?;
        self.meter.reserve(result.read_work())?;
        result.checked()
    }

    /// Evaluates a member of a literal. An optional one without a value is left out.
    fn member(&mut self, node: &'a Node, is_optional: bool) -> Result<Option<Value<'a>>, Error> {
        let value = self.value(node)?;
        value.measure(self.meter)?;
        match value {
            value if !is_optional => Ok(Some(value)),
            Value::Optional(inner) => Ok(inner.as_deref().cloned()),
            other => Err(Error::failed(format!(
                "cannot initialize an optional entry from a {}",
                other.type_name()
            ))),
        }
    }

    fn list(&mut self, items: &'a [(Node, bool)]) -> Evaluated<'a> {
        self.meter.charge(LIST_COST)?;
        let mut values = Vec::with_capacity(items.len());
        for (item, is_optional) in items {
            values.extend(self.member(item, *is_optional)?);
        }
        Ok(Value::list(values))
    }

    fn map(&mut self, entries: &'a [(Node, Node, bool)]) -> Evaluated<'a> {
        self.meter.charge(MAP_COST)?;
        let mut values = Vec::new();
        for (key, value, is_optional) in entries {
            values.extend(Some(self.value(key)?).zip(self.member(value, *is_optional)?));
        }
        Value::map(values)
    }

    fn object(&mut self, name: &'a str, fields: &'a [(String, Node, bool)]) -> Evaluated<'a> {
        self.meter.charge(OBJECT_COST)?;
        let mut values = Vec::new();
        for (field, value, is_optional) in fields {
            values.extend(Some(&**field).zip(self.member(value, *is_optional)?));
        }
        Ok(Value::object(name, values))
    }

    /// Runs a loop whose accumulator is the local at `base`.
    fn fold(&mut self, own: &'a Loop, base: usize) -> Evaluated<'a> {
        let range = self.value(&own.range)?;
        let before = self.meter.spent;
        let initial = self.value(&own.initial)?;
        if own.repeats_initial {
            if let Value::Optional(Some(_)) = initial {
                self.meter
                    .charge(self.meter.spent.saturating_sub(before + 1))?;
            }
            self.meter.refund();
        }
        self.locals.push(initial);
        let entries: &mut dyn Iterator<Item = (Value<'a>, Value<'a>)> = match &range {
            Value::List(list) if own.has_two_variables => {
                &mut (0..).map(Value::Int).zip(list.iter())
            }
            Value::List(list) => &mut list.iter().map(|item| (item, Value::Null)),
            Value::Map(map) => &mut map.iter(),
            other => {
                return Err(Error::failed(format!(
                    "got '{}', expected iterable type",
                    other.type_name()
                )));
            }
        };
        for (first, second) in entries {
            self.meter.reserve(first.read_work() + second.read_work())?;
            self.locals.truncate(base + 1);
            self.locals.push(first);
            self.locals.extend(own.has_two_variables.then_some(second));
            if deferred(self.value(&own.condition))?.as_bool() == Some(false) {
                break;
            }
            self.locals[base] = deferred(self.step(&own.step, base))?;
        }
        self.locals.truncate(base + 1);
        self.value(&own.result)
    }

    /// Returns the next accumulator. A list or map grows in place, or the loop would be quadratic.
    fn step(&mut self, step: &'a Node, base: usize) -> Evaluated<'a> {
        let args = match (&step.expr, &self.locals[base]) {
            (Expr::Conditional(all), _) => {
                return self.branch(all).and_then(|branch| self.step(branch, base));
            }
            (Expr::Call { args, .. }, Value::List(_) | Value::Map(_)) => args,
            _ => return self.inner(step),
        };
        let added = match &args[..] {
            [_, key, value] => Value::map(Vec::from_iter(
                self.member(key, false)?.zip(self.member(value, false)?),
            ))?,
            [_, added] => self.value(added)?,
            _ => return self.inner(step),
        };
        self.meter.charge(2)?;
        self.meter.reserve(added.size() * NODE_WORK_BYTES)?;
        let mut sum = mem::replace(&mut self.locals[base], Value::Null);
        match (&mut sum, &added) {
            (Value::List(sum), Value::List(added)) => added.iter().for_each(|item| sum.push(item)),
            (Value::Map(sum), Value::Map(added)) => {
                for (key, value) in added.iter() {
                    if !sum.insert(key.clone(), value) {
                        return Err(Error::failed(format!(
                            "insert failed: key {} already exists",
                            shown(&key)
                        )));
                    }
                }
            }
            _ => return Err(Error::no_such_overload()),
        }
        Ok(sum)
    }
}

fn read<'a>(variable: Option<&Value<'a>>, meter: &mut Meter) -> Evaluated<'a> {
    meter.charge(1)?;
    variable
        .ok_or_else(|| Error::failed("no such attribute"))?
        .clone()
        .checked()
}

/// Keeps an error as a value, because a later item can still decide `all` or `exists`.
fn deferred(result: Evaluated<'_>) -> Evaluated<'_> {
    result.or_else(|error| {
        if error.is_fatal() {
            Err(error)
        } else {
            Ok(Value::Invalid(error))
        }
    })
}

fn no_overload(function: &Function, args: &[Value<'_>]) -> Error {
    if !function.name.starts_with(char::is_alphabetic) {
        return Error::no_such_overload();
    }
    let types = Vec::from_iter(args.iter().map(Value::type_name)).join(", ");
    Error::new(
        ErrorKind::NoSuchOverload,
        &format!("no such overload: {}({types})", function.name),
    )
}

fn find<'a>(
    container: &Value<'a>,
    key: &Value<'a>,
    meter: &mut Meter,
) -> Result<Option<Value<'a>>, Error> {
    Ok(match (container, key) {
        (Value::Map(map), key) => map.get(key, meter)?,
        (Value::List(_), Value::Int(..0) | Value::Double(..0.0)) => None,
        (Value::List(list), Value::Int(index)) => list.get(*index as usize, meter)?,
        (Value::List(list), Value::Uint(index)) => list.get(*index as usize, meter)?,
        (Value::List(list), Value::Double(index)) if index.fract() == 0.0 => {
            list.get(*index as usize, meter)?
        }
        (Value::List(_), key) => {
            return Err(Error::failed(format!(
                "unsupported index type '{}' in list",
                key.type_name()
            )));
        }
        _ => None,
    })
}

fn missing(container: &Value<'_>, key: &Value<'_>) -> Error {
    Error::failed(match container {
        Value::List(_) => format!("index out of bounds: {}", shown(key)),
        _ => format!("no such key: {}", shown(key)),
    })
}

fn shown(key: &Value<'_>) -> String {
    match key {
        Value::String(text) => text[..text.floor_char_boundary(1 << 10)].to_owned(),
        Value::Int(number) => number.to_string(),
        Value::Uint(number) => number.to_string(),
        Value::Double(number) => number.to_string(),
        Value::Bool(flag) => flag.to_string(),
        other => other.type_name().to_owned(),
    }
}
