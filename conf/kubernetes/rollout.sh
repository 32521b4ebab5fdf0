#!/bin/sh
# Replace the pods that do not run the applied version of the StatefulSet, one at a time.
# The arguments are passed to kubectl: `rollout.sh --namespace default`.
#
# The pods are evicted instead of deleted, so the disruption budget protects a ready pod while any
# other pod is not ready. You can interrupt this script and run it again.
set -eu

# Without the budget, all evictions would succeed at once.
namespace=$(kubectl "$@" get poddisruptionbudget raftd --output 'jsonpath={.metadata.namespace}')
pods=app.kubernetes.io/name=raftd,statefulset.kubernetes.io/pod-name

evict() {
  pod=$1
  shift
  printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$pod" |
    kubectl "$@" create --raw "/api/v1/namespaces/$namespace/pods/$pod/eviction" --filename -
}

while true; do
  status=$(kubectl "$@" get statefulset raftd --output "jsonpath={.metadata.generation},\
{.status.observedGeneration},{.status.updateRevision},{.spec.replicas},{.status.updatedReplicas},\
{.status.readyReplicas}")
  IFS=, read -r generation observed revision replicas updated ready <<END
$status
END
  if [ "$observed" = "$generation" ]; then
    echo "${updated:-0} of $replicas pods are updated, and ${ready:-0} are ready"
    [ "$updated,$ready" != "$replicas,$replicas" ] || exit 0
    outdated=$(kubectl "$@" get pods --output 'jsonpath={.items[*].metadata.name}' \
      --selector "$pods,controller-revision-hash!=$revision")
    for pod in $outdated; do
      if result=$(evict "$pod" "$@" 2>&1); then
        echo "evicted $pod"
        break
      fi
      case $result in
        *TooManyRequests* | *NotFound*) ;;
        *) echo "$result" >&2 && exit 1 ;;
      esac
    done
  fi
  sleep 5
done
