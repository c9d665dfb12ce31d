//! Serves the commands of the node's own gateway in their callers' tasks.

use std::sync::Arc;

use flotilla_client::LocalNode;
use flotilla_proto::kv_v1::{CommandRequest, Reply};
use flotilla_server::auth::Caller;
use flotilla_server::quota::ClientQuota;
use flotilla_types::GroupId;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::command_handler::CommandHandler;
use super::stream::execute_scan;
use crate::code_probe;

/// The most committed entries that a current replica may have yet to apply.
const CURRENT_LAG_MAX: u64 = 64;

/// A handler that has the node's authority.
struct LocalCommands(CommandHandler);

impl CommandHandler {
    /// Returns a handler for the gateway, which has checked the permissions of its users. It refuses to get a
    /// value above `value_bytes_max`.
    pub fn into_local(mut self, quota: ClientQuota, value_bytes_max: usize) -> Arc<dyn LocalNode> {
        self.quota = quota;
        self.value_bytes_max = value_bytes_max;
        self.caller = Caller::unrestricted();
        Arc::new(LocalCommands(self))
    }
}

impl LocalCommands {
    fn complete(&self, mut reply: Reply) -> Reply {
        self.0.complete(&mut reply);
        reply
    }
}

impl LocalNode for LocalCommands {
    fn address(&self) -> &str {
        &self.0.context.identity.address
    }

    fn has_current_replica(&self, gid: u64) -> bool {
        self.0.context.replicas.shard_group(GroupId(gid)).is_some_and(|group| {
            group.leader().is_some() && group.apply_lag().is_some_and(|lag| lag <= CURRENT_LAG_MAX)
        })
    }

    fn execute(&self, mut request: CommandRequest) -> BoxFuture<'_, Reply> {
        let commands = &self.0;
        commands.hooks.faults.hit(code_probe::LOCAL_COMMAND);
        let in_flight = commands.context.replicas.in_flight_calls().token();
        if let Some(scan) = request.scan.take() {
            return Box::pin(async move {
                let _in_flight = in_flight;
                self.complete(execute_scan(commands, *scan).await)
            });
        }
        let mut routed = match commands.route(0, request, Instant::now()) {
            Ok(routed) => routed,
            Err(refusal) => return Box::pin(std::future::ready(self.complete(refusal))),
        };
        Box::pin(async move {
            let _in_flight = in_flight;
            let reply = commands.execute(&mut routed).await;
            commands.record_command(&routed, &reply, Instant::now());
            self.complete(reply)
        })
    }
}
