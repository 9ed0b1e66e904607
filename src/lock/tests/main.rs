//! Tests of the state machine through its public interface. They share one binary, so that they are
//! linked once and run concurrently. The golden scripts (`scripts.rs`) and the reference model
//! (`model`) have binaries of their own, because they often run alone.

mod archived_jobs;
mod blocked_waiters;
mod encoding;
mod generator;
mod history_eviction;
mod incremental_queries;
mod log_oracle;
mod overview_index;
mod pagination;
mod random_runs;
mod restore;
mod round_trip;
#[expect(unreachable_pub, reason = "`oarlock-storage` exports the function")]
#[path = "../../storage/testing/seeds.rs"]
mod seeds;
mod ticks;
mod txn_limits;
