//! A lock-free latency histogram of fixed size.
//!
//! The bucket layout follows `HdrHistogram`: buckets are 1 µs wide up to 256 µs, and narrower than
//! 1 % of their value above that. The largest value is 2^32 µs, about 71 minutes. All clients share
//! one histogram per request kind, so memory use does not depend on their number.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Number of buckets per power of two. More buckets make percentiles more precise and the histogram
/// larger.
const PER_DOUBLING: usize = 128;
/// Number of powers of two that follow the first `PER_DOUBLING` buckets, up to 2^32 µs.
const DOUBLINGS: usize = 25;
const BUCKETS: usize = (DOUBLINGS + 1) * PER_DOUBLING;
const VALUE_MAX_US: u64 = u32::MAX as u64;

/// A latency histogram in microseconds that many threads can update concurrently.
pub(crate) struct Histogram {
    buckets: Box<[AtomicU64]>,
    sum_us: AtomicU64,
    max_us: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Self {
        let buckets = std::iter::repeat_with(AtomicU64::default).take(BUCKETS).collect();
        Self { buckets, sum_us: AtomicU64::default(), max_us: AtomicU64::default() }
    }
}

/// The index of the bucket that a value falls into.
fn bucket(value_us: u64) -> usize {
    // Only the value's eight highest bits are kept, so its bucket is 2^`shift` µs wide.
    let shift = (value_us / PER_DOUBLING as u64).checked_ilog2().unwrap_or(0);
    let high_bits = usize::try_from(value_us >> shift).unwrap_or(usize::MAX);
    (shift as usize * PER_DOUBLING).saturating_add(high_bits).min(BUCKETS - 1)
}

/// The largest value that falls into a bucket.
fn upper_us(bucket: usize) -> u64 {
    let shift = (bucket / PER_DOUBLING).saturating_sub(1);
    (((bucket - shift * PER_DOUBLING + 1) as u64) << shift) - 1
}

impl Histogram {
    pub(crate) fn add(&self, value_us: u64) {
        let value_us = value_us.min(VALUE_MAX_US);
        self.buckets[bucket(value_us)].fetch_add(1, Relaxed);
        self.sum_us.fetch_add(value_us, Relaxed);
        self.max_us.fetch_max(value_us, Relaxed);
    }

    pub(crate) fn count(&self) -> u64 {
        self.buckets.iter().map(|count| count.load(Relaxed)).sum()
    }

    pub(crate) fn max_us(&self) -> u64 {
        self.max_us.load(Relaxed)
    }

    pub(crate) fn mean_us(&self) -> u64 {
        self.sum_us.load(Relaxed).checked_div(self.count()).unwrap_or(0)
    }

    /// Computes percentiles, which must be given in ascending order and in parts per million
    /// (990,000 for p99). Each result overestimates the exact value by at most 1 %.
    pub(crate) fn percentiles_us<const N: usize>(&self, per_million: [u64; N]) -> [u64; N] {
        let count = self.count();
        if count == 0 {
            return [0; N];
        }
        let max_us = self.max_us();

        // The percentiles ascend, so one pass over the buckets finds them all.
        let mut buckets = self.buckets.iter().enumerate();
        let mut cumulative_count = 0;
        let mut value_us = 0;
        per_million.map(|fraction| {
            // The position of the percentile among the sorted values, starting at 1.
            let rank = (u128::from(count) * u128::from(fraction)).div_ceil(1_000_000);
            let rank = u64::try_from(rank).unwrap_or(count).clamp(1, count);

            while cumulative_count < rank {
                let Some((bucket, bucket_count)) = buckets.next() else { break };
                cumulative_count += bucket_count.load(Relaxed);
                // A bucket's upper bound may exceed the largest recorded value.
                value_us = upper_us(bucket).min(max_us);
            }
            value_us
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_width_is_at_most_one_percent() {
        let steps = (0..5_000).chain((13..32).flat_map(|n| [(1 << n) - 1, 1 << n, (1 << n) + 77]));
        let mut last = 0;
        for value in steps.chain([VALUE_MAX_US]) {
            let found = bucket(value);
            assert!(found >= last, "buckets ascend at {value}");
            last = found;
            let upper = upper_us(found);
            assert!(upper >= value && upper - value <= value / 100, "{value} is told as {upper}");
            assert!(found == 0 || upper_us(found - 1) < value, "{value} is in the first that fits");
        }
        assert_eq!(bucket(VALUE_MAX_US), BUCKETS - 1);
    }

    #[test]
    fn percentiles_match_sorted_values() {
        let histogram = Histogram::default();
        for value in 1..=1_000 {
            histogram.add(value * 10);
        }
        let [p50, p99, p999, all] =
            histogram.percentiles_us([500_000, 990_000, 999_000, 1_000_000]);
        for (found, exact) in [(p50, 5_000), (p99, 9_900), (p999, 9_990), (all, 10_000)] {
            assert!(found >= exact && found <= exact + exact / 100, "{found} for {exact}");
        }
        assert_eq!((histogram.count(), histogram.max_us()), (1_000, 10_000));
        assert_eq!(histogram.mean_us(), 5_005);
    }

    #[test]
    fn percentiles_handle_empty_histogram_and_overflow() {
        let histogram = Histogram::default();
        assert_eq!(histogram.percentiles_us([500_000, 999_999]), [0, 0]);
        histogram.add(u64::MAX);
        assert_eq!(histogram.percentiles_us([1, 1_000_000]), [VALUE_MAX_US; 2]);
    }
}
