# Cluster configuration for conf/compose.yaml. Each host is a container name.
cluster: demo
data: /data
tls:
  ca: /tls/ca.pem
  certificate: /tls/node-{node}.pem
  key: /tls/node-{node}.key
  crl: /tls/crl.pem
nodes:
  1: {host: raftd1, line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  2: {host: raftd2, line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  3: {host: raftd3, line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
