//! Limits and measures rates. Times are microseconds since any fixed instant.

/// The unused rate that an idle identity may save up for a burst.
const BURST_US: u64 = 1_000_000;
/// The longest time that a debt may take to repay. Some work is charged although the budget is
/// exhausted, so an hour of overload could otherwise block an identity for many more hours.
const DEBT_MAX_US: u64 = 10_000_000;

/// A rate limiter (the generic cell rate algorithm). Spending moves a point in time forward by the
/// time in which the quota would provide the amount. The budget is exhausted while that point lies
/// more than one second in the future.
#[derive(Debug, Clone, Default)]
pub(super) struct RateLimiter {
    repaid_at_us: u64,
}

impl RateLimiter {
    /// Spends `cost_us` if the budget allows it now, and returns whether it did.
    pub(super) fn try_spend(&mut self, cost_us: u64, now_us: u64) -> bool {
        if !self.allows(cost_us, now_us) {
            return false;
        }
        self.spend(cost_us, now_us);
        true
    }

    /// Spends `cost_us`, even if the budget is exhausted.
    pub(super) fn spend(&mut self, cost_us: u64, now_us: u64) {
        self.repaid_at_us = now_us + self.debt_after_us(cost_us, now_us).min(DEBT_MAX_US);
    }

    fn allows(&self, cost_us: u64, now_us: u64) -> bool {
        self.debt_after_us(cost_us, now_us) <= BURST_US
    }

    /// Returns the time that the repayment would take if `cost_us` more were spent now.
    fn debt_after_us(&self, cost_us: u64, now_us: u64) -> u64 {
        self.repaid_at_us.saturating_sub(now_us).saturating_add(cost_us)
    }
}

/// Estimates the sum of the amounts in a sliding time window, from the sums of the current and the
/// previous fixed window.
#[derive(Debug, Clone, Default)]
pub(super) struct WindowSum {
    /// The number of the current fixed window.
    current_index: u64,
    current: u64,
    previous: u64,
}

impl WindowSum {
    pub(super) fn add(&mut self, amount: u64, window_us: u64, now_us: u64) {
        self.slide(now_us / window_us);
        self.current = self.current.saturating_add(amount);
    }

    pub(super) fn sum(&mut self, window_us: u64, now_us: u64) -> u64 {
        self.slide(now_us / window_us);

        // The previous fixed window counts in proportion to its overlap with the sliding window.
        let overlap_us = window_us - now_us % window_us;
        let from_previous = self.previous.saturating_mul(overlap_us).div_ceil(window_us);
        self.current.saturating_add(from_previous)
    }

    /// Advances to the fixed window with this number, unless it is already reached.
    fn slide(&mut self, index: u64) {
        if index <= self.current_index {
            return;
        }

        // If windows were skipped, nothing was added in the one before `index`.
        let is_adjacent = index - self.current_index == 1;
        self.previous = if is_adjacent { self.current } else { 0 };
        self.current = 0;
        self.current_index = index;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limiter_allows_one_second_of_burst_and_then_the_rate() {
        let mut limiter = RateLimiter::default();
        let mut take = |now_us| limiter.try_spend(100_000, now_us);
        assert_eq!((0..20).filter(|_| take(5_000_000)).count(), 10);
        assert_eq!((0..20).filter(|_| take(5_300_000)).count(), 3);
    }

    #[test]
    fn limiter_recovers_within_seconds_after_long_overload() {
        let mut limiter = RateLimiter::default();
        for second in 0..=3_600 {
            limiter.spend(10_000_000, second * 1_000_000);
        }
        assert!(!limiter.allows(0, 3_608_000_000));
        assert!(limiter.allows(0, 3_609_000_000));
    }

    #[test]
    fn window_sum_fades_out_over_one_window() {
        let mut window = WindowSum::default();
        window.add(100, 1_000, 900);
        let sums = [999, 1_000, 1_750, 2_000].map(|now_us| window.sum(1_000, now_us));
        assert_eq!(sums, [100, 100, 25, 0]);
    }
}
