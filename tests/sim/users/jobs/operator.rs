//! A task that force-releases a lock through the Rust client. A second copy of such a call could end
//! the grant of the next holder, so the client must not retry it after a lost response.

use std::sync::Arc;

use super::{Settings, is_not_applied};
use crate::random::Random;
use crate::users::{UserEnv, sleep_ms};

/// The range of the time between two calls.
const PAUSE_MS: (u64, u64) = (100, 800);

pub(super) async fn run(settings: Arc<Settings>, env: UserEnv, mut random: Random) {
    let client = settings.shared_client(&env.wait_for_token().await);
    while !env.is_stopping() {
        let (sent_at, reason) = (env.now.ms(), format!("call-{}", random.next()));
        match client.force_release("stuck", None, &reason, None).await {
            Ok(_) => env.coverage.reach("a force release by the Rust client"),
            Err(error) => {
                if is_not_applied(&error) {
                    env.oracle().record_rejected_force_release(&reason);
                }
                env.oracle().check_error(sent_at, &error);
            }
        }
        sleep_ms(random.within(PAUSE_MS.0, PAUSE_MS.1)).await;
    }
}
