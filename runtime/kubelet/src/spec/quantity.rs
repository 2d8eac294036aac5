//! Conversions of Kubernetes quantities (`500m`, `1.5Gi`) to integers.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use luthier_kube::ParsedQuantity;
use std::collections::BTreeMap;

/// Quantities by resource name, as in `requests` and `limits`.
pub(crate) type ResourceList = BTreeMap<String, Quantity>;

/// Returns `q` in thousandths, rounded up, or `None` if it is invalid. CPU is counted this way.
pub(crate) fn milli(q: &Quantity) -> Option<i64> {
    ParsedQuantity::of(q).map(ParsedQuantity::to_milli)
}

/// Returns `q` rounded up to an integer, such as bytes or pods.
pub(crate) fn whole(q: &Quantity) -> Option<i64> {
    ParsedQuantity::of(q).map(ParsedQuantity::to_whole)
}

/// Formats millicores of `cpu`, or whole units of another resource, as the API server stores them.
pub(crate) fn from_units(resource: &str, mut units: i128) -> Quantity {
    let (base, suffixes) = match resource {
        _ if units == 0 => return Quantity("0".to_owned()),
        "cpu" => (1000, ["m", "", "k", "M", "G", "T", "P"]),
        _ if units % 1024 == 0 => (1024, ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]),
        _ => (1000, ["", "k", "M", "G", "T", "P", "E"]),
    };
    let mut power = 0;
    while units % base == 0 && power + 1 < suffixes.len() {
        (units, power) = (units / base, power + 1);
    }
    Quantity(format!("{units}{}", suffixes[power]))
}

/// Returns `q / divisor`, rounded up. A missing or zero divisor counts as 1.
pub(crate) fn divided(q: &Quantity, divisor: Option<&Quantity>) -> Option<i64> {
    let q = ParsedQuantity::of(q)?;
    let by = divisor.and_then(ParsedQuantity::of);
    by.and_then(|by| q.in_units_of(by)).or(Some(q.to_whole()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn division_rounds_up() {
        let q = |t: &str| Quantity(t.into());
        assert_eq!(divided(&q("1500m"), None), Some(2));
        assert_eq!(divided(&q("1500m"), Some(&q("1m"))), Some(1500));
        assert_eq!(divided(&q("1Gi"), Some(&q("1Mi"))), Some(1024));
        assert_eq!(divided(&q("1Gi"), Some(&q("0"))), Some(1 << 30));
    }
}
