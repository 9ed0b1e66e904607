//! The webhook: reads its URL, posts to it, and repeats what it does not accept.
//!
//! The URL is a secret, also in part: no message has it, its host, or an error that may quote them.

use std::error::Error;
use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connect, HttpConnector};
use hyper_util::client::legacy::{Client, ResponseFuture};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioExecutor;
use oarlock_text::text;
use rustls::crypto::ring::default_provider;
use sha2::{Digest, Sha256};
use tokio::time::{sleep, timeout};

use super::message::{self, Notice};
use super::payload::Form;
use crate::cli::output::time_format::{now_ms, span};
use crate::cli::{Failure, note};

/// The variable that may hold the URL.
const VARIABLE: &str = "OARLOCK_WEBHOOK";
/// How long one attempt may take.
const ATTEMPT_MAX: Duration = Duration::from_secs(30);
/// Pause after a failure that may pass. It doubles up to the greatest one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_mins(1);
/// Pause after an answer that stays the same until a person changes something.
const PAUSE_OF_REFUSED: Duration = Duration::from_mins(5);
/// Longest pause that a webhook may ask for.
const PAUSE_ASKED_MAX: Duration = Duration::from_hours(1);

/// Sends one request, over a new connection.
type Sender = Box<dyn Fn(Request<Full<Bytes>>) -> ResponseFuture>;

pub(super) struct Hook {
    url: Uri,
    form: Form,
    sender: Sender,
}

/// Why the webhook did not accept a message.
#[derive(Debug, PartialEq, Eq)]
struct HookRefusal {
    why: String,
    /// The pause that the answer asks for or needs.
    pause: Option<Duration>,
    /// Whether another message may be accepted.
    is_of_message: bool,
}

impl Hook {
    /// The webhook whose URL is in this file, or in the variable.
    pub(super) fn open(file: Option<&Path>, form: Form) -> Result<Self, Failure> {
        let url = url(file)?;
        let sender = sender(&url)?;
        Ok(Self { url, form, sender })
    }

    /// Tells webhooks and prefixes apart in the names of locks. Too short to find the URL with it.
    pub(super) fn mark(&self, prefix: &str) -> String {
        let digest = Sha256::digest(format!("{}\n{prefix}", self.url));
        let mark = digest.iter().take(4).fold(0_u32, |mark, byte| mark << 8 | u32::from(*byte));
        format!("{mark:08x}")
    }

    /// Returns once the webhook has accepted the notices, however long that takes.
    pub(super) async fn send(&self, notices: &[Notice]) {
        for message in self.form.messages(notices, now_ms()) {
            self.send_message(message).await;
        }
    }

    async fn send_message(&self, notices: &[Notice]) {
        let mut pause = PAUSE_MIN;
        let mut logged = String::new();
        let mut is_substitute = false;
        loop {
            let substitute = [message::of_refused(notices.len())];
            let sent = if is_substitute { &substitute } else { notices };
            let body = self.form.body(sent, now_ms()).to_string();
            let Err(refusal) = self.post(body).await else { break };
            // A message that the webhook cannot read holds up no others, if it reads others.
            is_substitute = refusal.is_of_message && !is_substitute;
            let next = if is_substitute { PAUSE_MIN } else { refusal.pause.unwrap_or(pause) };
            if refusal.why != logged {
                let next = span(next);
                note(&format!("oarlock: the webhook {}; trying again in {next}", refusal.why));
                logged = refusal.why;
            }
            sleep(next).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
        if is_substitute {
            let text = Form::text(notices, now_ms());
            note(&format!("oarlock: the webhook accepts other messages; left out:\n{text}"));
        } else if !logged.is_empty() {
            note("oarlock: the webhook accepts notices again");
        }
    }

    async fn post(&self, body: String) -> Result<(), HookRefusal> {
        let request = Request::builder()
            .method(Method::POST)
            .uri(&self.url)
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, concat!("oarlock/", env!("CARGO_PKG_VERSION")))
            .body(Full::from(body))
            .map_err(|_| HookRefusal::passing("cannot be asked".to_owned()))?;
        // Redirects are not followed: they could lead a secret URL or a notice to another place.
        match timeout(ATTEMPT_MAX, (self.sender)(request)).await {
            Err(_) => {
                Err(HookRefusal::passing(format!("does not answer within {}", span(ATTEMPT_MAX))))
            }
            Ok(Err(error)) => Err(HookRefusal::passing(cause(&error).to_owned())),
            Ok(Ok(response)) => judged(response.status(), response.headers()),
        }
    }
}

impl HookRefusal {
    /// A failure that may pass by itself.
    fn passing(why: String) -> Self {
        Self { why, pause: None, is_of_message: false }
    }
}

/// Whether an answer means that the message was accepted.
fn judged(status: StatusCode, headers: &HeaderMap) -> Result<(), HookRefusal> {
    if status.is_success() {
        return Ok(());
    }
    let advice = match status.as_u16() {
        300..=399 => {
            ": it redirects, and redirects are not followed; write the URL that it names into the file"
        }
        401 | 403 => ": it does not accept the URL; write a new one into the file, and start again",
        404 | 410 => ": it knows no such URL; write a new one into the file, and start again",
        400 | 413 | 415 | 422 => ": it cannot read the message; is --format right?",
        _ => "",
    };
    let is_passing = matches!(status.as_u16(), 408 | 425 | 429 | 500..);
    let pause =
        if is_passing { headers.get(RETRY_AFTER).and_then(asked) } else { Some(PAUSE_OF_REFUSED) };
    let is_of_message = matches!(status.as_u16(), 400 | 413 | 422);
    Err(HookRefusal { why: format!("answers {}{advice}", status.as_u16()), pause, is_of_message })
}

/// The pause that `Retry-After` asks for, in seconds or until a date.
fn asked(value: &HeaderValue) -> Option<Duration> {
    let value = value.to_str().ok()?.trim();
    let seconds = value.parse().map(Duration::from_secs).ok();
    let until = || {
        let date = httpdate::parse_http_date(value).ok()?.duration_since(std::time::UNIX_EPOCH);
        Some(date.ok()?.saturating_sub(Duration::from_millis(now_ms())))
    };
    seconds.or_else(until).map(|pause| pause.clamp(PAUSE_MIN, PAUSE_ASKED_MAX))
}

/// Why no answer came, without names and addresses.
fn cause(error: &(dyn Error + 'static)) -> &'static str {
    let mut next = Some(error);
    while let Some(error) = next {
        match error.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(_)) => {
                return "shows a certificate that this system does not trust for its name; `SSL_CERT_FILE` may name \
                        another list of authorities";
            }
            Some(_) => return "speaks no TLS that this program speaks",
            None => {}
        }
        let socket = error.downcast_ref::<io::Error>();
        match socket.map(io::Error::kind) {
            Some(io::ErrorKind::ConnectionRefused) => return "refuses connections",
            Some(io::ErrorKind::ConnectionReset) => return "closed the connection",
            _ => {}
        }
        // Errors of TLS travel inside those of sockets, which do not name them as their source.
        next = match socket.and_then(io::Error::get_ref) {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    "cannot be reached, or gives no answer in HTTP"
}

/// Reads the URL, and quotes nothing of it.
fn url(file: Option<&Path>) -> Result<Uri, Failure> {
    let (source, bytes) = match file {
        Some(path) if path.to_string_lossy().contains("://") => {
            let text =
                "--to-file names a file with the URL; it is not the URL itself, which is a secret";
            return Err(Failure::usage(text));
        }
        Some(path) => {
            let source = path.display().to_string();
            let bytes = std::fs::read(path)
                .map_err(|error| Failure::usage(format!("read {source}: {error}")))?;
            (source, bytes)
        }
        None => {
            let Some(value) = std::env::var_os(VARIABLE) else {
                let text = format!(
                    "name the file with the URL of the webhook with --to-file, or put the URL into {VARIABLE}"
                );
                return Err(Failure::usage(text));
            };
            (VARIABLE.to_owned(), value.into_encoded_bytes())
        }
    };
    read(&bytes).map_err(|why| Failure::usage(format!("{source} {why}")))
}

fn read(bytes: &[u8]) -> Result<Uri, &'static str> {
    let given = text::value(text::decode(bytes).map_err(|_| "is not UTF-8")?);
    if given.is_empty() {
        return Err("is empty; it holds the URL of the webhook");
    }
    if given.contains(char::is_whitespace) {
        return Err("holds more than one word; it holds the URL of the webhook and nothing else");
    }
    let url = given.parse().ok().filter(|url: &Uri| {
        let has_host = url.host().is_some_and(|host| !host.is_empty());
        has_host && matches!(url.scheme_str(), Some("https" | "http"))
    });
    url.ok_or("holds no valid URL that begins with https:// or http://")
}

/// How requests get to the webhook: over TLS with the authorities of the system, and through the proxy that
/// `HTTPS_PROXY` names.
fn sender(url: &Uri) -> Result<Sender, Failure> {
    let mut plain = HttpConnector::new();
    plain.enforce_http(false);
    if url.scheme_str() == Some("http") {
        return Ok(through(plain));
    }
    let tls = HttpsConnectorBuilder::new()
        .with_provider_and_native_roots(default_provider())
        .map_err(|error| Failure::usage(format!("read the authorities of this system: {error}")))?
        .https_only()
        .enable_http1();
    let Some(proxy) = Matcher::from_env().intercept(url) else {
        return Ok(through(tls.wrap_connector(plain)));
    };
    let mut tunnel = Tunnel::new(proxy.uri().clone(), plain);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    Ok(through(tls.wrap_connector(tunnel)))
}

fn through<C: Connect + Clone + Send + Sync + 'static>(connector: C) -> Sender {
    // A connection that idled may be dead, and it would be unknown whether a notice arrived.
    let client = Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector);
    Box::new(move |request| client.request(request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_read_as_editors_save_it() {
        for good in ["https://chat.example/a?b=c", "\u{feff}\"http://127.0.0.1:8080/a\"\r\n"] {
            assert!(read(good.as_bytes()).is_ok(), "{good}");
        }
        for bad in ["", "\n", "chat.example/a", "ftp://a/b", "https://", "https://a b", "//a/b"] {
            assert!(read(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_bad_certificate_is_named_however_deep_its_error_is() {
        let error = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let error = io::Error::other(io::Error::new(io::ErrorKind::InvalidData, error));
        assert!(cause(&error).contains("certificate"));
        assert_eq!(
            cause(&io::Error::from(io::ErrorKind::ConnectionRefused)),
            "refuses connections"
        );
    }

    #[test]
    fn answers_say_whether_and_when_to_try_again() {
        let judged = |status: u16, after: Option<&'static str>| {
            let after = after.map(|after| (RETRY_AFTER, HeaderValue::from_static(after)));
            judged(StatusCode::from_u16(status).expect("a status"), &after.into_iter().collect())
        };
        let pause = |status, after| judged(status, after).expect_err("a refusal").pause;
        assert_eq!(judged(202, None), Ok(()));
        assert_eq!(pause(429, Some("7")), Some(Duration::from_secs(7)));
        assert_eq!(pause(503, Some("999999")), Some(PAUSE_ASKED_MAX));
        assert_eq!(pause(429, Some("Thu, 01 Jan 1970 00:00:00 GMT")), Some(PAUSE_MIN));
        assert_eq!(pause(500, None), None);
        for status in [302, 401, 404, 410] {
            assert_eq!(pause(status, Some("1")), Some(PAUSE_OF_REFUSED), "{status}");
        }
        assert!(judged(400, None).expect_err("a refusal").is_of_message);
    }
}
