//! The reply of a node that is [starting](crate::net::starting).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, copy, sink};

use super::connection::reject;
use crate::net::protocol::ClientStream;

/// Replies to the first command with `reason`. Clients retry after `LOADING`.
pub fn respond_while_starting(
    mut stream: ClientStream,
    reason: Arc<str>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // A client would take a reply before its command for a broken connection.
        if stream.read_u8().await.is_ok() {
            reject(&mut stream, &format!("LOADING not applied, because {reason}")).await;
            // A close with unread input would reset the connection.
            let _ = copy(&mut stream, &mut sink()).await;
        }
    })
}
