//! Lets the Redis port read the node's own replicas.

use flotilla_node_data::kv::command_handler::CommandHandler;
use flotilla_proto::kv_v1::Get;
use flotilla_redis::{LocalRead, LocalReplicas};
use futures::future::BoxFuture;

/// Reads through a handler.
pub(super) struct Reader(pub CommandHandler);

impl LocalReplicas for Reader {
    fn read(&self, gets: Vec<Get>) -> BoxFuture<'_, Option<LocalRead>> {
        Box::pin(async move {
            let read = self.0.read_unconfirmed(gets).await?;
            Some(LocalRead { results: read.results, is_from_leaders: read.is_from_leaders })
        })
    }
}
