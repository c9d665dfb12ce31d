//! The etcd keyspaces. Any user sees how many are full, but only a monitoring user sees each one.

use std::fmt;

use flotilla_admin::health::QuotaState;
use flotilla_etcd_messages::keyspace::Traffic;
use flotilla_proto::monitor_v1::KeyspaceSize;

use super::Audience;
use super::page::{Page, label};
use crate::keyspaces::{KeyspaceMonitor, REPORTED_MAX};

/// The name and the help text of a metric, and the function that returns its value for one keyspace.
type Family<T> = (&'static str, &'static str, fn(&T) -> u64);

const SIZES: [Family<KeyspaceSize>; 4] = [
    ("flotilla_keyspace_bytes", "Size of a keyspace with its history. Only its leader reports it.", |it| {
        it.bytes
    }),
    ("flotilla_keyspace_live_bytes", "Size of a keyspace without its history.", |it| it.live_bytes),
    ("flotilla_keyspace_quota_bytes", "Limit on the size of a keyspace.", |it| it.quota_bytes),
    ("flotilla_keyspace_keys", "Keys of a keyspace.", |it| it.keys),
];

const TRAFFIC: [Family<Traffic>; 3] = [
    ("flotilla_keyspace_reads_total", "Reads of a keyspace that this node's etcd port has served.", |it| {
        it.reads
    }),
    ("flotilla_keyspace_writes_total", "Writes to a keyspace that this port has served.", |it| it.writes),
    ("flotilla_keyspace_events_total", "Events that this port has sent to watchers.", |it| it.events),
];

pub fn encode(page: &mut Page<'_>, keyspaces: &KeyspaceMonitor, audience: Audience) -> fmt::Result {
    let sizes = keyspaces.sizes();
    page.gauges(
        "flotilla_keyspaces",
        "Keyspaces of the groups that this node leads, by how much of its quota each uses without its history.",
        QuotaState::ALL.map(|state| {
            (label("state", state.name()), sizes.iter().filter(|it| QuotaState::of(it) == state).count())
        }),
    )?;
    if audience == Audience::AnyUser {
        return Ok(());
    }
    for (name, help, value) in SIZES {
        let series = sizes.iter().take(REPORTED_MAX).map(|it| (label("keyspace", &it.name), value(it)));
        page.gauges(name, help, series)?;
    }
    let traffic = keyspaces.traffic();
    for (name, help, value) in TRAFFIC {
        page.counters(name, help, traffic.iter().map(|it| (label("keyspace", &it.name), value(it))))?;
    }
    page.gauges(
        "flotilla_keyspace_watchers",
        "Watchers of a keyspace that are open on this node's etcd port.",
        traffic.iter().map(|it| (label("keyspace", &it.name), it.watchers)),
    )
}
