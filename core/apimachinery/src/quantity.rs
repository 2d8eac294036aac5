//! Resource quantities such as `100m` and `2Gi`, parsed and canonicalized as Kubernetes does.
//!
//! ```
//! use luthier_apimachinery::quantity;
//!
//! assert_eq!(quantity::canonicalize("1024Mi")?, "1Gi");
//! assert_eq!(quantity::parse("250m").map(|q| q.nano()), Some(250_000_000));
//! # Ok::<(), luthier_apimachinery::Error>(())
//! ```
//!
//! Source: `k8s.io/apimachinery/pkg/api/resource/quantity.go`.

use crate::{Error, ErrorKind};
use std::borrow::Cow;

/// The message for text that does not have the form of a quantity.
pub const FORMAT: &str =
    "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'";
const NUMERIC: &str = "unable to parse numeric part of quantity";
const SUFFIX: &str = "unable to parse quantity's suffix";
/// The largest power of ten in a quantity. Readers with exact arithmetic would compute every digit.
const MAX_EXPONENT: i64 = 1000;

/// A quantity: `value` times ten to the power of `scale`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quantity {
    value: i128,
    scale: i32,
    style: Style,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Style {
    Decimal,
    Exponent,
    Binary,
}

const DECIMAL: [(&str, i32); 10] = [
    ("n", -9),
    ("u", -6),
    ("m", -3),
    ("", 0),
    ("k", 3),
    ("M", 6),
    ("G", 9),
    ("T", 12),
    ("P", 15),
    ("E", 18),
];
const BINARY: [(&str, u32); 6] = [
    ("Ki", 10),
    ("Mi", 20),
    ("Gi", 30),
    ("Ti", 40),
    ("Pi", 50),
    ("Ei", 60),
];

/// Returns a quantity in canonical form.
///
/// # Errors
///
/// If the text is not a quantity, or its exponent exceeds 1000.
pub fn canonicalize(text: &str) -> Result<Cow<'_, str>, Error> {
    let (quantity, is_canonical) = read(text)?;
    Ok(if is_canonical {
        Cow::Borrowed(text)
    } else {
        Cow::Owned(quantity.to_string())
    })
}

/// Parses a quantity for arithmetic. Returns `None` where [`canonicalize`] returns an error.
pub fn parse(text: &str) -> Option<Quantity> {
    read(text).ok().map(|(quantity, _)| quantity)
}

/// Returns a quantity in canonical form, rounded up to thousandths, as resource lists store it.
///
/// Returns `None` if the text needs no rounding or is not a quantity.
pub fn rounded(text: &str) -> Option<String> {
    let (mut quantity, _) = read(text).ok()?;
    if quantity.scale >= -3 {
        return None;
    }
    quantity.round_up(-3);
    Some(quantity.to_string())
}

/// Parses a quantity, and returns whether its text can be kept unchanged.
fn read(text: &str) -> Result<(Quantity, bool), Error> {
    let invalid = |message: &str| Error::new(ErrorKind::Quantity, text, message);
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let end = unsigned
        .find(|c: char| c != '.' && !c.is_ascii_digit())
        .unwrap_or(unsigned.len());
    let (number, suffix) = unsigned.split_at(end);
    let letters = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
    let exponent = letters.strip_prefix(['+', '-']).unwrap_or(letters);
    if text.is_empty() || number.is_empty() || !exponent.bytes().all(|b| b.is_ascii_digit()) {
        return Err(invalid(FORMAT));
    }
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() {
        return Err(invalid(FORMAT));
    }
    if fraction.contains('.') {
        return Err(invalid(NUMERIC));
    }
    let (scale, binary, style) = interpret(suffix).ok_or_else(|| invalid(SUFFIX))?;
    let whole = whole.trim_start_matches('0');
    let whole = if whole.is_empty() { "0" } else { whole };
    let digits = format!("{whole}{fraction}");
    let value: i128 = digits
        .get(..30)
        .unwrap_or(&digits)
        .parse()
        .map_err(|_| invalid(NUMERIC))?;
    let lost = digits.len().saturating_sub(30) as i64;
    let scale = i64::from(scale) - fraction.len() as i64 + lost;
    if scale > MAX_EXPONENT {
        let mut error = invalid(&format!(
            "quantity's exponent is too large, limit is {MAX_EXPONENT}"
        ));
        error.is_limit = true;
        return Err(error);
    }
    let mut quantity = Quantity {
        value,
        // All that is smaller is rounded up to the same amount.
        scale: scale.max(-MAX_EXPONENT) as i32,
        style,
    };
    if binary > 0 {
        quantity.value = quantity.value.saturating_mul(1 << binary);
    }
    let is_exact = quantity.scale >= -9;
    quantity.round_up(-9);
    let max = i128::from(i64::MAX);
    if style == Style::Binary && quantity.nano() > max * 1_000_000_000 {
        (quantity.value, quantity.scale) = (max, 0);
    }
    let canonical = match style {
        Style::Binary => fraction.is_empty() && value & 7 != 0,
        _ => quantity.scale % 3 == 0 && !digits.ends_with("000") && !digits.starts_with('0'),
    };
    if text.starts_with('-') {
        quantity.value = -quantity.value;
    }
    Ok((
        quantity,
        text == "0" || canonical && digits.len() <= 18 && is_exact,
    ))
}

/// Returns the power of ten, the power of two and the style of a suffix.
fn interpret(suffix: &str) -> Option<(i32, u32, Style)> {
    if let Some((_, scale)) = DECIMAL.iter().find(|(name, _)| *name == suffix) {
        return Some((*scale, 0, Style::Decimal));
    }
    if let Some((_, power)) = BINARY.iter().find(|(name, _)| *name == suffix) {
        return Some((0, *power, Style::Binary));
    }
    let exponent = suffix.strip_prefix(['e', 'E'])?;
    Some((exponent.parse().ok()?, 0, Style::Exponent))
}

impl Quantity {
    pub(crate) const ZERO: Self = Self::decimal(0, 0);

    /// Returns `value` times ten to the power of `scale`, which is at least -9.
    #[doc(hidden)]
    pub const fn decimal(value: i128, scale: i32) -> Self {
        Self {
            value,
            scale,
            style: Style::Decimal,
        }
    }

    /// Returns a sum, clamped, in the notation of its first term that is not zero.
    #[doc(hidden)]
    pub fn plus(&self, other: &Self) -> Self {
        let notation = if self.value == 0 { other } else { self };
        notation.with_nano(self.nano().saturating_add(other.nano()))
    }

    /// Returns the value in billionths, the smallest unit. Values beyond 10^29 are clamped.
    pub fn nano(&self) -> i128 {
        self.checked_nano()
            .unwrap_or(i128::MAX * self.value.signum())
    }

    /// Returns the value in billionths, or `None` if that overflows.
    pub fn checked_nano(&self) -> Option<i128> {
        let power = 10i128.checked_pow((self.scale + 9).max(0) as u32)?;
        self.value.checked_mul(power)
    }

    /// Returns a quantity of `nano` billionths in the style of this one, such as `Mi` for `512Mi`.
    pub fn with_nano(&self, nano: i128) -> Self {
        let whole = nano % 1_000_000_000 == 0;
        Self {
            value: if whole { nano / 1_000_000_000 } else { nano },
            scale: if whole { 0 } else { -9 },
            style: self.style,
        }
    }

    fn round_up(&mut self, scale: i32) {
        while self.scale < scale {
            let rest = self.value % 10;
            self.value = self.value / 10 + rest.signum();
            self.scale += 1;
        }
    }

    /// Returns the value as an integer if it is one.
    fn whole(&self) -> Option<i128> {
        if self.scale >= 0 {
            return self
                .value
                .checked_mul(10i128.checked_pow(self.scale as u32)?);
        }
        let unit = 10i128.checked_pow(self.scale.unsigned_abs())?;
        (self.value % unit == 0).then(|| self.value / unit)
    }
}

impl std::fmt::Display for Quantity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.value == 0 {
            return f.write_str("0");
        }
        if let (Style::Binary, Some(mut value)) = (self.style, self.whole())
            && value.abs() >= 1024
        {
            let mut power = 0;
            while value % 1024 == 0 && power < BINARY.len() {
                value /= 1024;
                power += 1;
            }
            return write!(
                f,
                "{value}{}",
                if power == 0 { "" } else { BINARY[power - 1].0 }
            );
        }
        let (mut value, mut scale) = (self.value, self.scale);
        while value % 10 == 0 {
            value /= 10;
            scale += 1;
        }
        while scale.rem_euclid(3) != 0 {
            value *= 10;
            scale -= 1;
        }
        let known = DECIMAL
            .iter()
            .find(|(_, of)| *of == scale && self.style != Style::Exponent);
        match known {
            Some((suffix, _)) => write!(f, "{value}{suffix}"),
            None if scale == 0 => write!(f, "{value}"),
            None => write!(f, "{value}e{scale}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_canonicalized() {
        for (text, written) in [
            ("0.5", "500m"),
            ("1000m", "1"),
            ("1", "1"),
            ("100m", "100m"),
            ("1024Mi", "1Gi"),
            ("512Mi", "512Mi"),
            ("1.5Gi", "1536Mi"),
            ("2000", "2k"),
            ("0", "0"),
            ("0.0", "0"),
            ("1e3", "1e3"),
            ("10e3", "10e3"),
            ("-5", "-5"),
            ("0.1Ki", "102400m"),
        ] {
            assert_eq!(canonicalize(text).as_deref(), Ok(written), "{text}");
        }
        assert_eq!(canonicalize("x").unwrap_err().to_string(), FORMAT);
        assert_eq!(canonicalize("1Zi").unwrap_err().to_string(), FORMAT);
        assert_eq!(canonicalize("1KK").unwrap_err().to_string(), SUFFIX);
    }

    #[test]
    fn resource_lists_keep_thousandths() {
        assert_eq!(rounded("100u").as_deref(), Some("1m"));
        assert_eq!(rounded("5m"), None);
    }
}
