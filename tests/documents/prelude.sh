# The machine on which the examples run, and functions for the steps in `steps.py`.
set -e -o pipefail
trap '[[ $? == 0 ]] || tail -n 20 $OUTPUT ~/*.log' EXIT

# This machine is the host `a`, and also answers as `b`, `c` and 10.0.0.x.
hostname a
ip link set lo up
ip address add 10.0.0.1/24 dev lo
printf '%s\n' '127.0.0.1 localhost a' '127.0.0.2 b' '127.0.0.3 c' >~/hosts
mount --bind ~/hosts /etc/hosts
echo no-progress-meter >~/.curlrc

# `set -e` ignores a failure on the left of `&&`.
check() { [[ $1 == 0 ]] || exit "$1"; }

retry() {
  local deadline=$((SECONDS + 60))
  until "$@" >~/retry.log 2>&1; do
    ((SECONDS < deadline)) || { echo "timed out: $*"; exit 1; }
    sleep 0.1
  done
}

is_ready() { curl --fail "http://$1/readyz"; }

exits_with() {
  local status=0
  "${@:2}" || status=$?
  [[ $status == "$1" ]]
}

needs_attention() { [[ $(raftd attention) == *"$1"* ]]; }

has_state() { curl --fail "http://localhost:11303/v1/jobs/$1" | grep "\"state\":\"$2\""; }

has_progress() { curl --fail "http://localhost:11303/v1/jobs/$1" | grep rows; }

# Save the code blocks of a page that start with a comment with their file name.
save_files() { raftd docs "$1" | save_blocks; }

save_blocks() {
  awk '
    /^```/ { name = "" }
    /^# [a-z_]+\.(py|yaml)$/ { name = $2 }
    name { print >name }'
}

serve() { raftd serve "$@" >>~/nodes.log 2>&1 & }

stop_all() { kill $(jobs -p) && wait; }

start_node() {
  serve
  retry is_ready localhost:11303
}

# Start a node, and save the files of a guide.
start_guide() {
  serve
  save_files "$1"
  retry is_ready localhost:11303
}

# Stop the command of a step with `until`, and keep only the output that it has printed so far.
stop_worker() {
  mv $OUTPUT ~/stopped.log
  cp ~/stopped.log $OUTPUT
  kill $PID
  wait $PID
}

# Whether a new node has applied the feature level, the memory limit and finally the disk limit.
has_limits() { curl --fail "http://$1:11303/metrics" | grep '^raftd_disk_limit_bytes [1-9]'; }

has_skipped() { curl --fail "http://localhost:11303/v1/schedules/$1" | grep '"skipped":[1-9]'; }

has_buried_job() { raftd jobs "$1" --state buried | grep -w buried; }

is_empty() { curl --fail "http://localhost:11303/v1/tubes/$1/jobs" | grep -F '"jobs":[]'; }

# Whether the promotion of a node is committed, according to the first node of cluster.yaml.
is_voter() {
  raftd member list --config cluster.yaml --json | tr -d ' \n' |
    grep "\"is_settled\":true.*\"node\":$1,\"state\":\"voter\""
}

# Send a request to a host with the certificate of a client.
curl_as() {
  curl --fail --cacert tls/ca.pem --cert "tls/$1.pem" --key "tls/$1.key" "https://$2:11303$3"
}

refuses() { ! curl_as "$2" "$1" /healthz; }

knows_leader() { curl_as operator "$1" /readyz | grep "\"leader\":$2"; }

# Create a project with two databases and the files of the Django guide.
start_django_project() {
  django-admin startproject shop .
  save_files django
  echo 'DATABASES["other"] = DATABASES["default"] | {"NAME": "other.sqlite3"}' >>settings.py
  if [[ $(django-admin version) == 5.* ]]; then
    echo 'INSTALLED_APPS += ["django_tasks"]' >>settings.py
    sed -i 's/django\.tasks/django_tasks/' tasks.py
  fi
  cat settings.py >>shop/settings.py
  python manage.py migrate auth
}

# Write cluster.yaml for three hosts.
configure() {
  local node=0 host
  printf '%s\n' 'cluster: demo' 'data: data' 'nodes:' >cluster.yaml
  for host in "$@"; do
    echo "  $((++node)): {host: $host, client: 11301, peer: 11302, http: 11303, health: 11304}"
  done >>cluster.yaml
}

configure_insecure() {
  configure "$@"
  echo 'insecure: true' >>cluster.yaml
}

# Append the settings that `raftd tls init` has printed.
enable_tls() { sed -n '/^tls:/,$p' >>cluster.yaml; }

# Start the three nodes of a configuration, and wait until each of the given hosts is ready.
start_cluster() {
  local node host
  for node in 1 2 3; do serve --config "$1" --node $node; done
  for host in "${@:2}"; do retry is_ready "$host:11304"; done
}

start_insecure_cluster() {
  configure_insecure 10.0.0.{1,2,3}
  start_cluster cluster.yaml 10.0.0.{1,2,3}
  for host in 10.0.0.{1,2,3}; do retry has_limits $host; done
  export RAFTD_URL=raftd://10.0.0.1:11301
}

start_tls_cluster() {
  configure a b c
  raftd tls init --config cluster.yaml | enable_tls
  start_cluster cluster.yaml a b c
  export RAFTD_URL='raftds://a?ca=tls/ca.pem&certificate=tls/operator.pem&key=tls/operator.key'
}

start_secure_cluster() {
  start_tls_cluster
  retry env -u RAFTD_URL raftd init operator --config cluster.yaml --out operator.token
}
