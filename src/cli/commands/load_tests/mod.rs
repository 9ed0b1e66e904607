//! The commands that put a cluster under load. `bench` measures its speed, and `guarantee_check`
//! (`oarlock prove`) checks the recorded requests for violated guarantees.
//!
//! These modules have only the flags and the output. The workloads are in `oarlock-bench` and
//! `oarlock-prove`.

pub(crate) mod bench;
pub(crate) mod guarantee_check;
