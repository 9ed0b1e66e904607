//! Requests for sessions, which renew and expire a group of leases together.

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::client::Client;
use crate::error::ClientError;
use crate::net::url::QUERY;
use crate::request::api_request::RetryPolicy;
use crate::request::id::request_id;
use crate::request::json::encode;
use crate::wire::{Session, SessionClosed, SessionRequest};

impl Client {
    /// Opens a session.
    pub async fn open_session(&self, mut request: SessionRequest) -> Result<Session, ClientError> {
        request.request_id.get_or_insert_with(request_id);
        let body = encode(&request)?;
        let session: Session =
            self.send(Method::POST, "/v1/sessions", body, RetryPolicy::Hedged).await?;
        self.observe_ttl(Some(session.ttl_ms));
        Ok(session)
    }

    /// Shows the session with this id.
    pub async fn session(&self, session_id: &str) -> Result<Session, ClientError> {
        let path = format!("/v1/sessions/{}", utf8_percent_encode(session_id, QUERY));
        self.get(&path).await
    }

    /// Renews a session, and with it all its leases.
    pub async fn renew_session(&self, session_id: &str) -> Result<Session, ClientError> {
        let path = format!("/v1/sessions/{}/renew", utf8_percent_encode(session_id, QUERY));
        let (session, _body) = self.send_renewal::<Session>(&self.call(), &path).await?;
        self.observe_ttl(Some(session.ttl_ms));
        Ok(session)
    }

    /// Closes a session, and with it all its leases.
    pub async fn close_session(&self, session_id: &str) -> Result<SessionClosed, ClientError> {
        let path = format!("/v1/sessions/{}", utf8_percent_encode(session_id, QUERY));
        // Not hedged, because the response to a duplicate would report zero leases.
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Sequential).await
    }
}
