//! Runs clusters of different sizes through `--scale`, and compares what each node sends and receives.

use std::collections::BTreeMap;

use crate::assert_seed_passes;

/// The number of nodes with a controller replica. Only the others watch the controller over the network.
const CONTROLLERS: u64 = 3;

struct ScaleRun {
    nodes: u64,
    counts: BTreeMap<String, u64>,
}

impl ScaleRun {
    /// Shrinks and grows a cluster of `nodes` nodes, and requires that every checker passes.
    fn new(nodes: u64, flags: &str) -> Self {
        let options = format!("--seed 1 --scale {nodes} --timeout 3600 {flags}");
        let summary = assert_seed_passes(&options);
        let run = Self { nodes, counts: summary.counts };
        for (name, least) in [("nodes_removed", nodes / 2), ("moves", 2 * nodes), ("acked", 100)] {
            assert!(run.count(name) >= least as f64, "{options}: {name} is {}", run.count(name));
        }
        run
    }

    fn count(&self, name: &str) -> f64 {
        *self.counts.get(name).unwrap_or_else(|| panic!("no {name} in {:#?}", self.counts)) as f64
    }

    /// Returns the `messages` or `bytes` of all RPCs in a phase, per node.
    fn per_node(&self, phase: &str, unit: &str) -> f64 {
        let prefix = format!("traffic_{phase}_");
        let all = self.counts.iter().filter(|(name, _)| name.starts_with(&prefix) && name.ends_with(unit));
        all.map(|(_, count)| *count as f64).sum::<f64>() / self.nodes as f64
    }

    fn per_watcher(&self, name: &str) -> f64 {
        self.count(&format!("traffic_{name}")) / (self.nodes - CONTROLLERS) as f64
    }
}

fn assert_cost_per_node_is_flat(small: &ScaleRun, large: &ScaleRun) {
    let assert_flat = |what: &str, cost: &dyn Fn(&ScaleRun) -> f64| {
        let before = cost(small);
        let after = cost(large);
        println!("{what}: {before:.0} with {} nodes, {after:.0} with {}", small.nodes, large.nodes);
        assert!(before > 0.0 && after <= 1.3 * before, "{what} grows: {:#?}", large.counts);
    };
    assert_flat("idle messages", &|run| run.per_node("idle", "messages"));
    assert_flat("idle bytes", &|run| run.per_node("idle", "bytes"));
    assert_flat("idle bytes of backup jobs", &|run| run.per_watcher("idle_List_bytes"));
    assert_flat("messages for a move", &|run| run.per_node("move", "messages"));
    // Every group reports the move's config, and each report is a revision of the registry.
    let updates = large.per_watcher("move_WatchTopology_messages");
    assert!((1.0..=10.0).contains(&updates), "a move sends each node {updates} topology updates");
    let sent = large.per_watcher("move_WatchTopology_bytes");
    let whole = large.count("registry_bytes");
    assert!(sent < whole / 2.0, "a move sends each node {sent} bytes; the registry has {whole}");
}

#[test]
fn traffic_per_node_does_not_grow_with_the_cluster() {
    let small = ScaleRun::new(10, "--with crash,partition --classes crash,partition --faults-ms 6000");
    assert!(small.counts.keys().any(|name| name.starts_with("fault_")), "no fault had an effect");
    assert_cost_per_node_is_flat(&small, &ScaleRun::new(25, "--no-faults --faults-ms 0 --clients 3"));
}

#[test]
#[ignore = "takes minutes; run by make test-long"]
fn hundred_nodes_shrink_and_grow_under_load_and_faults() {
    let flags = "--with crash,partition,pause --classes crash,partition,pause --faults-ms 8000 --clients 10";
    assert_cost_per_node_is_flat(&ScaleRun::new(10, flags), &ScaleRun::new(100, flags));
}
