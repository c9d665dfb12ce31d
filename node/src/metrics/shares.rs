//! How close users are to their shares. `flotilla status` has their names.

use std::fmt;

use flotilla_proto::kv_v1::ShareUsage;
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
