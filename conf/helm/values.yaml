# `raftd docs kubernetes` is the guide to this chart.

image:
  # Required: the image that you have built and pushed, without its tag.
  repository: ""
  # The default is the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets for the registry.
  pullSecrets: []

# The number of nodes: 3, 5 or 7. Remove at most two at a time. 0 stops the cluster.
replicas: 3
# The memory of each node, in Mi or Gi. The queue can use about a fifth of it.
memory: 2Gi
# The CPU request of each node. A limit can delay heartbeats; if you need one, use `merge`.
cpu: 500m
# The volume of each node. To enlarge it later, see `raftd docs helm-chart`.
storage:
  size: 20Gi
  # The default is the cluster's default storage class.
  className: ""

# The applications. Each has the fields of `raftd user apply`, and gets a Secret such as
# raftd-user-shop, or jobs-raftd-user-shop in the release `jobs`:
#   - {name: shop, role: celery}
#   - {name: mailer, role: worker, tubes: ["mail*"], quota: {connections: 50}}
users: []
# The policies of tubes, as for `raftd tube apply`:
#   mail: {max_attempts: 5, dead_letter: mail.dead}
policies: {}
# Which users, grants, quotas and policies an upgrade removes. With `applied`, those that have left
# these values. With true, all that are not in these values, even those of applications. With
# false, none.
prune: applied

# Further settings of the nodes (`raftd docs settings`), such as max_job_size.
config: {}
# Further host names of the HTTP API and the dashboard, such as the name of an ingress.
httpNames: []
clusterDomain: cluster.local
# Whether the nodes also listen on IPv6. They then cannot start on a kernel without it.
ipv6: false
# The name of the cluster, and the prefix of its resources. Another name is another cluster.
fullnameOverride: ""

tls:
  # Whether cert-manager issues and renews the certificates. With auto, it does if it is installed.
  certManager: auto
  # The lifetime of the certificates of nodes and users.
  days: 365
  # Without cert-manager: when a job renews them.
  schedule: "17 3 * * 0"

backup:
  enabled: false
  # Required: the name of your PersistentVolumeClaim for the backups.
  claim: ""
  schedule: "0 */6 * * *"
  keep: 28

# A PodMonitor and a PrometheusRule for the Prometheus Operator.
podMonitor:
  enabled: false
  interval: 15s
  # The labels by which your Prometheus selects both resources.
  labels: {}

networkPolicy:
  enabled: false
  # The peers that can reach the client listeners, as in a NetworkPolicy. Include Prometheus.
  clients:
    - podSelector: {}

# With required, each node has a machine of its own. Use preferred only for a trial on one machine.
antiAffinity: required
# These apply to all pods of the chart.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# The user and group of all pods. Set it to false where the cluster assigns them, as OpenShift does.
runAs: 10001
# How long a stopping pod waits until the other nodes can form a quorum without it.
stopTimeoutSeconds: 3600

# Fields to merge into the generated resources. The keys apply in this order:
#   all         every resource, pod and Secret; only labels and annotations
#   KIND        such as StatefulSet, Service, Job or Secret, and also Pod and Container in templates
#   KIND/NAME   a resource by its full name, a Pod by its component (node, setup, renew, backup or
#               test), or a Container by its name (raftd for a node, otherwise the component)
# Lists whose items have names are merged by name, and volume mounts by their mountPath. Other lists
# are replaced, and null removes a key.
merge: {}
