apiVersion: v2
name: flotilla
description: A sharded, Raft-replicated key-value store
type: application
version: 0.3.0
appVersion: "0.3.0"
# A pod's ordinal is its node id. That needs ordinals that start at 1, and the pod-index label.
kubeVersion: ">=1.28.0-0"
