//! Requests that create, list and revoke access tokens.

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::client::{Client, QUERY};
use crate::error::ClientError;
use crate::retry::{RetryPolicy, encode};
use crate::wire::{
    AccessToken, AccessTokenRequest, AccessTokenRevoked, AccessTokens, FirstTokenRequest,
};

impl Client {
    /// Lists the tokens, without their secrets, as seen by the responding node.
    pub async fn tokens(&self) -> Result<AccessTokens, ClientError> {
        self.get("/v1/tokens").await
    }

    /// Creates a token. If the response is lost, the token may exist although no client has its
    /// secret. List the tokens and revoke it in that case.
    pub async fn create_token(
        &self,
        request: &AccessTokenRequest,
    ) -> Result<AccessToken, ClientError> {
        self.send(Method::POST, "/v1/tokens", encode(request)?, RetryPolicy::Never).await
    }

    /// Creates the first token, which has all permissions. Allowed only from a node's own host.
    pub async fn first_token(&self, name: &str) -> Result<AccessToken, ClientError> {
        let body = encode(&FirstTokenRequest { name: name.to_owned() })?;
        self.send(Method::POST, "/v1/tokens/init", body, RetryPolicy::Never).await
    }

    /// Revokes a token, given its id or the full token. A second call reports that it does not
    /// exist.
    pub async fn revoke_token(&self, token_id: &str) -> Result<AccessTokenRevoked, ClientError> {
        let path = format!("/v1/tokens/{}", utf8_percent_encode(id_of(token_id), QUERY));
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Never).await
    }
}

/// Extracts the id from a full token. The secret must not appear in the URL, which proxies log.
fn id_of(text: &str) -> &str {
    let text = text.trim();
    let after_kind = text.strip_prefix("oarkey1-");
    after_kind.map_or(text, |rest| rest.split('-').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_revoked_without_its_secret() {
        let id = "0123456789abcdef";
        for text in [id, "oarkey1-0123456789abcdef-0123456789abcdef0123456789abcdef\n"] {
            assert_eq!(id_of(text), id);
        }
        assert_eq!(id_of("cert-ci"), "cert-ci");
        assert_eq!(id_of("oarkey1-"), "");
    }
}
