//! A task queue in two Redis lists, as job libraries build it.
//!
//! A producer appends tasks to one list. A worker blocks until it can move a task to the other list,
//! and removes it from there when it has run. The task of a worker that has died stays in that list
//! until a janitor moves it back. A task may therefore run twice, but must never be lost.

use super::connection::Connection;
use super::sleep_ms;
use super::wire::{Request, Response};
use crate::random::Random;

const PENDING: &str = "tasks-pending";
const STARTED: &str = "tasks-started";

const READ_BOTH_LISTS: &str = "return table.concat(redis.call('lrange', KEYS[1], 0, -1)) \
    .. table.concat(redis.call('lrange', KEYS[2], 0, -1))";

/// The sizes of the arguments of a task, in bytes. A list has room for 16 KiB.
const ARGUMENT_BYTES: [usize; 3] = [10, 1_000, 6_000];

/// The range of the time between two requests of a client.
const PAUSE_MS: (u64, u64) = (50, 800);

/// Probability, per mille, that a worker dies with its task, and that the janitor runs after it.
const DEATH_PER_MILLE: u64 = 400;
const JANITOR_PER_MILLE: u64 = 200;

pub(super) async fn produce(mut connection: Connection, mut random: Random) {
    let env = connection.env.clone();
    connection.set_token(env.wait_for_token().await);
    let mut number = 0;
    while !env.is_stopping() {
        number += 1;
        let task = format!("task-{number}/{}", "x".repeat(*random.pick(&ARGUMENT_BYTES)));
        let push = Request::redis(&["RPUSH", PENDING, &task]);
        if connection.send(&push).await.is_ok_and(|response| response.is_success()) {
            env.oracle().record_queued_task(number);
        }
        sleep_ms(random.within(PAUSE_MS.0, PAUSE_MS.1)).await;
    }
}

pub(super) async fn work(mut connection: Connection, mut random: Random) {
    let env = connection.env.clone();
    connection.set_token(env.wait_for_token().await);
    // Any close would end the wait for a task.
    connection.keep_open();
    let take = Request::redis(&["BLMOVE", PENDING, STARTED, "LEFT", "RIGHT", "1"]);
    let put_back = Request::redis(&["LMOVE", STARTED, PENDING, "LEFT", "RIGHT"]);
    while !env.is_stopping() {
        let taken = connection.send(&take).await.ok().filter(Response::is_success);
        sleep_ms(random.within(PAUSE_MS.0, PAUSE_MS.1)).await;

        if let Some(Response { body: task, .. }) = taken
            && let [number] = numbers_in(&task)[..]
            && !random.per_mille(DEATH_PER_MILLE)
        {
            env.oracle().record_finished_task(number);
            let _any_result =
                connection.send(&Request::redis(&["LREM", STARTED, "1", &task])).await;
        }
        if random.per_mille(JANITOR_PER_MILLE) {
            let _any_result = connection.send(&put_back).await;
        }
    }
}

/// Returns the numbers of the tasks that are in either list at one moment.
pub(super) async fn read_tasks(connection: &mut Connection) -> Vec<u64> {
    let read = Request::redis(&["EVAL", READ_BOTH_LISTS, "2", PENDING, STARTED]);
    numbers_in(&connection.send_until(&read, Response::is_success).await.body)
}

fn numbers_in(tasks: &str) -> Vec<u64> {
    let tasks = tasks.split("task-").skip(1);
    tasks.filter_map(|rest| rest.split('/').next()?.parse().ok()).collect()
}
