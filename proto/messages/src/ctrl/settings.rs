//! The cluster settings, which an operator can change at run time with `flotilla ctl settings`.
//!
//! The controller replicates them as part of the registry. Connected nodes therefore see a changed setting
//! within milliseconds, and a node that was down sees it when it reconnects. A setting that is unset takes
//! its default.

use flotilla_types::cluster_version;
use flotilla_types::limits::REPLICAS_MAX;

pub use super::generated::ClusterSettings;

impl ClusterSettings {
    /// Returns whether the scheduler moves shards by load. If `auto_rebalance` is unset, it does so in a
    /// cluster that creates its own groups, from the cluster version that keeps an operator's moves in place.
    pub fn rebalances(&self, version: u32) -> bool {
        let by_default = self.creates_groups() && version >= cluster_version::SECOND;
        self.auto_rebalance.map_or(by_default, |value| value == 1)
    }

    /// Returns whether the scheduler creates groups, by `auto_groups` or by `groups_per_node`.
    pub fn creates_groups(&self) -> bool {
        self.has_auto_groups() || self.groups_per_node.unwrap_or(0) > 0
    }

    /// Returns whether the number of groups follows the load.
    pub fn has_auto_groups(&self) -> bool {
        self.auto_groups == Some(1)
    }

    /// Returns the time for which a watched shard retains its events, in milliseconds.
    pub fn watch_keep_ms(&self) -> u64 {
        self.watch_keep_seconds.unwrap_or(WATCH_KEEP_SECONDS_DEFAULT).saturating_mul(1000)
    }

    /// Returns the size of the events that each of `shards` shards retains: an equal part of
    /// `watch_keep_bytes`, but at least 1 MiB, or all of it if the setting is less than that.
    pub fn watch_keep_bytes_per_shard(&self, shards: u32) -> u64 {
        let total = self.watch_keep_bytes.unwrap_or(WATCH_KEEP_BYTES_DEFAULT);
        (total / u64::from(shards.max(1))).max(total.min(1024 * 1024))
    }
}

/// The value of `watch_keep_seconds` while it is unset.
pub const WATCH_KEEP_SECONDS_DEFAULT: u64 = 600;

/// The value of `watch_keep_bytes` while it is unset.
pub const WATCH_KEEP_BYTES_DEFAULT: u64 = 2 * 1024 * 1024 * 1024;

/// The greatest `groups_per_node`.
pub const GROUPS_PER_NODE_MAX: u32 = 64;

/// How long the number of nodes must have been unchanged before the scheduler creates groups for them.
pub const GROUPS_PER_NODE_DELAY_SECONDS: u64 = 5;

/// The value that `flotilla init` gives `replicas`, unless it is told another.
pub const REPLICAS_AT_INIT: u32 = 3;

/// The value that `flotilla init` gives `balance_replicas_after_ms` where the controller places the groups.
/// It lets the groups for a new node join first, so that no replica moves needlessly.
pub const BALANCE_REPLICAS_AFTER_MS_AT_INIT: u64 = 2 * GROUPS_PER_NODE_DELAY_SECONDS * 1000;

/// The smallest nonzero `node_lost_after_ms`.
///
/// The last heartbeats of nodes that fail together can be several seconds apart. After this time the
/// scheduler suspects all of them. With a shorter one, it would start to replace the first node before it
/// noticed that most of the cluster is unreachable.
pub const NODE_LOST_AFTER_MS_MIN: u64 = 8000;

/// The value of `rebalance_tolerance_percent` while it is unset.
pub const REBALANCE_TOLERANCE_PERCENT_DEFAULT: u64 = 20;

/// The value of `rebalance_pause_seconds` while it is unset.
pub const REBALANCE_PAUSE_SECONDS_DEFAULT: u64 = 30;

/// The value of `move_bytes_per_second` while it is unset.
pub const MOVE_BYTES_PER_SECOND_DEFAULT: u64 = 0;

/// The value of `moves_max` while it is unset.
pub const MOVES_MAX_DEFAULT: u64 = 4;

/// The value of `node_lost_after_ms` while it is unset.
pub const NODE_LOST_AFTER_MS_DEFAULT: u64 = 600_000;

/// The value of `replica_changes_max` while it is unset.
pub const REPLICA_CHANGES_MAX_DEFAULT: u64 = 2;

/// The value of `balance_leaders_after_ms` while it is unset.
pub const BALANCE_LEADERS_AFTER_MS_DEFAULT: u64 = 10_000;

/// The value of `snapshot_bytes_per_second` while it is unset.
pub const SNAPSHOT_BYTES_PER_SECOND_DEFAULT: u64 = 100 * 1024 * 1024;

/// The value of `balance_replicas_after_ms` while it is unset.
pub const BALANCE_REPLICAS_AFTER_MS_DEFAULT: u64 = 300_000;

/// The units of a duration and their lengths in milliseconds, in descending order.
pub const DURATION_UNITS: &[(&str, u64)] =
    &[("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// The definition of one cluster setting.
pub struct Setting {
    /// The name that operators use.
    pub name: &'static str,
    /// A one-line description for operators.
    pub description: &'static str,
    /// The minimum and maximum value, both inclusive.
    pub range: (u64, u64),
    /// The value while the setting is unset.
    pub default: u64,
    /// For a duration, the unit of the stored value, `range` and `default`: `ms` or `s`.
    pub duration_unit: Option<&'static str>,
    /// The cluster version that introduced the setting.
    pub cluster_version: u32,
    get: fn(&ClusterSettings) -> Option<u64>,
    set: fn(&mut ClusterSettings, Option<u64>),
}

/// All cluster settings.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "move-bytes-per-second",
        description: "per-node rate limit for pulling shards (0: unlimited)",
        default: MOVE_BYTES_PER_SECOND_DEFAULT,
        duration_unit: None,
        range: (0, u64::MAX),
        cluster_version: 1,
        get: |settings| settings.move_bytes_per_second,
        set: |settings, value| settings.move_bytes_per_second = value,
    },
    Setting {
        name: "moves-max",
        description: "per-node limit on concurrently pulled shards",
        default: MOVES_MAX_DEFAULT,
        duration_unit: None,
        range: (1, 1024),
        cluster_version: 1,
        get: |settings| settings.moves_max,
        set: |settings, value| settings.moves_max = value,
    },
    Setting {
        name: "auto-rebalance",
        description: "move shards by load (1: on, 0: off; default: on if groups are automatic)",
        default: 0,
        duration_unit: None,
        range: (0, 1),
        cluster_version: 1,
        get: |settings| settings.auto_rebalance,
        set: |settings, value| settings.auto_rebalance = value,
    },
    Setting {
        name: "rebalance-tolerance-percent",
        description: "traffic or size above the average, in percent, that a group may have",
        default: REBALANCE_TOLERANCE_PERCENT_DEFAULT,
        duration_unit: None,
        range: (1, 1000),
        cluster_version: 1,
        get: |settings| settings.rebalance_tolerance_percent,
        set: |settings, value| settings.rebalance_tolerance_percent = value,
    },
    Setting {
        name: "rebalance-pause",
        description: "duration of shard imbalance before an automatic move",
        default: REBALANCE_PAUSE_SECONDS_DEFAULT,
        duration_unit: Some("s"),
        range: (1, 86_400),
        cluster_version: 1,
        get: |settings| settings.rebalance_pause_seconds,
        set: |settings, value| settings.rebalance_pause_seconds = value,
    },
    Setting {
        name: "node-lost-after",
        description: "downtime after which replicas are replaced (at least 8s; 0: never)",
        default: NODE_LOST_AFTER_MS_DEFAULT,
        duration_unit: Some("ms"),
        range: (0, u64::MAX),
        cluster_version: 1,
        get: |settings| settings.node_lost_after_ms,
        set: |settings, value| settings.node_lost_after_ms = value,
    },
    Setting {
        name: "replica-changes-max",
        description: "limit on concurrent automatic replica changes (0: disabled)",
        default: REPLICA_CHANGES_MAX_DEFAULT,
        duration_unit: None,
        range: (0, 1024),
        cluster_version: 1,
        get: |settings| settings.replica_changes_max,
        set: |settings, value| settings.replica_changes_max = value,
    },
    Setting {
        name: "balance-leaders-after",
        description: "duration of leader imbalance before a transfer (0: disabled)",
        default: BALANCE_LEADERS_AFTER_MS_DEFAULT,
        duration_unit: Some("ms"),
        range: (0, u64::MAX),
        cluster_version: 1,
        get: |settings| settings.balance_leaders_after_ms,
        set: |settings, value| settings.balance_leaders_after_ms = value,
    },
    Setting {
        name: "snapshot-bytes-per-second",
        description: "per-node rate limit for sending Raft snapshots (0: unlimited)",
        default: SNAPSHOT_BYTES_PER_SECOND_DEFAULT,
        duration_unit: None,
        range: (0, u64::MAX),
        cluster_version: 1,
        get: |settings| settings.snapshot_bytes_per_second,
        set: |settings, value| settings.snapshot_bytes_per_second = value,
    },
    Setting {
        name: "balance-replicas-after",
        description: "duration of replica imbalance before a move (0: disabled)",
        default: BALANCE_REPLICAS_AFTER_MS_DEFAULT,
        duration_unit: Some("ms"),
        range: (0, u64::MAX),
        cluster_version: 1,
        get: |settings| settings.balance_replicas_after_ms,
        set: |settings, value| settings.balance_replicas_after_ms = value,
    },
    Setting {
        name: "replicas",
        description: "replicas of each group and the controller (0: manual; init sets 3)",
        default: 0,
        duration_unit: None,
        range: (0, REPLICAS_MAX as u64),
        cluster_version: 1,
        get: |settings| settings.replicas,
        set: |settings, value| settings.replicas = value,
    },
    Setting {
        name: "auto-groups",
        description: "create groups as the nodes and the load need them (1: on, 0: off)",
        default: 0,
        duration_unit: None,
        range: (0, 1),
        cluster_version: cluster_version::THIRD,
        get: |settings| settings.auto_groups,
        set: |settings, value| settings.auto_groups = value,
    },
    Setting {
        name: "groups-per-node",
        description: "instead, create groups until there are this many per node (0: none)",
        default: 0,
        duration_unit: None,
        range: (0, GROUPS_PER_NODE_MAX as u64),
        cluster_version: 1,
        get: |settings| settings.groups_per_node,
        set: |settings, value| settings.groups_per_node = value,
    },
    Setting {
        name: "watch-keep",
        description: "time for which watched shards retain their events",
        default: WATCH_KEEP_SECONDS_DEFAULT,
        duration_unit: Some("s"),
        range: (1, 30 * 86_400),
        cluster_version: 1,
        get: |settings| settings.watch_keep_seconds,
        set: |settings, value| settings.watch_keep_seconds = value,
    },
    Setting {
        name: "watch-keep-bytes",
        description: "size of the retained events, divided among all shards",
        default: WATCH_KEEP_BYTES_DEFAULT,
        duration_unit: None,
        range: (1, u64::MAX),
        cluster_version: 1,
        get: |settings| settings.watch_keep_bytes,
        set: |settings, value| settings.watch_keep_bytes = value,
    },
];

impl Setting {
    /// Returns the setting called `name`, if there is one.
    pub fn from_name(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Returns the value of this setting in `settings`, or `None` if it is unset.
    pub fn value(&self, settings: &ClusterSettings) -> Option<u64> {
        (self.get)(settings)
    }

    /// Converts `text` to a stored value. A duration that would have to be rounded is refused.
    fn parse(&self, text: &str) -> Option<u64> {
        let Some(stored_unit) = self.duration_unit.filter(|_| text != "0") else { return text.parse().ok() };
        let length_ms = |unit: &str| DURATION_UNITS.iter().find(|(name, _)| *name == unit).map(|(_, ms)| *ms);
        let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
        let ms = number.parse::<u64>().ok()?.checked_mul(length_ms(unit)?)?;
        let stored_ms = length_ms(stored_unit)?;
        ms.is_multiple_of(stored_ms).then_some(ms / stored_ms)
    }

    /// Sets this setting in `settings`. `text` is an integer, or `default` to unset the setting. A duration
    /// other than 0 ends in one of [`DURATION_UNITS`].
    ///
    /// # Errors
    /// Returns a message for the operator, and leaves `settings` unchanged, if `text` is not a valid value.
    pub fn set_from_str(&self, settings: &mut ClusterSettings, text: &str) -> Result<(), String> {
        let (min, max) = self.range;
        let value = match text {
            "default" => None,
            text => Some(self.parse(text).filter(|value| (min..=max).contains(value)).ok_or_else(|| {
                let short: String = text.chars().take(40).collect();
                let expected = match self.duration_unit {
                    Some(unit) => {
                        format!("an integer with a unit (ms, s, m, h or d) from {min}{unit} to {max}{unit}")
                    }
                    None => format!("an integer from {min} to {max}"),
                };
                format!("{}: invalid value {short:?}: expected {expected}, or \"default\"", self.name)
            })?),
        };
        if let ("node-lost-after", Some(ms @ 1..NODE_LOST_AFTER_MS_MIN)) = (self.name, value) {
            return Err(format!(
                "{}: {ms} ms is too short to distinguish one failed node from a wider outage; \
                 use at least {NODE_LOST_AFTER_MS_MIN} ms, or 0 to never replace nodes",
                self.name
            ));
        }
        (self.set)(settings, value);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_lost_after_ms_is_zero_or_at_least_the_minimum() {
        let setting = Setting::from_name("node-lost-after").expect("the setting exists");
        let accepts = |value| setting.set_from_str(&mut ClusterSettings::default(), value).is_ok();
        assert!(["0", "8000ms", "10m", "default"].into_iter().all(accepts));
        assert!(!accepts("1ms") && !accepts("7999ms"));
    }

    #[test]
    fn cluster_that_creates_its_groups_rebalances_once_it_can_pin_shards() {
        let rebalances = |auto_rebalance, groups_per_node| {
            [1, 2].map(|it| {
                ClusterSettings { auto_rebalance, groups_per_node, ..Default::default() }.rebalances(it)
            })
        };
        assert_eq!([rebalances(None, Some(1)), rebalances(None, None)], [[false, true], [false; 2]]);
        assert_eq!([rebalances(Some(0), Some(1)), rebalances(Some(1), None)], [[false; 2], [true; 2]]);
    }

    #[test]
    fn duration_needs_a_unit_and_is_never_rounded() {
        let setting = Setting::from_name("watch-keep").expect("the setting exists");
        assert_eq!(["2000ms", "5m"].map(|text| setting.parse(text)), [Some(2), Some(300)]);
        for text in ["600", "1500ms", "5M", "s", "18446744073709551615d"] {
            assert_eq!(setting.parse(text), None, "{text}");
        }
    }

    #[test]
    fn watch_keep_bytes_is_divided_among_shards_down_to_one_mib() {
        let per_shard = |watch_keep_bytes, shards| {
            ClusterSettings { watch_keep_bytes, ..Default::default() }.watch_keep_bytes_per_shard(shards)
        };
        let sizes = [per_shard(None, 64), per_shard(None, 16_384), per_shard(Some(2000), 64)];
        assert_eq!(sizes, [32 << 20, 1 << 20, 2000]);
    }

    #[test]
    fn every_setting_round_trips_independently() {
        for (at, setting) in SETTINGS.iter().enumerate() {
            let mut settings = ClusterSettings::default();
            let value = setting.range.1;
            let text = format!("{value}{}", setting.duration_unit.unwrap_or_default());
            setting.set_from_str(&mut settings, &text).expect("the range is inclusive");
            for (other_at, other) in SETTINGS.iter().enumerate() {
                assert_eq!(other.value(&settings), (at == other_at).then_some(value), "{}", other.name);
            }
            setting.set_from_str(&mut settings, "default").expect("every setting can be unset");
            assert_eq!(settings, ClusterSettings::default());
            for wrong in ["", "-1", "x", "1.5", "99999999999999999999"] {
                assert!(setting.set_from_str(&mut settings, wrong).is_err(), "{} = {wrong:?}", setting.name);
            }
        }
        assert!(Setting::from_name("moves-max").is_some() && Setting::from_name("moves").is_none());
    }
}
