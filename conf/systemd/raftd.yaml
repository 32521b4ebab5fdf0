# /etc/raftd/raftd.yaml on three servers. `raftd docs settings` lists all settings.
cluster: raftd
data: /var/lib/raftd
auto_membership: {}
tls:
  ca: tls/ca.pem
  certificate: tls/node-{node}.pem
  key: tls/node-{node}.key
  crl: tls/crl.pem
# Set each `host` to the server's host name or IP address.
nodes:
  1: {host: a, listen: 0.0.0.0, line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  2: {host: b, listen: 0.0.0.0, line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
  3: {host: c, listen: 0.0.0.0, line: 11300, client: 11301, peer: 11302, http: 11303, health: 11304}
