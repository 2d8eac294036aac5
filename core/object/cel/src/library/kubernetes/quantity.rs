//! Resource quantities.

use super::{Called, Overloads, convert, converts, entry, get};
use crate::{error::Error, value::Value};
use luthier_apimachinery::quantity;
use std::cmp::Ordering;

const ONE: i128 = 1_000_000_000;

/// A quantity. It is exact up to 10^29.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quantity {
    nano: Option<i128>,
    approximate: f64,
    /// Whether Kubernetes holds it as an integer. That depends on its form: `1000m` is none.
    is_integral: bool,
}

opaque!(Quantity, "kubernetes.Quantity");

const ARITHMETIC: &str = ".kubernetes.Quantity, kubernetes.Quantity -> kubernetes.Quantity; .kubernetes.Quantity, int -> kubernetes.Quantity";

pub(super) const FUNCTIONS: &[Overloads] = &[
    entry(
        "quantity",
        "string -> kubernetes.Quantity",
        |args, meter| convert(args, meter, parse),
    ),
    entry("isQuantity", "string -> bool", |args, meter| {
        converts(args, meter, parse)
    }),
    // Kubernetes documents a method and implements a function.
    entry(
        "sign",
        "kubernetes.Quantity -> int; .kubernetes.Quantity -> int",
        |args, _| {
            get(args, |own: &Quantity| {
                Value::Int(own.compare(&Quantity::exact(0, true)) as i64)
            })
        },
    ),
    entry(
        "asApproximateFloat",
        ".kubernetes.Quantity -> double",
        |args, _| get(args, |own: &Quantity| Value::Double(own.approximate)),
    ),
    entry("isInteger", ".kubernetes.Quantity -> bool", |args, _| {
        get(args, |own: &Quantity| own.integer().is_some().into())
    }),
    entry("asInteger", ".kubernetes.Quantity -> int", |args, _| {
        get(args, |own: &Quantity| {
            own.integer().map_or_else(
                || Value::Invalid(Error::failed("cannot convert value to integer")),
                Value::Int,
            )
        })
    }),
    entry("add", ARITHMETIC, |args, _| add(args, 1)),
    entry("sub", ARITHMETIC, |args, _| add(args, -1)),
];

pub(crate) fn parse(text: &str) -> Result<Quantity, String> {
    let Some(parsed) = quantity::parse(text) else {
        return Err(quantity::canonicalize(text)
            .err()
            .map(|why| why.to_string())
            .unwrap_or_default());
    };
    let (number, suffix) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let digits = number.trim_start_matches(['+', '-', '0']);
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let exponent: i32 = suffix
        .get(1..)
        .and_then(|digits| digits.parse().ok())
        .unwrap_or_else(|| {
            let unit = quantity::parse(&format!("1{suffix}")).map_or(ONE, |unit| unit.nano());
            unit.ilog10() as i32 - 9
        });
    let (whole, fraction, exponent) = (
        whole.len().max(1) as i64,
        fraction.len() as i64,
        i64::from(exponent),
    );
    let is_integral = match suffix.ends_with('i') {
        true => fraction == 0 && whole + exponent <= 14,
        false => fraction <= exponent && whole + fraction <= 18,
    };
    Ok(match parsed.checked_nano() {
        Some(nano) => Quantity::exact(nano, is_integral),
        None => {
            let approximate = format!("{number}e{exponent}")
                .parse()
                .map_err(|_| quantity::FORMAT)?;
            Quantity {
                nano: None,
                approximate,
                is_integral: false,
            }
        }
    })
}

fn add(args: &[Value<'_>], sign: i8) -> Called<'static> {
    let operands = match args {
        [a, Value::Int(b)] => (
            a.downcast::<Quantity>(),
            Some(Quantity::exact(i128::from(*b) * ONE, true)),
        ),
        [a, b] => (a.downcast(), b.downcast().copied()),
        _ => (None, None),
    };
    let (Some(a), Some(b)) = operands else {
        return Ok(None);
    };
    let sum = match a
        .nano
        .and_then(|a| a.checked_add(b.nano?.checked_mul(sign.into())?))
    {
        Some(nano) => Quantity::exact(nano, a.is_integral && b.is_integral),
        None => Quantity {
            nano: None,
            approximate: a.approximate + f64::from(sign) * b.approximate,
            is_integral: false,
        },
    };
    Ok(Some(Value::opaque(sum)))
}

impl Quantity {
    fn exact(nano: i128, is_integral: bool) -> Self {
        let approximate = if nano % ONE == 0 {
            (nano / ONE) as f64
        } else {
            nano as f64 / ONE as f64
        };
        Self {
            nano: Some(nano),
            approximate,
            is_integral,
        }
    }

    fn integer(&self) -> Option<i64> {
        i64::try_from(self.nano? / ONE)
            .ok()
            .filter(|_| self.is_integral)
    }

    pub(super) fn compare(&self, other: &Self) -> Ordering {
        match (self.nano, other.nano) {
            (Some(a), Some(b)) => a.cmp(&b),
            _ => self.approximate.total_cmp(&other.approximate),
        }
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.compare(other).is_eq()
    }
}
