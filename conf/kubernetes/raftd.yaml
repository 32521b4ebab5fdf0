# Generated from the Helm chart.
# The configuration of all pods. `raftd docs settings` describes all settings.
cluster: raftd
data: /data
auto_membership: {initial_nodes: 3}
# The limit for a container of 2Gi. If a snapshot exhausts the memory, Kubernetes ends the whole
# container. It therefore needs room for three copies of a queue at 25/16 of this limit, plus
# 320 MiB and the budget for unsent replies (`raftd docs limits`).
max_memory_bytes: 361758720
tls:
  ca: /tls/ca.pem
  certificate: /tls/node-{node}.pem
  key: /tls/node-{node}.key
  crl: /tls/crl.pem
# The names of the service for clients, which the certificates also contain.
load_balancer: raftd-client.default.svc:11301
http_names:
  - raftd-client
  - raftd-client.default
  - raftd-client.default.svc
  - raftd-client.default.svc.cluster.local
# One entry for each pod that the StatefulSet can have. Clients learn these names, so they include
# the namespace. The final dot prevents lookups outside the cluster, which can fail, and in the
# pod's /etc/hosts, which would hide an outage of DNS.
nodes:
  1: {host: raftd-0.raftd.default.svc.cluster.local., listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  2: {host: raftd-1.raftd.default.svc.cluster.local., listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  3: {host: raftd-2.raftd.default.svc.cluster.local., listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  4: {host: raftd-3.raftd.default.svc.cluster.local., listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  5: {host: raftd-4.raftd.default.svc.cluster.local., listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  6: {host: raftd-5.raftd.default.svc.cluster.local., listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  7: {host: raftd-6.raftd.default.svc.cluster.local., listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
