//! Answers one peer node's leader checks.

use flotilla_proto::raft_v1 as pb;
use flotilla_types::limits::GROUPS_MAX;
use futures::{Stream, stream};
use tonic::{Status, Streaming};

use crate::transport::server::IncomingStream;

/// The most checks in one message: one for each group and the controller. A longer message ends the stream.
pub(super) const MESSAGE_CHECKS_MAX: usize = GROUPS_MAX + 1;

/// Returns the replies to `messages`. They end when the peer's stream does.
pub(crate) fn replies(
    incoming: IncomingStream,
    messages: Streaming<pb::LeaderChecks>,
) -> impl Stream<Item = Result<pb::LeaderCheckReplies, Status>> + Send + 'static {
    stream::unfold((incoming, messages), |(mut incoming, mut messages)| async move {
        let checks = incoming.next(&mut messages).await?.checks;
        let replies = (checks.len() <= MESSAGE_CHECKS_MAX).then(|| answer(&mut incoming, &checks))?;
        Some((Ok(replies), (incoming, messages)))
    })
}

fn answer(incoming: &mut IncomingStream, checks: &[pb::LeaderCheck]) -> pb::LeaderCheckReplies {
    let mut replies = pb::LeaderCheckReplies::default();
    for check in checks {
        let Ok((handler, vote)) = incoming.route_check(check) else {
            replies.push_results(pb::LeaderCheckResult::NoAnswer);
            continue;
        };
        let hibernating_at = check.hibernating_at.as_ref().map(crate::convert::log_id_from_pb);
        replies.push_results(handler.check_leader(vote, hibernating_at));
        if replies.clock_ms == 0 {
            replies.clock_ms = handler.peers.clock.now_ms();
            replies.set_disk_pressure(handler.space.pressure());
        }
    }
    replies
}
