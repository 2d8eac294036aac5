//! Numbers as Go has them: an int64 if it is written as one, otherwise a float64.

use std::cmp::Ordering;

use luthier_object::tree::{NodeId, Tree};

/// Above this a float64 does not hold every integer.
const MAX_EXACT_FLOAT: f64 = 9_007_199_254_740_991.0;
/// The relative error that a quotient may have and still count as whole.
const QUOTIENT_TOLERANCE: f64 = 1e-9;

/// The value of a number in an object.
#[derive(Clone, Copy, Debug)]
pub(super) enum Number {
    Integer(i64),
    Float(f64),
}

impl Number {
    pub(super) fn read(tree: &Tree, at: NodeId) -> Option<Self> {
        let integer = tree.i64(at).map(Self::Integer);
        integer.or_else(|| tree.f64(at).map(Self::Float))
    }

    pub(super) fn is_integer(self) -> bool {
        match self {
            Self::Integer(_) => true,
            Self::Float(value) => value.fract() == 0.0 && value.abs() <= MAX_EXACT_FLOAT,
        }
    }

    /// Returns whether it is in the range of a type and format.
    pub(super) fn fits(self, of: &str, format: &str) -> bool {
        let value = self.to_f64();
        match (of, format) {
            ("integer", _) if matches!(self, Self::Float(_)) && !self.is_integer() => false,
            ("integer", "int32") => (f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&value),
            ("number", "float") => (value as f32).is_finite(),
            _ => value.is_finite(),
        }
    }

    /// Compares it with a bound, without rounding an integer.
    pub(super) fn compare(self, bound: f64) -> Ordering {
        match self {
            Self::Integer(value) if bound.fract() == 0.0 => i128::from(value).cmp(&(bound as i128)),
            _ => self.to_f64().partial_cmp(&bound).unwrap_or(Ordering::Equal),
        }
    }

    /// Returns whether it is a multiple of a positive factor.
    pub(super) fn is_multiple_of(self, factor: f64) -> bool {
        match self {
            Self::Integer(value) if factor.fract() == 0.0 => {
                i128::from(value).checked_rem(factor as i128) == Some(0)
            }
            _ => {
                let quotient = self.to_f64() / factor;
                quotient.abs() <= MAX_EXACT_FLOAT
                    && (quotient - quotient.round()).abs() <= QUOTIENT_TOLERANCE * quotient.abs()
            }
        }
    }

    fn to_f64(self) -> f64 {
        match self {
            Self::Integer(value) => value as f64,
            Self::Float(value) => value,
        }
    }
}
