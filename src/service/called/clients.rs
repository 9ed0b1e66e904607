//! Questions about the clients of all nodes.
//!
//! Some clients of Redis take a lock by being the only one who follows its channel. An answer that leaves out a node would
//! give the lock to two of them, so there is none unless every member answers. A count for display may do without some.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::Service;
use crate::call::{Call, Reply, ReplyBody};
use crate::error::ServiceError;
use crate::observer::OfClients;
use crate::replicator::Replicator;

impl<R: Replicator> Service<R> {
    /// Sets what answers for this node.
    pub fn on_question(&self, answer: OfClients) {
        let _ = self.leader.of_clients.set(answer);
    }

    /// Asks all nodes. The answer of this one comes first.
    pub async fn ask_all_nodes(
        &self,
        question: &[Vec<u8>],
        deadline: Duration,
    ) -> Result<Vec<Vec<u8>>, ServiceError> {
        let own = Ok(self.leader.of_clients_here(question));
        std::iter::once(own).chain(self.ask_other_nodes(question, deadline).await).collect()
    }

    /// Asks the other nodes. Each of them may fail to answer in time.
    pub async fn ask_other_nodes(
        &self,
        question: &[Vec<u8>],
        deadline: Duration,
    ) -> Vec<Result<Vec<u8>, ServiceError>> {
        let status = self.replicator.status();
        let others = status.members.iter().map(|member| member.id);
        let asked = others.filter(|id| *id != status.node_id).map(|id| async move {
            let call = Call::OfClients(question.to_vec());
            match timeout(deadline, self.replicator.forward(id, None, call)).await {
                Ok(Ok(Reply { body: ReplyBody::OfClients(answer), .. })) => Ok(answer),
                _ => {
                    Err(ServiceError::Unknown(format!("node {id} says nothing about its clients")))
                }
            }
        });
        join_all(asked).await
    }
}
