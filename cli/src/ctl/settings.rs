//! `flotilla ctl settings`: changes the cluster settings and shows their effective values.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use flotilla_client::Admin;
use flotilla_proto::ctrl_v1::ClusterSettings;
use flotilla_proto::ctrl_v1::settings::{SETTINGS, Setting};
use serde_json::{Map, Value, json};

use crate::probe::{self, ClusterView, ProbedNode};
use crate::table::{self, table};
use crate::units::Unit;
use crate::{GlobalArgs, output};

pub const AFTER_HELP: &str = "\
Values accept units, such as move-bytes-per-second=50MiB/s or node-lost-after=5m. The value `default` \
unsets a setting. All changes are validated before any is applied; they are then committed one at a time.

A second table shows each node's limits on memory and open files, and the budgets that follow from them. They \
are fixed when the node starts (see --memory-limit-bytes in `flotilla node --help`).";

/// The value that unsets a cluster setting.
const UNSET: &str = "default";

/// A validated `NAME=VALUE` argument.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SettingChange {
    name: &'static str,
    /// The value as the controller expects it: an integer, with a unit for a duration, or `default`.
    value: String,
}

/// Parses and validates `NAME=VALUE`. Clap calls this for every argument before the command runs, so one
/// invalid change prevents all of them.
pub fn parse(text: &str) -> Result<SettingChange, String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, such as moves-max=2")?;
    let setting = Setting::from_name(name).ok_or_else(|| {
        let names: Vec<_> = SETTINGS.iter().map(|setting| setting.name).collect();
        format!("unknown cluster setting {name:?}; valid names: {}", names.join(", "))
    })?;
    if value == UNSET {
        return Ok(SettingChange { name: setting.name, value: UNSET.to_owned() });
    }
    let unit = Unit::of_setting(setting);
    let (min, max) = setting.range;
    let number = unit.parse(value).map_err(|error| format!("{name}: {error}"))?;
    if !(min..=max).contains(&number) {
        let range = unit.format_range(min, max);
        let example = unit.format(setting.default);
        return Err(format!("{name} must be {range}, for example {name}={example}"));
    }
    // The controller runs the same check, which includes rules other than the range.
    let value = format!("{number}{}", setting.duration_unit.unwrap_or_default());
    setting.set_from_str(&mut ClusterSettings::default(), &value)?;
    Ok(SettingChange { name: setting.name, value })
}

/// Commits `changes` one at a time, then prints every setting.
pub async fn run(global: &GlobalArgs, admin: &Admin, changes: Vec<SettingChange>) -> Result<()> {
    for (applied, SettingChange { name, value }) in changes.iter().enumerate() {
        admin.configure(name, value).await.with_context(|| {
            format!("failed to set {name} after applying {applied} of {} changes", changes.len())
        })?;
    }
    let configured = admin.registry().await?.settings.unwrap_or_default();
    // The changes are committed, so a failed probe must not fail the command. The budgets are then unknown.
    let view = probe::cluster_view(global).await.unwrap_or_default();
    let version = view.config.as_ref().map_or(0, |config| config.cluster_version);
    let resolved =
        SETTINGS.iter().map(|setting| (setting, Effective::resolve(setting, &configured, version)));
    if global.json {
        let settings: Map<String, Value> = resolved
            .map(|(setting, effective)| {
                (setting.name.to_owned(), effective.to_json(Unit::of_setting(setting)))
            })
            .collect();
        let budgets: Map<String, Value> =
            budgets(&view).map(|(name, values)| (name.to_owned(), values.to_json(Unit::of(name)))).collect();
        return output::json(&json!({ "settings": settings, "budgets": budgets }));
    }
    let mut rows = table(["setting", "value", "source", "description"]);
    for (setting, effective) in resolved {
        rows.add_row([
            setting.name.to_owned(),
            effective.format_value(Unit::of_setting(setting)),
            effective.source().to_owned(),
            setting.description.to_owned(),
        ]);
    }
    let mut limits = table(["node limit or budget", "value"]);
    for (name, values) in budgets(&view) {
        limits.add_row([name.to_owned(), values.format_value(Unit::of(name))]);
    }
    output::raw(&[table::render(&rows).as_bytes(), b"\n", table::render(&limits).as_bytes()])
}

/// Returns the name of each limit and budget that a node reports, with its value on every node.
fn budgets(view: &ClusterView) -> impl Iterator<Item = (&str, Effective)> {
    let names: BTreeSet<&String> = view.statuses().flat_map(|status| status.budgets.keys()).collect();
    names.into_iter().map(|name| {
        let reported = |probed: &ProbedNode| probed.status.as_ref().ok()?.budgets.get(name).copied();
        (name.as_str(), Effective::EachNode(view.nodes.iter().map(|it| (it.node, reported(it))).collect()))
    })
}

/// The effective value of a cluster setting or a budget, by source.
#[derive(PartialEq, Eq, Debug)]
enum Effective {
    /// The value that is set for the cluster.
    Cluster(u64),
    /// The built-in default.
    BuiltIn(u64),
    /// The budget of each node, by node id; `None` if the node is unreachable.
    EachNode(BTreeMap<u64, Option<u64>>),
}

impl Effective {
    fn resolve(setting: &Setting, configured: &ClusterSettings, cluster_version: u32) -> Self {
        let default = match setting.name {
            "auto-rebalance" => u64::from(configured.rebalances(cluster_version)),
            _ => setting.default,
        };
        setting.value(configured).map_or(Self::BuiltIn(default), Self::Cluster)
    }

    /// Returns the value, or `None` if it is unknown or differs between the reachable nodes.
    fn value(&self) -> Option<u64> {
        match self {
            Self::Cluster(value) | Self::BuiltIn(value) => Some(*value),
            Self::EachNode(nodes) => {
                let mut known = nodes.values().flatten().copied();
                let first = known.next()?;
                known.all(|value| value == first).then_some(first)
            }
        }
    }

    fn source(&self) -> &'static str {
        match self {
            Self::Cluster(_) => "cluster",
            Self::BuiltIn(_) => "default",
            Self::EachNode(_) => "node",
        }
    }

    /// Formats the value with its unit. Values that differ are listed by node:
    /// `4 (node 1,2), unknown (node 3)`.
    fn format_value(&self, unit: Unit) -> String {
        let format =
            |value: Option<u64>| value.map_or_else(|| "unknown".to_owned(), |value| unit.format(value));
        let mut nodes_by_value: BTreeMap<Option<u64>, Vec<String>> = BTreeMap::new();
        if let Self::EachNode(nodes) = self {
            for (node, value) in nodes {
                nodes_by_value.entry(*value).or_default().push(node.to_string());
            }
        }
        if nodes_by_value.len() <= 1 {
            return format(self.value());
        }
        let parts = nodes_by_value.iter().rev();
        let parts = parts.map(|(value, nodes)| format!("{} (node {})", format(*value), nodes.join(",")));
        parts.collect::<Vec<_>>().join(", ")
    }

    fn to_json(&self, unit: Unit) -> Value {
        let mut object = json!({
            "value": self.value(),
            "unit": unit,
            "display": self.format_value(unit),
            "source": self.source(),
        });
        if let Self::EachNode(nodes) = self {
            object["nodes"] = json!(nodes);
        }
        object
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_validated_and_converted_to_base_unit() {
        for (text, value) in
            [("moves-max=2", "2"), ("node-lost-after=1m", "60000ms"), ("moves-max=default", UNSET)]
        {
            assert_eq!(parse(text).unwrap().value, value);
        }
        for text in ["", "moves-max", "=2", "moves-max=", "moves=2", "moves-max=0", "node-lost-after=7s"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn budgets_that_differ_are_listed_by_node() {
        let budget = Effective::EachNode([(1, Some(1)), (2, Some(2)), (3, None)].into());
        assert_eq!(budget.value(), None);
        assert_eq!(budget.format_value(Unit::Number), "2 (node 2), 1 (node 1), unknown (node 3)");
    }
}
