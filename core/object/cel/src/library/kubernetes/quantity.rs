//! Resource quantities.
//!
//! Source: `k8s.io/apiserver/pkg/cel/library/quantity.go`.

use super::{Called, Overloads, convert, converts, entry, get};
use crate::{error::Error, value::Value};
use luthier_apimachinery::quantity;
use std::cmp::Ordering;

const ONE: i128 = 1_000_000_000;
const NANO_SCALE: i64 = -9;

/// A quantity. It is exact up to 10^29.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quantity {
    nano: Option<i128>,
    approximate: f64,
    /// Kubernetes holds it as an integer times 10 to this power, which depends on its form.
    scale: i64,
    /// Whether that integer has 64 bits, and not an arbitrary precision.
    is_compact: bool,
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
                Value::Int(own.compare(&Quantity::exact(0, 0, true)) as i64)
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
    let (scale, fits) = if suffix.ends_with('i') {
        (0, fraction == 0 && whole + exponent <= 14)
    } else {
        (exponent - fraction, whole + fraction <= 18)
    };
    let is_zero = digits.trim_matches(['0', '.']).is_empty();
    Ok(match parsed.checked_nano().or(is_zero.then_some(0)) {
        Some(nano) if fits && scale >= NANO_SCALE => Quantity::exact(nano, scale, true),
        Some(nano) => Quantity::exact(nano, NANO_SCALE, false),
        None => Quantity::huge(
            format!("{number}e{exponent}")
                .parse()
                .map_err(|_| quantity::FORMAT)?,
        ),
    })
}

fn add(args: &[Value<'_>], sign: i8) -> Called<'static> {
    let operands = match args {
        [a, Value::Int(b)] => (
            a.downcast::<Quantity>(),
            Some(Quantity::exact(i128::from(*b) * ONE, 0, true)),
        ),
        [a, b] => (a.downcast(), b.downcast().copied()),
        _ => (None, None),
    };
    let (Some(a), Some(b)) = operands else {
        return Ok(None);
    };
    let is_compact = a.is_compact && b.is_compact;
    let scale = match (a.nano, b.nano) {
        (_, Some(0)) if is_compact => a.scale,
        (Some(0), _) if is_compact => b.scale,
        _ => a.scale.min(b.scale),
    };
    let sum = match a
        .nano
        .and_then(|a| a.checked_add(b.nano?.checked_mul(sign.into())?))
    {
        Some(nano) => Quantity::exact(nano, scale, is_compact),
        None => Quantity::huge(a.approximate + f64::from(sign) * b.approximate),
    };
    Ok(Some(Value::opaque(sum)))
}

impl Quantity {
    fn exact(nano: i128, scale: i64, is_compact: bool) -> Self {
        // Only zero can have a scale whose power overflows.
        let power = |exponent: i64| 10_i128.saturating_pow(exponent.unsigned_abs() as u32);
        let unscaled = nano / power(scale - NANO_SCALE);
        // This rounds twice, as Kubernetes does, so that a rule has the same result at its bound.
        let factor = power(scale) as f64;
        Self {
            nano: Some(nano),
            approximate: unscaled as f64 * if scale < 0 { factor.recip() } else { factor },
            scale,
            is_compact: is_compact && i64::try_from(unscaled).is_ok(),
        }
    }

    fn huge(approximate: f64) -> Self {
        Self {
            nano: None,
            approximate,
            scale: 0,
            is_compact: false,
        }
    }

    fn integer(&self) -> Option<i64> {
        i64::try_from(self.nano? / ONE)
            .ok()
            .filter(|_| self.is_compact && self.scale >= 0)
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
