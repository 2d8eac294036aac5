//! The amounts that devices offer and consume (KEP-4815, KEP-5075).
//!
//! Source: `consumable_capacity.go` in `k8s.io/dynamic-resource-allocation/structured`.

use std::{collections::BTreeMap, sync::Arc};

/// Quantities by name, in billionths. None is negative.
pub type Quantities = BTreeMap<Arc<str>, i128>;

/// Counters, by the name of their set.
pub type CounterSets = BTreeMap<Arc<str>, Quantities>;

/// A capacity of a device, with its `requestPolicy`. Amounts are in billionths.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capacity {
    /// The amount that all shares of the device can consume together.
    pub value: i128,
    /// The amount for a request that does not name this capacity. `None` means all of it.
    pub default: Option<i128>,
    /// The amounts to which a request is rounded up.
    pub valid: ValidAmounts,
}

/// The amounts of a [`Capacity`] that one share can consume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValidAmounts {
    /// Any amount.
    Any,
    /// These amounts, in ascending order (`validValues`).
    Values(Vec<i128>),
    /// The amounts in a range (`validRange`).
    Range {
        /// The least amount.
        min: i128,
        /// The greatest amount, if there is one.
        max: Option<i128>,
        /// The distance between two amounts, counted from `min`. 0 allows all.
        step: i128,
    },
}

impl Capacity {
    /// Creates a capacity of which any amount can be requested.
    pub fn new(value: i128) -> Self {
        Self {
            value,
            default: None,
            valid: ValidAmounts::Any,
        }
    }

    /// Returns the amount that a request consumes, or `None` if it exceeds all valid amounts.
    pub(crate) fn consumed(&self, requested: Option<i128>) -> Option<i128> {
        let Some(requested) = requested else {
            return Some(self.default.unwrap_or(self.value));
        };
        match &self.valid {
            ValidAmounts::Any => Some(requested),
            ValidAmounts::Values(all) => all.iter().copied().find(|valid| requested <= *valid),
            ValidAmounts::Range { min, max, step } => {
                let raised = requested.max(*min);
                let rounded = match raised.checked_sub(*min)?.checked_rem(*step) {
                    Some(excess @ 1..) => raised.checked_add(step - excess)?,
                    _ => raised,
                };
                max.is_none_or(|max| rounded <= max).then_some(rounded)
            }
        }
    }
}

/// Returns each counter with the name of its set and its own.
pub(crate) fn each_counter(sets: &CounterSets) -> impl Iterator<Item = ((&str, &str), i128)> {
    sets.iter().flat_map(|(set, counters)| {
        let counters = counters.iter();
        counters.map(move |(name, amount)| ((&**set, &**name), *amount))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_rounded_up_to_a_valid_amount_or_rejected() {
        let range = |max, step| ValidAmounts::Range { min: 10, max, step };
        let values = || ValidAmounts::Values(vec![10, 40]);
        for (valid, requested, consumed) in [
            (ValidAmounts::Any, 7, Some(7)),
            (values(), 10, Some(10)),
            (values(), 11, Some(40)),
            (values(), 41, None),
            (range(None, 0), 3, Some(10)),
            (range(None, 0), 13, Some(13)),
            (range(None, 4), 14, Some(14)),
            (range(None, 4), 15, Some(18)),
            (range(Some(18), 4), 19, None),
        ] {
            let capacity = Capacity {
                valid,
                ..Capacity::new(100)
            };
            assert_eq!(capacity.consumed(Some(requested)), consumed, "{capacity:?}");
        }
    }

    #[test]
    fn absent_request_consumes_the_default_or_everything() {
        let mut capacity = Capacity::new(100);
        assert_eq!(capacity.consumed(None), Some(100));
        capacity.default = Some(5);
        assert_eq!(capacity.consumed(None), Some(5));
    }
}
