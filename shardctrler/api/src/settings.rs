//! The cluster's settings: what can be changed while it runs. They are replicated with the directory, so every node hears of a
//! change within milliseconds, and a node that was away when it comes back. What is not set is left to each node.

/// The cluster's settings.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct ClusterSettings {
    /// How fast each node pulls moving shards, all together, in bytes a second; 0: as fast as it can.
    #[prost(uint64, optional, tag = "1")]
    pub move_bytes_per_second: Option<u64>,
    /// How many shards each node pulls at a time.
    #[prost(uint64, optional, tag = "2")]
    pub moves_max: Option<u64>,
    /// 1: shards are moved by weight when groups are too unequal; 0: only when somebody asks for it.
    #[prost(uint64, optional, tag = "3")]
    pub auto_rebalance: Option<u64>,
    /// A group may weigh so many percent more than the average before shards are moved away from it.
    #[prost(uint64, optional, tag = "4")]
    pub rebalance_tolerance_percent: Option<u64>,
    /// How long all shards must have been at rest before some are moved by weight without being asked for, in seconds.
    #[prost(uint64, optional, tag = "5")]
    pub rebalance_pause_seconds: Option<u64>,
    /// A node that was not seen for so long is given up: its replicas are placed elsewhere; 0: never.
    #[prost(uint64, optional, tag = "20")]
    pub node_lost_after_ms: Option<u64>,
    /// How many groups may be changing their replicas at a time because of lost, drained or badly placed nodes.
    #[prost(uint64, optional, tag = "21")]
    pub replica_changes_max: Option<u64>,
    /// How long leaders must have been unevenly spread before one is moved; 0: they stay where they are.
    #[prost(uint64, optional, tag = "22")]
    pub balance_leaders_after_ms: Option<u64>,
    /// How fast each node sends snapshots, all together, in bytes a second; 0: as fast as it can.
    #[prost(uint64, optional, tag = "23")]
    pub snapshot_bytes_per_second: Option<u64>,
    /// How long nodes must have hosted unequally many replicas before one is moved; 0: they stay where they are.
    #[prost(uint64, optional, tag = "24")]
    pub balance_replicas_after_ms: Option<u64>,
}

/// No node is given up after a shorter silence, in milliseconds: nodes that fall silent together are by then all seen to be away, though
/// their last beats are up to some seconds apart. Else the first of them would be replaced before most are missed.
pub const NODE_LOST_AFTER_MS_MIN: u64 = 8000;

/// One setting.
pub struct Setting {
    /// As it is typed.
    pub name: &'static str,
    /// What it is, for people.
    pub description: &'static str,
    /// The least and the greatest value.
    pub range: (u64, u64),
    get: fn(&ClusterSettings) -> Option<u64>,
    set: fn(&mut ClusterSettings, Option<u64>),
}

/// Every setting there is.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "move-bytes-per-second",
        description: "how fast each node pulls moving shards, all together; 0: as fast as it can",
        range: (0, u64::MAX),
        get: |settings| settings.move_bytes_per_second,
        set: |settings, value| settings.move_bytes_per_second = value,
    },
    Setting {
        name: "moves-max",
        description: "how many shards each node pulls at a time",
        range: (1, 1024),
        get: |settings| settings.moves_max,
        set: |settings, value| settings.moves_max = value,
    },
    Setting {
        name: "auto-rebalance",
        description: "1: move shards by weight when groups are too unequal; 0: only on request",
        range: (0, 1),
        get: |settings| settings.auto_rebalance,
        set: |settings, value| settings.auto_rebalance = value,
    },
    Setting {
        name: "rebalance-tolerance-percent",
        description: "how much heavier than the average a group may be before shards leave it",
        range: (1, 1000),
        get: |settings| settings.rebalance_tolerance_percent,
        set: |settings, value| settings.rebalance_tolerance_percent = value,
    },
    Setting {
        name: "rebalance-pause-seconds",
        description: "how long to wait after a change before shards move by themselves",
        range: (1, 86_400),
        get: |settings| settings.rebalance_pause_seconds,
        set: |settings, value| settings.rebalance_pause_seconds = value,
    },
    Setting {
        name: "node-lost-after-ms",
        description: "how long a node may be silent, or a replica stopped, before replicas are placed elsewhere, at least 8000; 0: for ever",
        range: (0, u64::MAX),
        get: |settings| settings.node_lost_after_ms,
        set: |settings, value| settings.node_lost_after_ms = value,
    },
    Setting {
        name: "replica-changes-max",
        description: "how many groups may be changing their replicas by themselves at a time; 0: none",
        range: (0, 1024),
        get: |settings| settings.replica_changes_max,
        set: |settings, value| settings.replica_changes_max = value,
    },
    Setting {
        name: "balance-leaders-after-ms",
        description: "how long leaders must have been unevenly spread before one is moved; 0: they stay",
        range: (0, u64::MAX),
        get: |settings| settings.balance_leaders_after_ms,
        set: |settings, value| settings.balance_leaders_after_ms = value,
    },
    Setting {
        name: "snapshot-bytes-per-second",
        description: "how fast each node sends snapshots to replicas, all together; 0: as fast as it can",
        range: (0, u64::MAX),
        get: |settings| settings.snapshot_bytes_per_second,
        set: |settings, value| settings.snapshot_bytes_per_second = value,
    },
    Setting {
        name: "balance-replicas-after-ms",
        description: "how long nodes must have hosted unequally many replicas before one is moved; 0: they stay",
        range: (0, u64::MAX),
        get: |settings| settings.balance_replicas_after_ms,
        set: |settings, value| settings.balance_replicas_after_ms = value,
    },
];

impl Setting {
    /// The setting of that name.
    pub fn from_name(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Its value; none: each node's own.
    pub fn value(&self, settings: &ClusterSettings) -> Option<u64> {
        (self.get)(settings)
    }

    /// Changes it, if the text is a value for it; `default` leaves it to each node again.
    pub fn set_from_str(&self, settings: &mut ClusterSettings, text: &str) -> Result<(), String> {
        let (min, max) = self.range;
        let value = match text {
            "default" => None,
            text => Some(text.parse().ok().filter(|value| (min..=max).contains(value)).ok_or_else(|| {
                let short: String = text.chars().take(40).collect();
                format!("{}: {short:?} is no number from {min} to {max}, nor \"default\"", self.name)
            })?),
        };
        if let ("node-lost-after-ms", Some(ms @ 1..NODE_LOST_AFTER_MS_MIN)) = (self.name, value) {
            return Err(format!(
                "{}: {ms} is too short to tell one failed node from several that failed together; \
                 choose at least {NODE_LOST_AFTER_MS_MIN}, or 0 for never",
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
        let setting = Setting::from_name("node-lost-after-ms").expect("it exists");
        let accepts = |value| setting.set_from_str(&mut ClusterSettings::default(), value).is_ok();
        assert!(["0", "8000", "600000", "default"].into_iter().all(accepts));
        assert!(!accepts("1") && !accepts("7999"));
    }

    #[test]
    fn every_setting_round_trips_independently() {
        for (at, setting) in SETTINGS.iter().enumerate() {
            let mut settings = ClusterSettings::default();
            let value = setting.range.1;
            setting.set_from_str(&mut settings, &value.to_string()).expect("the range is inclusive");
            for (other_at, other) in SETTINGS.iter().enumerate() {
                assert_eq!(other.value(&settings), (at == other_at).then_some(value), "{}", other.name);
            }
            setting.set_from_str(&mut settings, "default").expect("what was set can be left to the nodes");
            assert_eq!(settings, ClusterSettings::default());
            for wrong in ["", "-1", "x", "1.5", "99999999999999999999"] {
                assert!(setting.set_from_str(&mut settings, wrong).is_err(), "{} = {wrong:?}", setting.name);
            }
        }
        assert!(Setting::from_name("moves-max").is_some() && Setting::from_name("moves").is_none());
    }
}
