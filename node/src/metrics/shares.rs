//! How close users are to their shares, and which of their requests have exceeded a limit.

use std::fmt;

use flotilla_proto::kv_v1::{OversizedRequests, ShareUsage};
use flotilla_types::shares::ResourceKind;

use super::page::{Page, label};

pub fn encode(page: &mut Page<'_>, usages: &[ShareUsage]) -> fmt::Result {
    let series = ResourceKind::ALL.map(|resource| {
        let usage = usages.iter().find(|usage| usage.resource == resource.name());
        (label("resource", resource.name()), usage.map_or(0.0, |it| it.held as f64 / it.share.max(1) as f64))
    });
    page.gauges(
        "flotilla_user_share_used_ratio",
        "The largest part of its share of a resource that any user holds.",
        series,
    )
}

pub fn encode_oversized(page: &mut Page<'_>, requests: &[OversizedRequests]) -> fmt::Result {
    // The series without a user and a command lets a query tell "none" from "not scraped".
    let none = OversizedRequests::default();
    page.counters(
        "flotilla_redis_oversized_requests_total",
        "Redis requests that have failed at a limit on their size or their time.",
        requests
            .iter()
            .chain([&none])
            .map(|it| ([("user", it.user.clone()), ("command", it.command.clone())], it.count)),
    )
}
