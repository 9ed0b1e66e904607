//! Why a command failed: an exit code, a sentence on standard error, and with `--output json` a problem on
//! standard output, in the shape of the API's.

use std::process::ExitCode;

use oarlock_client::wire::{Problem, ProblemExtensions};
use oarlock_client::{AcquireError, ClientError};
use oarlock_node::NodeError;
use oarlock_node::config::ConfigErrors;
use rustix::process::Signal;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::output::rejection::{self, NEVER, NOT_DONE, NOT_NOW, UNKNOWN};
use crate::cli::output::stderr;
use crate::cli::signals::{die_of, exit_code};
use crate::cli::{note, print};

/// A node could not start or go on.
const NODE: u8 = 5;
/// What shells give for Ctrl-C.
const INTERRUPTED: u8 = 130;

/// Why a command failed: its exit code and a sentence.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) text: String,
    /// What the cluster answered.
    pub(crate) problem: Option<Box<Problem>>,
    /// The further fields of that answer.
    pub(crate) extensions: ProblemExtensions,
    /// Whether standard output has a result already, which a problem must not follow.
    pub(crate) has_result: bool,
    /// The signal that ended the command, by which this process ends as well.
    pub(crate) signal: Option<Signal>,
}

impl Failure {
    /// A failure with this exit code.
    pub(crate) fn exit(code: u8, text: impl Into<String>) -> Self {
        let text = text.into();
        let extensions = ProblemExtensions::default();
        Self { code, text, problem: None, extensions, has_result: false, signal: None }
    }

    /// The command has to be changed.
    pub(crate) fn usage(text: impl Into<String>) -> Self {
        Self::exit(NEVER, text)
    }

    /// The cluster refused the command now. It may succeed later.
    pub(crate) fn refused(text: impl Into<String>) -> Self {
        Self::exit(NOT_NOW, text)
    }

    /// It may or may not have happened.
    pub(crate) fn unknown(text: impl Into<String>) -> Self {
        Self::exit(UNKNOWN, text)
    }

    /// No node or no leader was reached, and nothing was done.
    pub(crate) fn unreachable(text: impl Into<String>) -> Self {
        Self::exit(NOT_DONE, text)
    }

    /// A node could not start or go on.
    pub(crate) fn node(text: impl Into<String>) -> Self {
        Self::exit(NODE, text)
    }

    /// A signal ended the command.
    pub(crate) fn interrupted(text: impl Into<String>) -> Self {
        Self::exit(INTERRUPTED, text)
    }

    /// Passes on the exit status of another program, and prints nothing.
    pub(crate) fn status(code: u8) -> Self {
        Self::exit(code, "").with_result()
    }

    /// Prints no problem: the result on standard output says what is wrong.
    pub(crate) fn with_result(mut self) -> Self {
        self.has_result = true;
        self
    }

    /// Ends this process by a signal, which shells show as 128 and its number.
    pub(crate) fn by_signal(self, signal: Signal) -> Self {
        Self { code: exit_code(signal), signal: Some(signal), ..self }
    }

    /// Replaces the sentence, and keeps exit code and problem.
    pub(crate) fn saying(mut self, text: impl Into<String>) -> Self {
        self.text = text.into();
        self
    }

    /// Marks a failure that no repetition of the same command can avoid.
    pub(crate) fn for_good(mut self) -> Self {
        self.code = NEVER;
        self
    }

    /// The type of the problem that the cluster answered.
    pub(crate) fn kind(&self) -> Option<&str> {
        self.problem.as_ref().map(|problem| problem.kind.as_str())
    }

    /// Whether the cluster may be too old for the request; see [`ClientError::may_be_unsupported`].
    pub(crate) fn may_be_unsupported(&self) -> bool {
        self.problem.clone().is_some_and(|it| ClientError::Refused(it).may_be_unsupported())
    }

    /// Whether the nodes gave no usable answer.
    pub(crate) fn is_without_answer(&self) -> bool {
        self.problem.is_none() && matches!(self.code, NOT_DONE | UNKNOWN)
    }

    /// Prints the failure, and returns the exit code, unless a signal ends this process.
    pub(crate) fn report(&self, is_json: bool) -> ExitCode {
        if is_json && !self.has_result {
            print(&format!("{}\n", self.as_json()));
        }
        if !self.text.is_empty() {
            note(&format!("oarlock: {}", self.text));
            stderr::finish();
        }
        if let Some(signal) = self.signal {
            die_of(signal);
        }
        ExitCode::from(self.code)
    }

    /// The answer of the cluster, or a problem of the same shape with the closest HTTP status.
    pub(crate) fn as_json(&self) -> Value {
        if let Some(problem) = &self.problem {
            return json!(ProblemBody { problem, extensions: &self.extensions });
        }
        let (kind, title, status) = match self.code {
            NOT_NOW => ("refused", "The command was refused", 409),
            NEVER => ("usage", "The command or its configuration is wrong", 400),
            NOT_DONE => ("unreachable", "No node or no leader was reached", 503),
            UNKNOWN => ("unknown-outcome", "The outcome is unknown", 504),
            NODE => ("node-failed", "The node could not start or go on", 500),
            _ => ("interrupted", "The command was interrupted", 500),
        };
        let is_unknown = matches!(self.code, UNKNOWN | INTERRUPTED);
        let outcome = if is_unknown { "unknown" } else { "not_done" };
        json!({
            "type": kind, "title": title, "status": status, "detail": self.text,
            "outcome": outcome,
        })
    }
}

/// A refusal as the node sent it.
#[derive(Serialize)]
struct ProblemBody<'a> {
    #[serde(flatten)]
    problem: &'a Problem,
    #[serde(flatten)]
    extensions: &'a ProblemExtensions,
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        AcquireError::from(error).into()
    }
}

impl From<AcquireError> for Failure {
    fn from(failed: AcquireError) -> Self {
        let AcquireError { error, extensions, .. } = failed;
        match error {
            ClientError::Refused(problem) => {
                let text = rejection::sentence(&problem, &extensions);
                let failure = Self::exit(rejection::exit_code(&problem), text);
                Self { problem: Some(problem), extensions, ..failure }
            }
            ClientError::Unreachable(_) if error.is_not_upgraded() => {
                Self::unreachable(format!("{error}; nothing was done"))
            }
            ClientError::Unreachable(_) if error.is_overloaded() => Self::unreachable(format!(
                "{error}; nothing was done: try again later, and see `oarlock doctor`"
            )),
            ClientError::Unreachable(_) => {
                Self::unreachable(format!("{error}; check --endpoint, and `oarlock status`"))
            }
            ClientError::Unknown(_) => Self::unknown(format!(
                "{error}; check with `oarlock inspect`, or repeat the command"
            )),
            ClientError::Insecure(_) => Self::usage(error.to_string()),
            ClientError::Protocol(_) => {
                Self::usage(format!("{error}; is --endpoint a node of oarlock?"))
            }
        }
    }
}

impl From<ConfigErrors> for Failure {
    fn from(errors: ConfigErrors) -> Self {
        Self::usage(errors.to_string())
    }
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Failed(why) => Self::node(why),
            NodeError::Refused(why) => Self::exit(NEVER, why),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failure_has_the_shape_of_a_problem() {
        let made = [
            (Failure::refused("a"), "refused", "not_done"),
            (Failure::usage("a"), "usage", "not_done"),
            (Failure::unreachable("a"), "unreachable", "not_done"),
            (Failure::unknown("a"), "unknown-outcome", "unknown"),
            (Failure::node("a"), "node-failed", "not_done"),
            (Failure::interrupted("a"), "interrupted", "unknown"),
        ];
        for (failure, kind, outcome) in made {
            let problem: Problem =
                serde_json::from_value(failure.as_json()).expect("a problem of the API");
            let told = (problem.kind.as_str(), problem.detail.as_str());
            assert_eq!(told, (kind, "a"));
            assert_eq!(failure.as_json()["outcome"], outcome);
        }
    }
}
