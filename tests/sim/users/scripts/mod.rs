//! Redis clients that send random commands for keys of their own, alone, in pipelines and in
//! transactions, and compare every reply with a [`model`] of those keys.
//!
//! No other client writes these keys, so each reply is predictable, at whichever node it is served.
//! A command that is reported as not applied must have no effect. After an unknown outcome, the
//! command can take effect at any time, so the client moves on to new keys.

mod model;

use self::model::{Command, Keys};
use super::connection::{Connection, SendError};
use super::sleep_ms;
use super::wire::{Request, Response};
use crate::random::Random;

/// The range of the time between two requests.
const PAUSE_MS: (u64, u64) = (0, 200);

/// The most commands in a pipeline or a transaction.
const COMMANDS_MAX: u64 = 5;

/// The outcome of a request is unknown.
struct UnknownOutcome;

pub(super) async fn run(number: u64, mut connection: Connection, random: Random) {
    let env = connection.env.clone();
    connection.set_token(env.wait_for_token().await);
    let mut script = Script { connection, random, keys: Keys::default() };
    for generation in 0.. {
        script.keys = Keys::new(format!("script-{number}-{generation}-"));
        loop {
            if env.is_stopping() {
                return;
            }
            sleep_ms(script.random.within(PAUSE_MS.0, PAUSE_MS.1)).await;
            if script.send_request().await.is_err() {
                break;
            }
        }
    }
}

struct Script {
    connection: Connection,
    random: Random,
    keys: Keys,
}

impl Script {
    async fn send_request(&mut self) -> Result<(), UnknownOutcome> {
        let count = self.random.within(2, COMMANDS_MAX + 1);
        let several = (0..count).map(|_| self.keys.draw_command(&mut self.random)).collect();
        match self.random.within(0, 8) {
            0 | 1 => self.send_pipeline(several).await,
            2 => self.send_transaction(several).await,
            3 if self.connection.env.has_large_values => {
                let command = self.keys.draw_large_command(&mut self.random);
                self.send_pipeline(vec![command]).await
            }
            _ => {
                let command = self.keys.draw_command(&mut self.random);
                self.send_pipeline(vec![command]).await
            }
        }
    }

    async fn send_pipeline(&mut self, commands: Vec<Command>) -> Result<(), UnknownOutcome> {
        let Some(response) = self.send(commands.clone()).await? else { return Ok(()) };
        for (command, (status, reply)) in commands.iter().zip(&response.replies) {
            match status {
                200 => {
                    let expected = self.keys.apply(command);
                    self.check(&commands, &expected, reply);
                }
                504 => return Err(UnknownOutcome),
                _ => {}
            }
        }
        Ok(())
    }

    async fn send_transaction(&mut self, commands: Vec<Command>) -> Result<(), UnknownOutcome> {
        let (start, end) = (vec![vec!["MULTI".to_owned()]], vec![vec!["EXEC".to_owned()]]);
        let Some(response) = self.send([start, commands.clone(), end].concat()).await? else {
            return Ok(());
        };
        // Without MULTI, the commands may have run one by one.
        if response.replies[0].0 != 200 {
            return Err(UnknownOutcome);
        }

        match response.replies.last().expect("EXEC has a reply") {
            (200, reply) => {
                let expected: Vec<_> = commands.iter().map(|it| self.keys.apply(it)).collect();
                self.check(&commands, &expected.join(","), reply);
                Ok(())
            }
            (504, _) => Err(UnknownOutcome),
            _ => Ok(()),
        }
    }

    /// Returns `None` if the commands were not sent.
    async fn send(&mut self, commands: Vec<Command>) -> Result<Option<Response>, UnknownOutcome> {
        let request = Request::Redis(commands);
        let sent_at = self.connection.env.now.ms();
        let result = if request.is_read() {
            self.connection.send(&request).await
        } else {
            self.connection.send_by_name(&request, |_| {}).await
        };
        match result {
            Ok(response) => {
                if response.is_success() {
                    self.connection.env.oracle().check_quorum(sent_at);
                }
                Ok(Some(response))
            }
            Err(SendError::NotSent) => Ok(None),
            Err(SendError::Unknown) => Err(UnknownOutcome),
        }
    }

    fn check(&self, commands: &[Command], expected: &str, reply: &str) {
        let env = &self.connection.env;
        env.coverage.reach("a Redis reply compared with the model");
        if reply != expected {
            let why =
                format!("model: {reply:.100} instead of {expected:.100}, in {commands:.100?}");
            env.oracle().report(why);
        }
    }
}
