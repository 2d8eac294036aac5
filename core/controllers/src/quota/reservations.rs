//! The usage that admission has charged, and for which the caches have no object.
//!
//! Admission adds an object's usage to the quota before it stores the object, so such an excess
//! belongs to a request that is under way or has failed. A recount drops it. Kubernetes also recounts
//! every five minutes; here an excess ends once it has lasted for [`RESERVATION_TIME`].

use super::{pod_counts::PodCount, usage};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use luthier_apimachinery::quantity::Quantity as Amount;
use luthier_env::MonotonicTime;
use luthier_kube::ParsedQuantity;
use std::{collections::BTreeMap, time::Duration};

/// The time in which an admitted object is stored: an API server's limit for a request.
pub(super) const RESERVATION_TIME: Duration = Duration::from_secs(60);

/// The state of one quota between reconciles. Losing it causes a recount.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) uid: Option<String>,
    pub(super) pods: Option<PodCount>,
    /// The usage of the objects at the last count, or `None` while a recount is due.
    pub(super) counted: Option<BTreeMap<String, i128>>,
    pub(super) reservations: BTreeMap<String, Reservation>,
}

impl Ledger {
    pub(super) fn is_recount_due(&self) -> bool {
        self.counted.is_none()
    }

    /// Replaces the stored usage in `used` with that to report, given the `counts` of the objects.
    pub(super) fn settle(
        &mut self,
        used: &mut BTreeMap<String, Quantity>,
        counts: &BTreeMap<String, Amount>,
        now: MonotonicTime,
    ) {
        // An update or the end of a grace period releases usage too.
        let mut before = self.counted.iter().flatten();
        if before.any(|(name, was)| counts.get(name).is_some_and(|is| is.nano() < *was)) {
            self.counted = None;
        }

        for (name, counted) in counts {
            let mut total = counted.nano();

            // The first count of a resource is a recount too. Its cache may have synced late.
            let was_counted = self
                .counted
                .as_ref()
                .is_some_and(|all| all.contains_key(name));
            if was_counted {
                let reservation = self.reservations.get(name);
                let unused = reservation.map_or(0, |r| r.unused(now));
                total = total.max(used.get(name).map_or(0, nano).saturating_sub(unused));
            }
            used.insert(name.clone(), formatted(total, *counted, used.get(name)));
        }
    }

    /// Records that the status has `used`, and returns the time at which a reservation expires.
    pub(super) fn commit(
        &mut self,
        used: &BTreeMap<String, Quantity>,
        counts: &BTreeMap<String, Amount>,
        now: MonotonicTime,
    ) -> Option<MonotonicTime> {
        let earlier = std::mem::take(&mut self.reservations);
        let counted = self.counted.insert(BTreeMap::new());
        for (name, count) in counts {
            counted.insert(name.clone(), count.nano());
            let excess = used.get(name).map_or(0, nano).saturating_sub(count.nano());
            if excess > 0 {
                let running = earlier.get(name).filter(|r| now < r.expires_at);
                let reservation = Reservation {
                    amount: running.map_or(excess, |r| r.amount.min(excess)),
                    expires_at: running.map_or(now + RESERVATION_TIME, |r| r.expires_at),
                };
                self.reservations.insert(name.clone(), reservation);
            }
        }
        self.reservations.values().map(|r| r.expires_at).min()
    }
}

/// A period throughout which the usage of one resource has exceeded that of the objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reservation {
    /// The least excess so far, in billionths. Later charges do not raise it.
    amount: i128,
    pub(super) expires_at: MonotonicTime,
}

impl Reservation {
    /// Returns the usage that has had no object for longer than a request can take.
    fn unused(self, now: MonotonicTime) -> i128 {
        if now < self.expires_at {
            0
        } else {
            self.amount
        }
    }
}

/// Formats `total` billionths like the objects that were counted. The format of `previous` stays
/// if the value does, or if all of it is reserved.
fn formatted(total: i128, counted: Amount, previous: Option<&Quantity>) -> Quantity {
    let format = match previous {
        Some(previous) if nano(previous) == total => return previous.clone(),
        _ if counted.nano() == 0 => usage::in_format_of(previous, ParsedQuantity::default()),
        _ => counted,
    };
    Quantity(format.with_nano(total).to_string())
}

pub(super) fn nano(quantity: &Quantity) -> i128 {
    ParsedQuantity::of(quantity).unwrap_or_default().to_nano()
}
