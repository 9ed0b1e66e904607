//! The error type of all commands.
//!
//! An error is reported as an exit code and a message on stderr. With `--output json`, it is also
//! printed to stdout as a problem object in the format of the HTTP API.

use std::process::ExitCode;

use oarlock_client::wire::Problem;
use oarlock_client::{Cause, ClientError};
use oarlock_node::NodeError;
use oarlock_node::config::ConfigErrors;
use oarlock_text::jwt;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cli::output::escape::escape_json;
use crate::cli::output::rejection::{self, NOT_DONE, PERMANENT, RETRY_LATER, UNKNOWN};
use crate::cli::output::stderr;
use crate::cli::signals::{exit_by_signal, exit_code};
use crate::cli::{note, print};

/// Exit code for a node that failed to start or to keep running.
const NODE: u8 = 5;
/// The exit code that shells report for SIGINT.
const INTERRUPTED: u8 = 130;

/// The error of a command: an exit code, a message, and the server's rejection if there was one.
#[derive(Debug)]
pub(crate) struct CliError {
    pub(crate) exit_code: u8,
    pub(crate) message: String,
    /// The rejection that the cluster returned.
    pub(crate) problem: Option<Box<Problem>>,
    /// True if stdout already contains a result, so that no JSON problem may be appended.
    pub(crate) has_result: bool,
    /// The signal that ended the command. This process terminates by the same signal.
    pub(crate) signal: Option<Signal>,
    /// The exit code that selects the JSON problem, if the command exits with another one.
    pub(crate) problem_code: Option<u8>,
}

impl CliError {
    pub(crate) fn exit(exit_code: u8, message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            exit_code,
            message,
            problem: None,
            has_result: false,
            signal: None,
            problem_code: None,
        }
    }

    /// A permanent error: the command or its configuration has to be changed.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::exit(PERMANENT, message)
    }

    /// A rejection that depends on the current state. A later retry may succeed.
    pub(crate) fn rejected(message: impl Into<String>) -> Self {
        Self::exit(RETRY_LATER, message)
    }

    /// The request may or may not have been applied.
    pub(crate) fn unknown(message: impl Into<String>) -> Self {
        Self::exit(UNKNOWN, message)
    }

    /// No node or no leader was reachable, and the request was not applied.
    pub(crate) fn unreachable(message: impl Into<String>) -> Self {
        Self::exit(NOT_DONE, message)
    }

    /// A node failed to start or to keep running.
    pub(crate) fn node(message: impl Into<String>) -> Self {
        Self::exit(NODE, message)
    }

    /// A signal interrupted the command.
    pub(crate) fn interrupted(message: impl Into<String>) -> Self {
        Self::exit(INTERRUPTED, message)
    }

    /// Exits with the given code without printing anything, for example to pass on a child's
    /// status.
    pub(crate) fn status(exit_code: u8) -> Self {
        Self::exit(exit_code, "").with_result()
    }

    /// Suppresses the JSON problem, because the result on stdout already describes the error.
    pub(crate) fn with_result(mut self) -> Self {
        self.has_result = true;
        self
    }

    /// Makes the process terminate by `signal`, which shells report as 128 plus the signal number.
    pub(crate) fn by_signal(self, signal: Signal) -> Self {
        Self { exit_code: exit_code(signal), signal: Some(signal), ..self }
    }

    /// Replaces the message, keeping the exit code and the problem.
    pub(crate) fn with_message(mut self, message: impl Into<String>) -> Self {
        self.message = message.into();
        self
    }

    /// Appends advice to the message, after a semicolon.
    pub(crate) fn with_advice(self, advice: &str) -> Self {
        Self { message: format!("{}; {advice}", self.message), ..self }
    }

    /// Replaces the exit code, keeping the type and the outcome of the JSON problem.
    pub(crate) fn with_exit_code(self, exit_code: u8) -> Self {
        Self { exit_code, problem_code: Some(self.exit_code), ..self }
    }

    /// Marks the error as permanent: retrying the same command cannot succeed.
    pub(crate) fn permanent(mut self) -> Self {
        self.exit_code = PERMANENT;
        self
    }

    /// Returns the problem type of the server's rejection, such as `lock-held`.
    pub(crate) fn kind(&self) -> Option<&str> {
        self.problem.as_ref().map(|problem| problem.kind.as_str())
    }

    /// Returns true if an enclosing `oarlock run` holds the lock.
    pub(crate) fn is_held_by_caller(&self) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.is_held_by_caller)
    }

    /// Returns true if no node returned a usable response.
    pub(crate) fn is_no_response(&self) -> bool {
        self.problem.is_none() && matches!(self.exit_code, NOT_DONE | UNKNOWN)
    }

    /// Prints the error and returns the exit code. Does not return if the process terminates by a
    /// signal.
    pub(crate) fn report(&self, is_json: bool) -> ExitCode {
        if is_json && !self.has_result {
            print(&escape_json(&jwt::mask(&format!("{}\n", self.as_json()))));
        }
        if !self.message.is_empty() {
            note(&format!("oarlock: {}", self.message));
            stderr::finish();
        }
        if let Some(signal) = self.signal {
            exit_by_signal(signal);
        }
        ExitCode::from(self.exit_code)
    }

    /// Returns the server's problem object or, for a local error, one in the same format with the
    /// closest HTTP status.
    pub(crate) fn as_json(&self) -> Value {
        if let Some(problem) = &self.problem {
            return json!(problem);
        }

        let code = self.problem_code.unwrap_or(self.exit_code);
        let (kind, title, status) = match code {
            RETRY_LATER => ("refused", "The command was rejected", 409),
            PERMANENT => ("usage", "The command or its configuration is wrong", 400),
            NOT_DONE => ("unreachable", "No node or no leader was reached", 503),
            UNKNOWN => ("unknown-outcome", "The outcome is unknown", 504),
            NODE => ("node-failed", "The node could not start or go on", 500),
            _ => ("interrupted", "The command was interrupted", 500),
        };

        // An interrupted command may have sent its request already.
        let is_unknown = matches!(code, UNKNOWN | INTERRUPTED);
        let outcome = if is_unknown { "unknown" } else { "not_done" };
        json!({
            "type": kind, "title": title, "status": status, "detail": self.message,
            "outcome": outcome,
        })
    }
}

pub(crate) const PEER_PORT_ADVICE: &str =
    "this is probably the peer port of a node: pass its API address with --endpoint";

pub(crate) const INSECURE_ADVICE: &str = "pass the cluster's CA certificate with --ca or \
     OARLOCK_CA, or allow plaintext on a private network with --insecure";

impl From<ClientError> for CliError {
    /// Converts a client error to an exit code and a message with the next step. `Unreachable`
    /// means that the request was not applied, and `Unknown` that it may have been.
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Refused(problem) => {
                let message = rejection::describe(&problem);
                let error = Self::exit(rejection::exit_code(&problem), message);
                Self { problem: Some(problem), ..error }
            }
            // This process has no free file descriptor, so advice about the cluster would mislead.
            ClientError::Unreachable(_) if error.is_out_of_descriptors() => {
                Self::unreachable(error.to_string())
            }
            // The nodes responded, but some member runs a release that lacks the feature.
            ClientError::Unreachable(_) if error.may_be_unsupported() => {
                Self::unreachable(format!("{error}; the request was not applied"))
            }
            ClientError::Unreachable(_) if error.is_overloaded() => Self::unreachable(format!(
                "{error}; the request was not applied: try again later, or run `oarlock doctor`"
            )),
            // The message ends with the next step, and no command can check what the cluster has done.
            ClientError::Unknown(_) if error.is_cluster_replaced() => {
                Self::unknown(error.to_string())
            }
            ClientError::Unreachable(_) if error.is_cluster_replaced() => {
                Self::unreachable(error.to_string())
            }
            // The address does not speak HTTP, like the port on which the nodes talk to each
            // other.
            ClientError::Unreachable(_) if error.has_cause(Cause::NotHttp) => {
                Self::unreachable(format!("{error}; {PEER_PORT_ADVICE}"))
            }
            // The client has reached a node, so the endpoints are not the problem.
            ClientError::Unreachable(_) if error.has_cause(Cause::Unavailable) => {
                Self::unreachable(format!("{error}; run `oarlock status`"))
            }
            // The endpoints are right, and the node's reason has the next step.
            ClientError::Unreachable(_) if error.has_cause(Cause::Starting) => {
                Self::unreachable(error.to_string())
            }
            ClientError::Unreachable(_) => {
                Self::unreachable(format!("{error}; check --endpoint, or run `oarlock status`"))
            }
            // The lock was already lost when its grant arrived, so there is no result to check.
            ClientError::Unknown(_) if error.has_cause(Cause::LateGrant) => {
                Self::unknown(error.to_string())
            }
            // A retry that identifies the lock only by its name could affect the next holder.
            ClientError::Unknown(_) => Self::unknown(format!(
                "{error}; check the result with `oarlock inspect` before you retry, and identify \
                 the grant with --token or --lease if the command has such a flag"
            )),
            // The client's own advice names Rust methods.
            ClientError::Insecure(reason) => Self::usage(format!("{reason}; {INSECURE_ADVICE}")),
            _ => Self::usage(format!(
                "{error}; check that --endpoint is the address of an oarlock node"
            )),
        }
    }
}

impl From<ConfigErrors> for CliError {
    fn from(errors: ConfigErrors) -> Self {
        Self::usage(errors.to_string())
    }
}

impl From<NodeError> for CliError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Failed(message) => Self::node(message),
            NodeError::Refused(message) => Self::usage(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_errors_serialize_as_api_problems() {
        let made = [
            (CliError::rejected("a"), "refused", "not_done"),
            (CliError::usage("a"), "usage", "not_done"),
            (CliError::unreachable("a"), "unreachable", "not_done"),
            (CliError::unknown("a"), "unknown-outcome", "unknown"),
            (CliError::unknown("a").with_exit_code(69), "unknown-outcome", "unknown"),
            (CliError::node("a"), "node-failed", "not_done"),
            (CliError::interrupted("a"), "interrupted", "unknown"),
        ];
        for (failure, kind, outcome) in made {
            let problem: Problem =
                serde_json::from_value(failure.as_json()).expect("a problem of the API");
            let message = (problem.kind.as_str(), problem.detail.as_str());
            assert_eq!(message, (kind, "a"));
            assert_eq!(failure.as_json()["outcome"], outcome);
        }
    }
}
