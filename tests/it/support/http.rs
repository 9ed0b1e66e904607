//! A small HTTP/1.1 client with a deadline and one connection per request. It can also disconnect
//! before the response.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use serde_json::Value;

/// Status and JSON body of a response. The body is null if it is not JSON.
#[derive(Debug, Clone)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) body: Value,
}

impl Response {
    pub(crate) fn text(&self, field: &str) -> String {
        self.body[field].as_str().unwrap_or_default().to_owned()
    }

    pub(crate) fn number(&self, field: &str) -> u64 {
        self.body[field].as_u64().unwrap_or_default()
    }
}

/// Sends a request and returns the connection without reading the response.
pub(crate) fn send_only(
    address: &str,
    method: &str,
    path: &str,
    body: &str,
) -> std::io::Result<TcpStream> {
    send_with_headers(address, method, path, "connection: close\r\n", body)
}

/// Like [`send_only`], but the connection stays open unless `headers` closes it. Each line of
/// `headers` ends with `\r\n`.
pub(crate) fn send_with_headers(
    address: &str,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {length}");
    stream.write_all(format!("{head}\r\n{headers}\r\n{body}").as_bytes())?;
    Ok(stream)
}

/// Returns the body of a response that is not JSON.
pub(crate) fn get_text(address: &str, path: &str, deadline: Duration) -> std::io::Result<String> {
    let text = read_to_end(send_only(address, "GET", path, "")?, deadline)?;
    let (_, body) = text.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    Ok(body.to_owned())
}

/// Sends one request. Fails if the connection fails or breaks, or if there is no response within
/// the deadline.
pub(crate) fn send_request(
    address: &str,
    method: &str,
    path: &str,
    body: &str,
    deadline: Duration,
) -> std::io::Result<Response> {
    read_response(send_only(address, method, path, body)?, deadline)
}

/// Reads the response to a request.
pub(crate) fn read_response(stream: TcpStream, deadline: Duration) -> std::io::Result<Response> {
    let text = read_to_end(stream, deadline)?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    let status = head.get(9..12).and_then(|code| code.parse().ok());
    let status = status.ok_or(std::io::ErrorKind::InvalidData)?;
    Ok(Response { status, body: serde_json::from_str(body).unwrap_or(Value::Null) })
}

/// Sends a request, half-closes the connection as `nc -N` does, and reads the response. Also fails
/// if the node closes the connection without responding.
pub(crate) fn send_and_half_close(
    address: &str,
    method: &str,
    path: &str,
    body: &str,
    deadline: Duration,
) -> std::io::Result<Response> {
    let stream = send_only(address, method, path, body)?;
    stream.shutdown(Shutdown::Write)?;
    read_response(stream, deadline)
}

/// Like [`Read::read`], but retries when a signal interrupts the call.
///
/// Linux does not restart a read on a socket with a timeout, even if the signal has no handler.
/// Tests run as threads of one process, so a signal that has nothing to do with a test, such as
/// SIGCHLD for another test's child, could otherwise fail it.
pub(crate) fn read_some(stream: &mut TcpStream, buffer: &mut [u8]) -> std::io::Result<usize> {
    loop {
        match stream.read(buffer) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Reads until the connection ends.
pub(crate) fn read_to_end(mut stream: TcpStream, deadline: Duration) -> std::io::Result<String> {
    let until = Instant::now() + deadline;
    let mut bytes = Vec::new();
    let mut part = [0; 16 * 1024];
    loop {
        let left = until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        stream.set_read_timeout(Some(left))?;
        match read_some(&mut stream, &mut part)? {
            0 => break,
            count => bytes.extend_from_slice(&part[..count]),
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
