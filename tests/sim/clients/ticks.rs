//! A scheduled job that several clients start, each a little late.

use std::time::Duration;

use oarlock_core::command::{AcquireExtras, Command, JobStart, Mode};
use oarlock_core::named::LeaseKind;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::Period;
use oarlock_service::rpc::messages::{RpcRequest, RpcResponse};
use tokio::time::sleep;

use super::named::{note, request};
use super::outcome::outcome;
use super::work::{Client, REQUEST_TIMEOUT};
use crate::invariants::Observation;
use crate::invariants::ticks::{PERIOD_MS, TICK_KEY};

impl Client {
    /// Waits for the next tick, and runs the job unless another client does.
    pub(super) async fn start_tick(&mut self) {
        let late_ms = self.random.within(0, PERIOD_MS * 4 / 10);
        sleep(Duration::from_millis(PERIOD_MS - self.env.now.ms() % PERIOD_MS + late_ms)).await;
        let wall_ms = self.env.now.ms();
        let tick = wall_ms / PERIOD_MS;
        let mut acquire =
            request("cron", LeaseKind::Inside, &["cron"], Mode::Exclusive, 0, &mut self.random);
        note(&mut acquire, TICK_KEY, tick);
        let start = JobStart { period: Period::new(PERIOD_MS).expect("a period"), wall_ms };
        // The start of a job has no named holder.
        let extras = AcquireExtras { job_start: Some(start), ..AcquireExtras::default() };
        let command = Command::from(acquire.with_extras(extras));
        let mut grants = Vec::new();
        let conclude = |reply: &RpcResponse| match outcome(reply) {
            Some(Outcome::Granted(grant)) => {
                grants.push(*grant.clone());
                Observation::Unknown("the log shows the run".to_owned())
            }
            Some(Outcome::Rejected(Rejection::TickTaken { run, .. })) => {
                Observation::TickTaken { tick, token: run.token }
            }
            // The lease expired before the response, because the commit was slow.
            Some(Outcome::Rejected(Rejection::LeaseGone(ended))) => {
                Observation::Gone { lease_id: ended.lease_id }
            }
            other => Observation::Refused(format!("{other:?}")),
        };
        self.send_request(RpcRequest::Propose(command), REQUEST_TIMEOUT, conclude).await;
        self.work_inside(grants).await;
    }
}
