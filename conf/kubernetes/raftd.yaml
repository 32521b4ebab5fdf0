# The configuration of all pods. conf/cluster.yaml documents all settings.
cluster: raftd
data: /data
auto_membership: {initial_nodes: 3}
tls:
  ca: /tls/ca.pem
  certificate: /tls/node-{node}.pem
  key: /tls/node-{node}.key
  crl: /tls/crl.pem
# For clients in other namespaces, add raftd-client.NAMESPACE before you create the certificates.
http_names: [raftd-client]
# One entry for each pod that the StatefulSet can have.
nodes:
  1: {host: raftd-0.raftd, listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  2: {host: raftd-1.raftd, listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  3: {host: raftd-2.raftd, listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  4: {host: raftd-3.raftd, listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  5: {host: raftd-4.raftd, listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  6: {host: raftd-5.raftd, listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  7: {host: raftd-6.raftd, listen: 0.0.0.0,
      line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
