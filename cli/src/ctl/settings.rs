//! `flotilla ctl settings`: changes the cluster settings and shows their effective values.
//!
//! A cluster setting that is unset has a [`Fallback`]. If that is a node setting, the nodes report its value
//! in `GetStatus`, so this command queries all of them.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use flotilla_client::Admin;
use flotilla_node::NodeSettings;
use flotilla_proto::ctrl_v1::ClusterSettings;
use flotilla_proto::ctrl_v1::settings::{Fallback, SETTINGS, Setting};
use serde_json::{Map, Value, json};

use crate::probe::{self, ClusterView, ProbedNode};
use crate::table::{self, table};
use crate::units::Unit;
use crate::{GlobalArgs, output};

pub const AFTER_HELP: &str = "\
Values accept units, such as move-bytes-per-second=50MiB/s or node-lost-after-ms=5m. The value `default` \
unsets a setting. All changes are validated before any is applied; they are then committed one at a time.

The source column shows where the effective value comes from:
  cluster            set with this command
  node               unset; each node uses its own node setting (see `flotilla node --help`)
  controller-leader  unset; the node setting of the current controller leader applies
  default            unset; the built-in default applies

A second table shows each node's limits on memory and open files, and the budgets that follow from them. They \
are fixed when the node starts (see --memory-limit-bytes in `flotilla node --help`).";

/// The value that unsets a cluster setting.
const UNSET: &str = "default";

/// A validated `NAME=VALUE` argument.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SettingChange {
    name: &'static str,
    /// The value as the controller expects it: a bare number or `default`.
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
    let unit = Unit::of(name);
    let (min, max) = setting.range;
    let number = unit.parse(value).map_err(|error| format!("{name}: {error}"))?;
    if !(min..=max).contains(&number) {
        let example = match setting.fallback {
            Fallback::BuiltIn(value) => value,
            _ => setting.value(&NodeSettings::default().cluster_fallbacks()).unwrap_or(min),
        };
        let range = unit.format_range(min, max);
        let example = unit.format(example);
        return Err(format!("{name} must be {range}, for example {name}={example}"));
    }
    // The controller runs the same check, which includes rules other than the range.
    let value = number.to_string();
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
    // The changes are committed, so a failed probe must not fail the command. Node settings are then unknown.
    let view = probe::cluster_view(global).await.unwrap_or_default();
    let resolved = SETTINGS.iter().map(|setting| (setting, Effective::resolve(setting, &configured, &view)));
    if global.json {
        let settings: Map<String, Value> = resolved
            .map(|(setting, effective)| (setting.name.to_owned(), effective.to_json(Unit::of(setting.name))))
            .collect();
        let budgets: Map<String, Value> =
            budgets(&view).map(|(name, values)| (name.to_owned(), values.to_json(Unit::of(name)))).collect();
        return output::json(&json!({ "settings": settings, "budgets": budgets }));
    }
    let mut rows = table(["setting", "value", "source", "description"]);
    for (setting, effective) in resolved {
        rows.add_row([
            setting.name.to_owned(),
            effective.format_value(Unit::of(setting.name)),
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
    let statuses = view.nodes.iter().filter_map(|probed| probed.status.as_ref().ok());
    let names: std::collections::BTreeSet<&String> = statuses.flat_map(|it| it.budgets.keys()).collect();
    names.into_iter().map(|name| {
        let reported = |probed: &ProbedNode| probed.status.as_ref().ok()?.budgets.get(name).copied();
        (name.as_str(), Effective::EachNode(view.nodes.iter().map(|it| (it.node, reported(it))).collect()))
    })
}

/// The effective value of a cluster setting, by source.
#[derive(PartialEq, Eq, Debug)]
enum Effective {
    /// The value that is set for the cluster.
    Cluster(u64),
    /// The built-in default.
    BuiltIn(u64),
    /// The node setting of each node, by node id; `None` if the node is unreachable.
    EachNode(BTreeMap<u64, Option<u64>>),
    /// The id and node setting of the controller leader; `None` if no leader was reached.
    ControllerLeader(Option<(u64, u64)>),
}

impl Effective {
    fn resolve(setting: &Setting, configured: &ClusterSettings, view: &ClusterView) -> Self {
        if let Some(value) = setting.value(configured) {
            return Self::Cluster(value);
        }
        let reported =
            |probed: &ProbedNode| probed.status.as_ref().ok()?.setting_fallbacks.get(setting.name).copied();
        let nodes: BTreeMap<u64, Option<u64>> =
            view.nodes.iter().map(|probed| (probed.node, reported(probed))).collect();
        match setting.fallback {
            Fallback::BuiltIn(value) => Self::BuiltIn(value),
            Fallback::EachNode => Self::EachNode(nodes),
            Fallback::ControllerLeader => Self::ControllerLeader(
                view.leader(0).and_then(|(node, _)| Some((node, nodes.get(&node).copied().flatten()?))),
            ),
        }
    }

    /// Returns the value, or `None` if it is unknown or differs between the reachable nodes.
    fn value(&self) -> Option<u64> {
        match self {
            Self::Cluster(value) | Self::BuiltIn(value) => Some(*value),
            Self::ControllerLeader(leader) => leader.map(|(_, value)| value),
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
            Self::ControllerLeader(_) => "controller-leader",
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
        match self {
            Self::EachNode(nodes) => object["nodes"] = json!(nodes),
            Self::ControllerLeader(leader) => object["leader"] = json!(leader.map(|(node, _)| node)),
            Self::Cluster(_) | Self::BuiltIn(_) => {}
        }
        object
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_proto::kv_v1::{GetStatusResponse, ReplicaStatus};

    #[test]
    fn change_is_validated_and_converted_to_base_unit() {
        for (text, value) in
            [("moves-max=2", "2"), ("node-lost-after-ms=1m", "60000"), ("moves-max=default", UNSET)]
        {
            assert_eq!(parse(text).unwrap().value, value);
        }
        for text in ["", "moves-max", "=2", "moves-max=", "moves=2", "moves-max=0", "node-lost-after-ms=7s"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_node_fallback_has_a_node_setting() {
        let fallbacks = NodeSettings::default().cluster_fallbacks();
        for setting in SETTINGS {
            let is_built_in = matches!(setting.fallback, Fallback::BuiltIn(_));
            assert_eq!(setting.value(&fallbacks).is_none(), is_built_in, "{}", setting.name);
        }
    }

    /// Returns a node that reports `node` as the value of every setting and has this role in the controller.
    fn probed(node: u64, role: &str) -> ProbedNode {
        let status = GetStatusResponse {
            node,
            replicas: vec![ReplicaStatus { role: role.into(), ..ReplicaStatus::default() }],
            setting_fallbacks: SETTINGS.iter().map(|setting| (setting.name.to_owned(), node)).collect(),
            ..GetStatusResponse::default()
        };
        ProbedNode { node, address: String::new(), status: Ok(status) }
    }

    #[test]
    fn unset_setting_resolves_to_its_fallback() {
        let down = ProbedNode { status: Err("connection refused".into()), ..probed(3, "follower") };
        let nodes = vec![probed(1, "follower"), probed(2, "leader"), down];
        let view = ClusterView { nodes, ..ClusterView::default() };
        let configured = ClusterSettings { move_bytes_per_second: Some(9), ..ClusterSettings::default() };
        let resolve = |name| Effective::resolve(Setting::from_name(name).unwrap(), &configured, &view);
        assert_eq!(resolve("move-bytes-per-second"), Effective::Cluster(9));
        assert_eq!(resolve("auto-rebalance"), Effective::BuiltIn(0));
        assert_eq!(resolve("replica-changes-max"), Effective::ControllerLeader(Some((2, 2))));
        let moves_max = resolve("moves-max");
        assert_eq!(moves_max.value(), None);
        assert_eq!(moves_max.format_value(Unit::Number), "2 (node 2), 1 (node 1), unknown (node 3)");
    }
}
