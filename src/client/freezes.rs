//! Freezes: a program or a person keeps new clients away from a lock, or from all below a prefix.

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;

use crate::call::{Repeat, encode};
use crate::client::{Client, PATH, QUERY, request_id};
use crate::error::ClientError;
use crate::wire::{
    EditFreezeRequest, Freeze, FreezeRequest, Freezes, Frozen, LiftRequest, Lifted, Plan,
    PlanRemoved,
};

impl Client {
    /// Freezes a lock, or all below a prefix that ends in a slash. Releasing the lease in the answer lifts the freeze.
    pub async fn freeze(&self, mut request: FreezeRequest) -> Result<Frozen, ClientError> {
        request.request_id.get_or_insert_with(request_id);
        self.send(Method::POST, "/v1/freezes", encode(&request)?, Repeat::Freely).await
    }

    /// Plans a freeze that begins by itself: the request has `from` and `until`, or `every` and `zone`.
    pub async fn plan_freeze(&self, mut request: FreezeRequest) -> Result<Plan, ClientError> {
        request.request_id.get_or_insert_with(request_id);
        self.send(Method::POST, "/v1/freezes", encode(&request)?, Repeat::AfterLoss).await
    }

    /// Removes a planned freeze, and lifts it if it is in force.
    pub async fn remove_plan(&self, plan: &str) -> Result<PlanRemoved, ClientError> {
        let path = format!("/v1/freezes/{}", utf8_percent_encode(plan, PATH));
        self.send(Method::DELETE, &path, Bytes::new(), Repeat::Never).await
    }

    /// Shows the freezes of names with this prefix, and those that are planned.
    pub async fn freezes(&self, prefix: &str) -> Result<Freezes, ClientError> {
        let path = format!("/v1/freezes?prefix={}", utf8_percent_encode(prefix, QUERY));
        self.get(&path).await
    }

    /// Does the same from the state of one node, which needs no leader and may be old.
    pub async fn stale_freezes(&self, prefix: &str) -> Result<Freezes, ClientError> {
        let prefix = utf8_percent_encode(prefix, QUERY);
        self.get(&format!("/v1/freezes?prefix={prefix}&consistency=stale")).await
    }

    /// Shows the freezes that cover a lock, and those that are planned for it.
    pub async fn freezes_over(&self, lock: &str) -> Result<Freezes, ClientError> {
        let path = format!("/v1/freezes?lock={}", utf8_percent_encode(lock, QUERY));
        self.get(&path).await
    }

    /// Changes the end or the reason of a freeze of any client; needs the right `force`. The client that froze needs
    /// only [`Client::edit_lease`].
    pub async fn edit_freeze(&self, request: EditFreezeRequest) -> Result<Freeze, ClientError> {
        self.send(Method::POST, "/v1/freezes/edit", encode(&request)?, Repeat::AfterLoss).await
    }

    /// Lifts the freezes of others. `name` is exactly what was frozen; needs the right `force`.
    pub async fn lift_freezes(&self, name: &str, reason: &str) -> Result<Lifted, ClientError> {
        let request = LiftRequest { name: name.to_owned(), reason: reason.to_owned() };
        self.send(Method::POST, "/v1/freezes/lift", encode(&request)?, Repeat::Never).await
    }
}
