//! Parsing and arithmetic for resource quantities.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use std::{iter::Sum, ops::Add};

/// A parsed Kubernetes quantity, such as `500m` or `1.5Gi`, with the API's full precision of one
/// billionth.
///
/// Add quantities first and round last, as Kubernetes does.
///
/// ```
/// use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
/// use luthier_kube::ParsedQuantity;
///
/// let cpu = ParsedQuantity::of(&Quantity("1.5".into())).unwrap();
/// assert_eq!((cpu + ParsedQuantity::milli(250)).to_milli(), 1750);
/// assert_eq!(cpu.to_whole(), 2);
/// ```
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ParsedQuantity(i128);

const NANOS_PER_UNIT: i128 = 1_000_000_000;

impl ParsedQuantity {
    /// Parses a quantity. Returns `None` if it is malformed or out of range.
    pub fn of(quantity: &Quantity) -> Option<Self> {
        parse(quantity.0.trim()).map(Self)
    }

    pub(crate) const fn from_nano(billionths: i128) -> Self {
        Self(billionths)
    }

    /// Creates a quantity from whole units.
    pub const fn whole(units: i64) -> Self {
        Self(units as i128 * NANOS_PER_UNIT)
    }

    /// Creates a quantity from thousandths of a unit.
    pub const fn milli(thousandths: i64) -> Self {
        Self(thousandths as i128 * (NANOS_PER_UNIT / 1000))
    }

    /// Returns the value in whole units, rounded up and clamped to `i64`.
    pub fn to_whole(self) -> i64 {
        div_ceil_clamped(self.0, NANOS_PER_UNIT)
    }

    /// Returns the value in thousandths, such as millicores, rounded up and clamped to `i64`.
    pub fn to_milli(self) -> i64 {
        div_ceil_clamped(self.0, NANOS_PER_UNIT / 1000)
    }

    /// Returns the exact value in billionths.
    pub const fn to_nano(self) -> i128 {
        self.0
    }

    /// Divides by `divisor`, rounding up and clamping to `i64`. Returns `None` unless `divisor` is
    /// positive.
    pub fn in_units_of(self, divisor: Self) -> Option<i64> {
        (divisor.0 > 0).then(|| div_ceil_clamped(self.0, divisor.0))
    }
}

impl Add for ParsedQuantity {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl Sum for ParsedQuantity {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::default(), Add::add)
    }
}

fn div_ceil_clamped(amount: i128, by: i128) -> i64 {
    let rounded = amount.div_euclid(by) + i128::from(amount.rem_euclid(by) != 0);
    let limits = (i128::from(i64::MIN), i128::from(i64::MAX));
    rounded.clamp(limits.0, limits.1) as i64
}

fn parse(text: &str) -> Option<i128> {
    luthier_apimachinery::quantity::parse(text)?.checked_nano()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_quantity_notations_are_parsed() {
        let read = |text: &str| ParsedQuantity::of(&Quantity(text.into()));
        for (text, milli) in [
            ("1", 1_000),
            ("100m", 100),
            ("0.5", 500),
            (".1", 100),
            ("1.5Gi", 1_610_612_736_000),
            ("2e3", 2_000_000),
            ("5k", 5_000_000),
            ("3M", 3_000_000_000),
            ("1n", 1),
            ("1500u", 2),
            ("-1", -1_000),
            ("1Ki", 1_024_000),
            ("12E", i64::MAX),
        ] {
            assert_eq!(
                read(text).map(ParsedQuantity::to_milli),
                Some(milli),
                "{text}"
            );
        }
        for bad in ["", ".", "x", "1x", "1 ", "1.2.3", "Gi", "1e", "1e999"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn sums_round_once() {
        let half = ParsedQuantity::of(&Quantity("500u".into())).unwrap();
        assert_eq!((half + half).to_milli(), 1);
        assert_eq!(half.to_milli(), 1);
    }
}
