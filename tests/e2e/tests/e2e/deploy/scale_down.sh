#!/usr/bin/env bash
# Runs the scale-down of the chart's hook from 5 nodes to 3, with a scripted `flotilla` and without Kubernetes.
# Usage: scale_down.sh HOOKS_SH STOP_AT, where node 2 stops after that many waits for a drain. Prints the drains.

export NAMESPACE=test REPLICAS=3 TLS=off
stop_at=$2 waits=0
# shellcheck source=/dev/null
source "$1" none

mark_claim() { :; }

flotilla() {
    case $* in
        "ctl nodes --json" | "status --json")
            # The controller has not noticed yet that node 2 has stopped. It gets a new leader during the first wait.
            jq -n --argjson stopped $((waits >= stop_at)) --argjson waits $waits '{nodes: [range(1; 6)
                | {node: ., reachable: (. != 2 or $stopped == 0), drained: ($waits > 0),
                    health: (if $waits == 1 then "suspect" else "alive" end)}]}'
            ;;
        *--wait*) [ $((waits += 1)) -gt 2 ] || return 3 ;;
        *) echo "${*:3}" ;;
    esac
}

scale_down 5
