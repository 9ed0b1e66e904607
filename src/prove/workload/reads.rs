//! Workload: linearizable reads of locks and their values, through different nodes.

use super::Worker;

pub(super) async fn run(mut worker: Worker) {
    while worker.is_running() {
        let lock = worker.locks.any(&mut worker.rng);
        let client_index = usize::from(worker.once_in(2));
        if worker.once_in(4) {
            worker.get_value(client_index, &lock).await;
        } else {
            worker.read(client_index, &lock).await;
        }
        worker.sleep_below(25).await;
    }
}
