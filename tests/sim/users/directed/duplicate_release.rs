//! A client sends a release that names its grant to a distant follower, and retries it at the
//! leader. The next holder acquires the lock while the first copy is still in flight.
//!
//! The follower may read the lock before it writes, in its own state or at the leader. The time of
//! the retry is drawn so that the holder changes between any two of those steps. The oracle checks
//! that the copy does not end the next grant.

use futures_util::future::join_all;

use super::Director;
use crate::faults::Step;
use crate::random::Random;
use crate::users::connection::Connection;
use crate::users::oracle::{Hold, HoldId};
use crate::users::recipes::Recipe;
use crate::users::sleep_ms;
use crate::users::wire::Response;

/// The range of the delay of each packet from or to the follower.
const DELAY_MS: (u64, u64) = (30, 60);

/// The retry follows within this many delays: the way to the follower, and three to the leader or
/// back.
const RETRY_DELAYS_MAX: u64 = 4;

/// The holders of each lock, one after another.
const HOLDERS: u64 = 8;

/// The time for which a holder relies on its lock, which is within the TTL of every recipe.
const HOLD_MS: u64 = 2_000;

pub(super) async fn run(director: &mut Director) {
    let follower = director.draw_followers()[0];
    let delay_ms = director.random.within(DELAY_MS.0, DELAY_MS.1);
    director.cluster.step(Step::Distance { node: follower, delay_ms }).await;

    let mut races = Vec::new();
    for recipe in Recipe::ALL.into_iter().filter(|recipe| recipe.release_by_handle("").is_some()) {
        let race = Race {
            recipe,
            name: director.unique_name("poller"),
            near: director.connection_to(director.leader),
            random: director.random.fork(),
        };
        races.push(race.run(director.connection_to(follower), delay_ms));
    }
    join_all(races).await;
}

/// The holders of the lock of one recipe.
struct Race {
    recipe: Recipe,
    /// The start of the ids of the holders.
    name: String,
    /// The connection to the leader.
    near: Connection,
    random: Random,
}

impl Race {
    async fn run(mut self, mut far: Connection, delay_ms: u64) {
        let mut current = self.acquire(0).await;
        let mut holders = 1;
        while let Some((hold, handle)) = current {
            let release = self.recipe.release_by_handle(&handle).expect("the recipe has one");
            self.near.env.oracle().start_release(hold, false);
            let retry_and_acquire = async {
                sleep_ms(self.random.within(0, RETRY_DELAYS_MAX * delay_ms)).await;
                self.near.send_until(&release, Response::is_decided).await;
                if holders < HOLDERS { self.acquire(holders).await } else { None }
            };
            (_, current) = tokio::join!(biased; far.send(&release), retry_and_acquire);
            holders += 1;
        }
    }

    /// Returns the hold and the handle of the next holder, if it gets the lock.
    async fn acquire(&mut self, number: u64) -> Option<(HoldId, String)> {
        let (recipe, env) = (self.recipe, self.near.env.clone());
        let (id, sent_at) = (format!("{}-{number}.", self.name), env.now.ms());
        let response = self.near.send(&recipe.acquire(&id)).await.ok();
        let Some(response) = response.filter(Response::is_decided) else {
            env.oracle().allow_leftover(recipe.lock(), &id);
            return None;
        };

        let handle = recipe.handle_in(&response, &id)?;
        let is_own = |hold: &Hold| recipe.is_hold_of(hold, &id, &handle, &response);
        let hold = env.oracle().accept_grant(&id, &recipe.lock(), sent_at, is_own)?;
        env.oracle().believe(hold, sent_at + HOLD_MS);
        if number > 0 {
            env.coverage.reach("a grant that raced with the copy of a release");
        }
        Some((hold, handle))
    }
}
