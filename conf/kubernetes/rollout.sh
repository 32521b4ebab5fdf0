#!/bin/sh
# Wait until all pods run the applied version of the StatefulSet, and are ready.
# The arguments are passed to kubectl: `rollout.sh --namespace default`.
exec kubectl "$@" rollout status statefulset raftd
