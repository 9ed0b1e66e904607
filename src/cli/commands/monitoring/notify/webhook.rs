//! Posts messages to the webhook, retrying until they are accepted.
//!
//! The URL is a secret, and so is any part of it. No message contains the URL, its host, or an
//! underlying error that could quote them.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, USER_AGENT};
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};
use oarlock_crypto::sha256;
use oarlock_node::http_client::{self, HttpClient};
use oarlock_text::text;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::message::{self, Notification};
use super::payload::PayloadFormat;
use crate::cli::output::time_format::{now_ms, span};
use crate::cli::retry_after::retry_after;
use crate::cli::{CliError, note};

/// The environment variable that can contain the URL.
const VARIABLE: &str = "OARLOCK_WEBHOOK";
/// Timeout of one attempt.
const ATTEMPT_MAX: Duration = Duration::from_secs(30);
/// Initial backoff after a transient failure. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Lets posting resume within 10 s after an outage. A service that needs more sends `Retry-After`.
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// Backoff after a response that will not change until an operator intervenes.
const BACKOFF_AFTER_REJECTION: Duration = Duration::from_mins(5);
/// Maximum `Retry-After` that is honoured.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(1);

/// The HTTP client with which `oarlock notify` posts messages to a webhook, such as a Slack
/// channel. The URL is a secret and must not appear in any output.
pub(super) struct Webhook {
    url: Uri,
    form: PayloadFormat,
    client: HttpClient,
    next_post_at: Cell<Instant>,
}

/// A failed attempt of `oarlock notify` to post a message to the webhook, with the information that
/// determines how to retry.
#[derive(Debug, PartialEq, Eq)]
struct WebhookError {
    why: String,
    /// The backoff that the response requests or implies, if it overrides the default.
    backoff: Option<Duration>,
    /// True if this particular message was rejected, so that a different one may be accepted.
    is_bad_message: bool,
}

impl Webhook {
    /// Reads the URL from `file` or, without one, from the environment.
    pub(super) fn open(file: Option<&Path>, form: PayloadFormat) -> Result<Self, CliError> {
        let url = url(file)?;
        let client = HttpClient::for_url(&url, Vec::new()).map_err(|error| {
            CliError::usage(format!("cannot read the system's CA certificates: {error}"))
        })?;
        Ok(Self { url, form, client, next_post_at: Cell::new(Instant::now()) })
    }

    /// Returns the earliest time at which the service's rate limit allows another message.
    pub(super) fn next_post_at(&self) -> Instant {
        self.next_post_at.get()
    }

    /// Returns a short hash of URL and prefix, for use in a lock name. At 32 bits, it is too short
    /// to reveal the URL.
    pub(super) fn mark(&self, prefix: &str) -> String {
        let digest = sha256(format!("{}\n{prefix}", self.url));
        let mark = digest.iter().take(4).fold(0_u32, |mark, byte| mark << 8 | u32::from(*byte));
        format!("{mark:08x}")
    }

    /// Returns once the webhook has accepted the notifications. There is no time limit.
    pub(super) async fn send(&self, notifications: &[Notification]) {
        for message in self.form.messages(notifications, now_ms()) {
            sleep_until(self.next_post_at()).await;
            self.send_message(message).await;
            self.next_post_at.set(Instant::now() + self.form.post_interval());
        }
    }

    async fn send_message(&self, notifications: &[Notification]) {
        let mut backoff = BACKOFF_MIN;
        let mut logged = String::new();
        let mut is_substitute = false;
        loop {
            let substitute = [message::of_rejected(notifications.len())];
            let sent = if is_substitute { &substitute } else { notifications };
            let body = self.form.body(sent, now_ms()).to_string();
            let Err(error) = self.post(body).await else { break };
            // A malformed message must not block later ones. Alternate it with a simple substitute,
            // and skip the message if the substitute is accepted.
            is_substitute = error.is_bad_message && !is_substitute;
            let next = if is_substitute { BACKOFF_MIN } else { error.backoff.unwrap_or(backoff) };
            if error.why != logged {
                let next = span(next);
                note(&format!("oarlock: the webhook {}; retrying in {next}", error.why));
                logged = error.why;
            }
            sleep(next).await;
            backoff = longer(backoff);
        }
        if is_substitute {
            let text = PayloadFormat::text(notifications, now_ms());
            note(&format!(
                "oarlock: skipped these notifications, because the webhook rejects them but \
                 accepts others:\n\
                 {text}"
            ));
        } else if !logged.is_empty() {
            note("oarlock: the webhook accepts notifications again");
        }
    }

    async fn post(&self, body: String) -> Result<(), WebhookError> {
        let request = Request::builder()
            .method(Method::POST)
            .uri(request_url(&self.url, self.form))
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, http_client::AGENT)
            .body(Full::from(body))
            .map_err(|_| WebhookError::transient("request cannot be built".to_owned()))?;
        // Redirects are not followed, because they could leak the secret URL or a notification to
        // another host.
        match timeout(ATTEMPT_MAX, self.client.send(request)).await {
            Err(_) => Err(WebhookError::transient(format!(
                "did not respond within {}",
                span(ATTEMPT_MAX)
            ))),
            Ok(Err(error)) => {
                let reason = http_client::describe_without_address(&error);
                Err(WebhookError::transient(reason.to_owned()))
            }
            Ok(Ok(response)) => classify_response(response.status(), response.headers()),
        }
    }
}

impl WebhookError {
    /// Creates an error that is retried with the default backoff.
    fn transient(why: String) -> Self {
        Self { why, backoff: None, is_bad_message: false }
    }
}

/// Returns the default backoff that follows `backoff`.
fn longer(backoff: Duration) -> Duration {
    BACKOFF_MAX.min(2 * backoff)
}

/// Returns the URL to post to. Discord responds before it has saved a message, and reports no error
/// if saving fails, unless the query has `wait=true`. That parameter replaces any `wait` in the URL.
fn request_url(url: &Uri, form: PayloadFormat) -> String {
    let text = url.to_string();
    if form != PayloadFormat::Discord {
        return text;
    }
    let (base, query) = text.split_once('?').unwrap_or((&text, ""));
    let others = query.split('&').filter(|pair| !pair.is_empty() && !pair.starts_with("wait="));
    let parameters: Vec<&str> = others.chain(["wait=true"]).collect();
    format!("{base}?{}", parameters.join("&"))
}

/// Maps an HTTP response to success, or to an error with advice and a backoff.
fn classify_response(status: StatusCode, headers: &HeaderMap) -> Result<(), WebhookError> {
    if status.is_success() {
        return Ok(());
    }
    let advice = match status.as_u16() {
        300..=399 => {
            " (redirects are not followed; configure the redirect's target as the URL, and restart)"
        }
        401 | 403 => " (access denied; configure a new URL, and restart)",
        404 | 410 => " (URL not found; configure a new URL, and restart)",
        400 | 413 | 415 | 422 => " (message rejected; check --format)",
        _ => "",
    };
    let is_transient = matches!(status.as_u16(), 408 | 425 | 429 | 500..);
    let backoff = if is_transient {
        retry_after(headers).map(|backoff| backoff.clamp(BACKOFF_MIN, RETRY_AFTER_MAX))
    } else {
        Some(BACKOFF_AFTER_REJECTION)
    };
    let is_bad_message = matches!(status.as_u16(), 400 | 413 | 422);
    Err(WebhookError {
        why: format!("returned HTTP {}{advice}", status.as_u16()),
        backoff,
        is_bad_message,
    })
}

/// Reads the URL. Errors never quote any part of it.
fn url(file: Option<&Path>) -> Result<Uri, CliError> {
    let (source, bytes) = match file {
        Some(path) if path.to_string_lossy().contains("://") => {
            let text = "--to-file takes a file that contains the URL, not the URL itself, because the URL \
                 is a secret";
            return Err(CliError::usage(text));
        }
        Some(path) => {
            let source = path.display().to_string();
            let bytes = std::fs::read(path)
                .map_err(|error| CliError::usage(format!("cannot read {source}: {error}")))?;
            (source, bytes)
        }
        None => {
            let Some(value) = std::env::var_os(VARIABLE) else {
                let text = format!(
                    "no webhook URL; pass a file that contains it with --to-file, or set {VARIABLE}"
                );
                return Err(CliError::usage(text));
            };
            (VARIABLE.to_owned(), value.into_encoded_bytes())
        }
    };
    read(&bytes).map_err(|why| CliError::usage(format!("{source} {why}")))
}

fn read(bytes: &[u8]) -> Result<Uri, &'static str> {
    let given = text::value(text::decode(bytes).map_err(|_| "is not valid UTF-8")?);
    if given.is_empty() {
        return Err("is empty; it must contain the webhook URL");
    }
    if given.contains(char::is_whitespace) {
        return Err("contains more than one word; it must contain only the webhook URL");
    }
    let url = given.parse().ok().filter(|url: &Uri| {
        let has_host = url.host().is_some_and(|host| !host.is_empty());
        has_host && matches!(url.scheme_str(), Some("https" | "http"))
    });
    url.ok_or("does not contain a valid URL that starts with https:// or http://")
}

#[cfg(test)]
mod tests {
    use hyper::header::{HeaderValue, RETRY_AFTER};

    use super::*;

    #[test]
    fn url_file_tolerates_bom_quotes_and_line_ending() {
        for good in ["https://chat.example/a?b=c", "\u{feff}\"http://127.0.0.1:8080/a\"\r\n"] {
            assert!(read(good.as_bytes()).is_ok(), "{good}");
        }
        for bad in ["", "\n", "chat.example/a", "ftp://a/b", "https://", "https://a b", "//a/b"] {
            assert!(read(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn discord_url_waits_for_the_message_to_be_saved() {
        let url = |text: &str, form| request_url(&text.parse().expect("a URL"), form);
        for (given, expected) in [
            ("https://chat.example/a", "https://chat.example/a?wait=true"),
            ("https://chat.example/a?thread_id=7", "https://chat.example/a?thread_id=7&wait=true"),
            ("https://chat.example/a?wait=false", "https://chat.example/a?wait=true"),
        ] {
            assert_eq!(url(given, PayloadFormat::Discord), expected);
            assert_eq!(url(given, PayloadFormat::Slack), given);
        }
    }

    #[test]
    fn webhook_backoff_stays_short_during_long_outage() {
        let backoff = (0..1_000).fold(BACKOFF_MIN, |backoff, _| longer(backoff));
        assert!(backoff < Duration::from_secs(10), "{backoff:?}");
    }

    #[test]
    fn response_status_determines_backoff() {
        let classify_response = |status: u16, after: Option<&'static str>| {
            let after = after.map(|after| (RETRY_AFTER, HeaderValue::from_static(after)));
            classify_response(
                StatusCode::from_u16(status).expect("a status"),
                &after.into_iter().collect(),
            )
        };
        let backoff =
            |status, after| classify_response(status, after).expect_err("a refusal").backoff;
        assert_eq!(classify_response(202, None), Ok(()));
        assert_eq!(backoff(429, Some("7")), Some(Duration::from_secs(7)));
        assert_eq!(backoff(503, Some("999999")), Some(RETRY_AFTER_MAX));
        assert_eq!(backoff(429, Some("Thu, 01 Jan 1970 00:00:00 GMT")), Some(BACKOFF_MIN));
        assert_eq!(backoff(500, None), None);
        for status in [302, 401, 404, 410] {
            assert_eq!(backoff(status, Some("1")), Some(BACKOFF_AFTER_REJECTION), "{status}");
        }
        assert!(classify_response(400, None).expect_err("a refusal").is_bad_message);
    }
}
