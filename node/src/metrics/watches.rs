//! The gateway's watches, and the polls of watchers.

use std::fmt;

use flotilla_node_data::kv::watch::Watches;
use flotilla_server::quota::NodeQuota;
use flotilla_types::shares::ResourceKind;

use super::page::Page;

pub fn encode(page: &mut Page<'_>, watches: &Watches, quota: &NodeQuota) -> fmt::Result {
    page.gauge(
        "flotilla_gateway_watches",
        "Open watches of the gateway's users.",
        quota.resource(ResourceKind::Watches).used(),
    )?;
    page.gauge(
        "flotilla_watch_waiting_polls",
        "Polls of watchers that wait for an event on this node.",
        watches.waiting_polls(),
    )?;
    page.counter(
        "flotilla_watch_events_total",
        "Events that this node has sent to watchers.",
        watches.events_sent(),
    )?;
    page.counter(
        "flotilla_watch_compacted_total",
        "Positions of watchers that this node has refused because their events are no longer retained.",
        watches.positions_compacted(),
    )
}
