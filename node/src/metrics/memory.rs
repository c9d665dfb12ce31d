//! The shares of the memory budget.

use std::fmt;

use flotilla_node_data::NodeContext;
use flotilla_node_data::replica::HostedReplica;
use flotilla_resources::memory::Share;

use super::page::{Page, label};

pub fn encode(page: &mut Page<'_>, context: &NodeContext) -> fmt::Result {
    let budget = context.store.memory();
    page.gauges(
        "flotilla_memory_share_used_bytes",
        "Memory that is counted against a share.",
        Share::ALL.map(|share| (label("share", share.name()), used_bytes(context, share))),
    )?;
    page.gauge(
        "flotilla_memory_pressure",
        "1 while the node admits less work for lack of memory, and 2 while it also closes connections.",
        budget.pressure() as u64,
    )
}

fn used_bytes(context: &NodeContext, share: Share) -> u64 {
    let store = &context.store;
    match share {
        Share::BlockCache => store.disk().stats().block_cache_bytes,
        Share::WriteBuffer => store.disk().stats().write_buffer_bytes,
        Share::LogBuffer => store.log_stats().memtable_bytes,
        Share::LogQueue => store.log_queue_bytes() as u64,
        Share::EntryCache => {
            let caches = context.replicas.all().into_iter().map(|(_, hosted)| match hosted {
                HostedReplica::Controller(group) => group.entry_cache_bytes(),
                HostedReplica::Shards(group) => group.entry_cache_bytes(),
            });
            caches.sum::<usize>() as u64
        }
        _ => store.memory().pool(share).used() as u64,
    }
}
