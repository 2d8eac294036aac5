//! The division of idle seats among the priority levels that need more.
//!
//! A lender can use its own seats again at once, so the server may exceed its total until the next
//! division.
//!
//! Source: `k8s.io/apiserver/pkg/util/flowcontrol/conc_alloc.go`.

/// The seats that a level's configuration gives it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shares {
    pub(super) nominal: usize,
    pub(super) lendable: usize,
    pub(super) borrowable: usize,
}

/// Returns the limit of each level, given its peak demand. The lent seats are divided in proportion
/// to what the borrowers lack. A lender keeps its nominal limit, so it never waits for their return.
pub(super) fn divide(levels: &[(Shares, usize)]) -> Vec<usize> {
    let lent = |(shares, demand): &(Shares, usize)| {
        shares.nominal.saturating_sub(*demand).min(shares.lendable)
    };
    let lacking = |(shares, demand): &(Shares, usize)| {
        demand.saturating_sub(shares.nominal).min(shares.borrowable)
    };
    let wanted: usize = levels.iter().map(lacking).sum();
    let granted = wanted.min(levels.iter().map(lent).sum());
    levels
        .iter()
        .map(|level| level.0.nominal + lacking(level) * granted / wanted.max(1))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_idle_lendable_seats_are_borrowed_up_to_the_borrowing_limit() {
        let shares =
            [(100, 60, 0), (10, 0, 1000), (10, 0, 20)].map(|(nominal, lendable, borrowable)| {
                Shares {
                    nominal,
                    lendable,
                    borrowable,
                }
            });
        for (demands, limits) in [
            ([0, 0, 0], [100, 10, 10]),
            ([0, 500, 0], [100, 70, 10]),
            ([90, 500, 0], [100, 20, 10]),
            ([0, 0, 500], [100, 10, 30]),
            ([0, 110, 500], [100, 60, 20]),
            ([500, 500, 0], [100, 10, 10]),
        ] {
            assert_eq!(
                divide(&Vec::from_iter(shares.into_iter().zip(demands))),
                limits,
                "{demands:?}"
            );
        }
    }
}
