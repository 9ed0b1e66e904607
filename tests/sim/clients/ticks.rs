//! A scheduled job that several clients start, each a little late.

use std::time::Duration;

use oarlock_core::command::{AcquireOnce, Command, JobStart, Mode};
use oarlock_core::named::LeaseKind;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::Period;
use oarlock_service::call::{Call, Reply};
use tokio::time::sleep;

use super::conclude::outcome;
use super::named::{note, request};
use super::work::{Client, PATIENT};
use crate::invariants::Told;
use crate::invariants::ticks::{PERIOD_MS, TICK_KEY};

impl Client {
    /// Waits for the next tick, and runs the job unless another client does.
    pub(super) async fn start_tick(&mut self) {
        let late_ms = self.random.within(0, PERIOD_MS * 4 / 10);
        sleep(Duration::from_millis(PERIOD_MS - self.outside.now.ms() % PERIOD_MS + late_ms)).await;
        let wall_ms = self.outside.now.ms();
        let tick = wall_ms / PERIOD_MS;
        let mut with =
            request("cron", LeaseKind::Inside, &["cron"], Mode::Exclusive, 0, &mut self.random);
        note(&mut with, TICK_KEY, tick);
        let start = JobStart { period: Period::new(PERIOD_MS).expect("a period"), wall_ms };
        let command = Command::AcquireOnce(Box::new(AcquireOnce { asked: with.asked, start }));
        let mut grants = Vec::new();
        let conclude = |reply: &Reply| match outcome(reply) {
            Some(Outcome::Granted(grant)) => {
                grants.push(*grant.clone());
                Told::Unknown("the log shows the run".to_owned())
            }
            Some(Outcome::Rejected(Rejection::TickTaken { run, .. })) => {
                Told::TickTaken { tick, token: run.token }
            }
            other => Told::Refused(format!("{other:?}")),
        };
        self.ask(Call::Propose(command), PATIENT, conclude).await;
        self.work_inside(grants).await;
    }
}
