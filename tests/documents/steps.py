"""The preparation of each document's shell examples, and the reasons for skipping some.

A key is the beginning of one or more commands; the longest matching key applies. A command without
a key runs as it is. `prelude.sh` defines the shell functions.
"""

from tests.documents.shell import Step

_NODE = Step(before="start_node")
_OPERATOR = Step(before="start_node; raftd init operator --out token; export RAFTD_TOKEN=$(<token)")
_INSTALL = Step(skip="it needs a package index; .ci/run installs raftd and its extras")
_QUICK_START = Step(skip="it needs a package index; tests/documents/quick_start.py runs it")
_TESTS = Step(skip="it runs tests or checks, which .ci/run runs")
_SERVER = Step(skip="it needs a server with SSH and systemd; tests/deployment checks the units")
_DOCKER = Step(skip="it needs Docker; .ci/image builds and runs the image with buildah")
_KUBERNETES = Step(skip="it needs Kubernetes; tests/deployment/kubernetes runs it")
_REGAIN = Step(skip="tests/clusters/auth/test_regain_access.py runs it")
_BENCHMARK = Step(skip="it takes minutes; tests/lab/bench runs shorter benchmarks")
_FAILURE = Step(skip="it needs a seed that fails")
_PROXY = Step(skip="it changes the system; tests/protocols/languages runs HAProxy with this file")
_LANGUAGES = Step(skip="tests/protocols/languages runs it")
_NODE_JS = Step(skip="the tests in clients/node pack the package and follow the guide")
_INSTALLED_FILE = {"/etc/raftd/raftd.yaml": "cluster.yaml"}
_CRITICAL = {"raftd": "exits_with 2 raftd"}
#: By default, a node that stalls for two seconds counts as not responding.
_PATIENT_STATUS = "raftd status --timeout 15"

STEPS: dict[str, dict[str, Step]] = {
    "README.md": {
        "python3 -m venv": _QUICK_START,
        ". .venv": _QUICK_START,
        "raftd put": _NODE,
        "raftd work": Step(
            before="save_blocks <README.md",
            until="grep --quiet 'job 1 in tube shop.send' $OUTPUT",
            after="stop_worker",
        ),
        "twistd": Step(before="stop_all", until="is_ready localhost:11303"),
        "telnet": Step(is_dialogue=True),
    },
    "CONTRIBUTING.md": {
        "python3 -m venv": _INSTALL,
        "pip install": _INSTALL,
        "pytest": _TESTS,
        "ruff": _TESTS,
        ".ci/run": _TESTS,
    },
    "docs/operating/autoscaling.md": {
        "curl --fail": Step(before="start_node", replace={"curl": "! curl"})
    },
    "docs/operating/erasure.md": {"raftd put": Step(before="start_insecure_cluster")},
    "docs/operating/backups.md": {
        "raftd backup": Step(
            before="""start_insecure_cluster; raftd put mail ada bob
                raftd init operator --config cluster.yaml --out operator.token
                export RAFTD_TOKEN=$(<operator.token)"""
        ),
        "raftd restore jobs.raftd --drop-tokens": Step(
            before="stop_all; unset RAFTD_URL RAFTD_TOKEN; mkdir test; cp jobs.raftd test; cd test"
        ),
        "timeout 60": Step(after="retry is_ready localhost:11303"),
        "raftd restore jobs.raftd --config": Step(
            before="cd ..", replace={"raftd restore": "! raftd restore"}
        ),
        "raftd recover --new-cluster": Step(
            after="serve --config cluster.yaml --node 2; retry is_ready 10.0.0.2:11304"
        ),
    },
    "docs/frameworks/celery.md": {
        "pip install": _INSTALL,
        "celery": Step(before="start_node; save_files celery", until="grep celery@a $OUTPUT"),
        """python -c 'from shop import count_words; count_words""": Step(
            replace={".get()'": ".get()' || true"}
        ),
        "raftd jobs": Step(before="retry has_buried_job celery"),
        "raftd jobs celery --state failed --replay": Step(after="retry is_empty celery"),
        "python celery_example.py": Step(skip="tests/clusters/frameworks/test_celery.py runs it"),
    },
    "docs/applications/client.md": {
        "python signup.py": Step(before="start_guide client"),
        # The short timeout is for the outage. A running node can stall for longer.
        "python receipt.py": Step(before="sed -i 's/timeout=2)/timeout=30)/' receipt.py"),
        "python receipt.py  #": Step(
            before="stop_all; sed -i 's/timeout=30)/timeout=2)/' receipt.py"
        ),
    },
    "docs/operating/console.md": {"telnet": Step(before="start_node", is_dialogue=True)},
    "docs/start/concepts.md": {
        "raftd jobs": Step(
            before="is_ready localhost:11303 || start_node; raftd put shop.send_receipt {}"
        )
    },
    "docs/operating/dashboard.md": {
        "raftd tls client": Step(before="configure a b c; raftd tls init --config cluster.yaml"),
        # Without a terminal, the password must be an option.
        "openssl": Step(replace={"-export": "-export -passout pass:secret"}),
    },
    "docs/operating/deployment.md": {
        "pip install": _INSTALL,
        "raftd user add shop --role celery --out ~": Step(
            after="""eval "$(grep 'export RAFTD_URL' $OUTPUT)"; save_files deployment"""
        ),
        "python -c": Step(after="stop_all; unset RAFTD_URL"),
        "$EDITOR": Step(
            before=r"""edit() { sed -i 's/ listen: 0.0.0.0,//; s|/var/lib/raftd|data|' "$1"; }
                EDITOR=edit"""
        ),
        "tar c": _SERVER,
        **dict.fromkeys(("useradd", "ln -s", "chown", "for f in raftd.", "systemctl"), _SERVER),
        "python3 -m venv": _INSTALL,
        "runuser": Step(
            replace={"runuser -u raftd -- ": "", "/etc/raftd": "."},
            after="start_cluster raftd.yaml a b c",
        ),
        "raftd init operator --config /etc": Step(replace={"/etc/raftd": "."}),
        "raftd put mail hello --url": Step(replace={"raftd put": "! raftd put"}),
        "docker": _DOCKER,
    },
    "docs/frameworks/django.md": {
        "pip install": _INSTALL,
        "ID=": Step(before="start_node; start_django_project"),
    },
    "docs/frameworks/dramatiq.md": {
        "pip install": _INSTALL,
        "dramatiq": Step(
            before="start_node; save_files dramatiq", until="grep 'Worker process is ready' $OUTPUT"
        ),
        "raftd jobs": Step(before="retry has_buried_job default"),
        "raftd jobs default --state failed --replay": Step(after="retry is_empty default"),
    },
    "docs/frameworks/frameworks.md": {
        "raftd user add": Step(
            before=_OPERATOR.before, after="grep 'export RAFTD_URL' $OUTPUT >shop.env"
        ),
        "python -c": Step(
            before="unset RAFTD_TOKEN; . ./shop.env; save_files frameworks",
            replace={"]'": "]' || true"},
        ),
    },
    "docs/applications/http.md": {"API=": _NODE},
    "docs/applications/integrations.md": {
        "raftd put shop": Step(before="start_guide integrations"),
        "export DJANGO": Step(
            before="django-admin startproject mysite .; python manage.py migrate"
        ),
    },
    "docs/applications/jobs.md": {
        "raftd put reports 2024": Step(before="start_guide jobs"),
        "raftd jobs reports --state failed": Step(before="retry has_state 4 buried"),
    },
    "docs/applications/languages.md": {
        "raftd tube set": _NODE,
        "raftd work --tube shop.hooks": _LANGUAGES,
    },
    "docs/operating/members.md": {
        "raftd status": Step(
            before="""configure 10.0.0.{1,2,3}; echo 'auto_membership: {}' >>cluster.yaml
                raftd tls init --config cluster.yaml | enable_tls
                start_cluster cluster.yaml 10.0.0.{1,2,3}
                kill -9 $!; wait $! || true; rm -r data/3""",
            replace={"raftd": "! raftd"},
        ),
        "raftd member list": Step(before="retry is_ready 10.0.0.3:11304; retry is_voter 103"),
        "raftd tls renew": Step(
            before="""sed -i '/^  3:/{p; s/3:/4:/; s/0[.]3/0.4/}' cluster.yaml"""
        ),
        "raftd member remove": Step(before="retry is_ready 10.0.0.4:11304; retry is_voter 104"),
    },
    "docs/operating/monitoring.md": {
        "raftd tube set": Step(before="start_guide monitoring"),
        "raftd attention": Step(before="retry needs_attention '5 of 5'", replace=_CRITICAL),
        "raftd errors orders": Step(after="KIND=$(awk 'NR == 2 { print $1 }' $OUTPUT)"),
        "raftd errors orders KIND": Step(replace={"KIND": "$KIND"}),
        "raftd jobs": Step(replace={"KIND": "$KIND"}),
        "raftd user add": Step(before="stop_all; start_secure_cluster"),
    },
    "docs/operating/moving.md": {
        "raftd import beanstalkd://old.example.com:11300 --dry-run": Step(
            before=r"""echo 127.0.0.1 new.example.com >>~/hosts
                echo 127.0.0.2 old.example.com >>~/hosts
                beanstalkd -l old.example.com &
                start_node; retry bash -c ': >/dev/tcp/old.example.com/11300'
                printf '%s\r\n' 'use mail' 'put 0 0 60 3' ada 'put 0 0 60 3' bob quit |
                  curl telnet://old.example.com:11300"""
        ),
        "raftd import beanstalkd://old.example.com:11300 --follow": Step(
            until="curl --fail localhost:11303/v1/tubes/mail", after="kill $PID; wait $PID || true"
        ),
        "raftd grant": Step(
            before="raftd init operator --out token; export RAFTD_TOKEN=$(<token)\n"
            "raftd user add mover"
        ),
    },
    "docs/applications/nodejs.md": dict.fromkeys(("(cd", "npm", "raftd"), _NODE_JS),
    "docs/operating/operations.md": {
        "raftd serve --config cluster.yaml 2>": Step(before="save_files operations"),
        "NODE=": Step(after="retry is_ready localhost:11303"),
        "kill -USR1": Step(after="retry grep draining node.log"),
        "kill $NODE": Step(after="wait $NODE"),
        "twistd": Step(after="retry is_ready localhost:11303"),
        "kill $(cat": Step(after="retry test ! -e daemon.pid"),
        "raftd serve --config cluster.yaml --check": Step(replace={"raftd": "! raftd"}),
    },
    "docs/start/performance.md": {"raftd bench": _BENCHMARK},
    "docs/applications/policies.md": {
        "raftd tube set sms max_attempts": Step(before="start_guide policies"),
        "raftd work": Step(until="grep -E 'done,|dead after' $OUTPUT", after="stop_worker"),
    },
    "docs/reference/http-behavior.md": {
        "curl http://127.0.0.1:11303/v1/tubes/emails/jobs": _NODE,
        "curl -N": Step(
            until="grep role $OUTPUT",
            after="raftd put emails again; retry grep '\"put\"' $OUTPUT; kill $PID",
        ),
    },
    "docs/reference/language-examples.md": dict.fromkeys(
        ("raftd", "RAFTD_HTTP", "curl", "npx", "go"), _LANGUAGES
    ),
    "docs/applications/schedules.md": {
        "raftd schedule add demo": Step(before="export TZ=UTC; start_guide schedules"),
        "raftd work": Step(
            until="awk '/done,/ { n++ } END { exit n < 2 }' $OUTPUT", after="stop_worker"
        ),
        # The comparison of the output ignores timestamps.
        "raftd schedule list": Step(after="grep ' 0[45]:30:00+00:00' $OUTPUT"),
        "raftd schedule show": Step(before="retry has_skipped sync"),
    },
    "docs/operating/security.md": {
        "raftd tls init": Step(
            before="configure a b c",
            after="enable_tls <$OUTPUT; start_cluster cluster.yaml a b c",
        ),
        "raftd put mail again": Step(
            before="kill -HUP $(jobs -p); for host in a b c; do retry refuses $host shop; done",
            replace={"raftd": "! raftd"},
        ),
    },
    "docs/operating/sizing.md": {
        "seq": Step(
            before="save_files sizing; serve --config trial.yaml; retry has_limits localhost",
            replace={"seq": "! seq"},
        ),
        "raftd status": Step(replace={"raftd status": _PATIENT_STATUS}),
    },
    "docs/applications/tasks.md": {
        "raftd work": Step(before="start_guide tasks"),
        "curl localhost:8000/orders --json": Step(before="retry curl --fail localhost:8000/docs"),
        "python -c 'from documents": Step(replace={"-n 1": "-n 1 || true"}),
        "curl localhost:8000/orders/1": Step(before="retry raftd wait 2"),
        # A checkout that is not installed has no entry point for the plugin.
        "pytest": Step(
            before="export PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 PYTEST_PLUGINS=raftd.testing"
        ),
    },
    "docs/applications/steps.md": {
        "python place.py": Step(before="start_guide steps"),
        "pytest": Step(
            before="export PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 PYTEST_PLUGINS=raftd.testing"
        ),
    },
    "docs/frameworks/taskiq.md": {
        "pip install": _INSTALL,
        "taskiq": Step(
            # Taskiq sets up no log in the processes of a fork server.
            before="start_node; save_files taskiq; "
            "echo 'import logging; logging.basicConfig()' >>shop.py; "
            """echo 'logging.getLogger("taskiq").setLevel("INFO")' >>shop.py""",
            until="grep 'Listening started' $OUTPUT",
            after="WORKER_LOG=$OUTPUT",
        ),
        # One attempt of the first task, and three of the second.
        "python send.py b": Step(after="test $(grep -c 'Executing task' $WORKER_LOG) = 4"),
    },
    "docs/operating/slow-puts.md": {
        "python": Step(before="start_guide slow-puts", after="awk '{ exit $5 >= $2 }' $OUTPUT")
    },
    "docs/internals/testing.md": {
        "pytest": _TESTS,
        "raftd sim --seed 42 --minimise": _FAILURE,
        "raftd sim --plan": _FAILURE,
        "RAFTD_FRAMEWORKS": _TESTS,
        "python -m tests.clusters.application": Step(
            skip="it takes minutes, and mounts file systems"
        ),
    },
    "docs/operating/troubleshooting.md": {
        "raftd put mail ada": _NODE,
        "raftd attention": Step(before="retry needs_attention 'No worker'", replace=_CRITICAL),
        "raftd work --tube mail --exec cat": Step(before="retry has_state 1 ready"),
        "raftd work --tube mail --exec 'sleep": Step(after="retry has_state 2 reserved"),
        "raftd cancel": Step(after="wait $!"),
        "raftd put mail joe": Step(replace={"raftd": "exits_with 1 raftd"}),
        "raftd scrub": Step(before="stop_all; start_insecure_cluster"),
    },
    "docs/start/tutorial.md": {
        "python3 -m venv": _INSTALL,
        "raftd serve 2>": Step(
            before="save_files tutorial", after="retry is_ready localhost:11303"
        ),
        "raftd put shop.send_receipt": Step(replace={"--wait": "--wait || (($? == 3))"}),
        "export RAFTD_URL": Step(
            after="for n in 1 2 3; do retry is_ready localhost:113${n}4; done"
        ),
        "kill -9": Step(after="wait $NODE1 || true"),
    },
    "docs/operating/upgrades.md": {
        "raftd backup": Step(before="start_tls_cluster", replace=_INSTALLED_FILE),
        "raftd member": Step(replace={"--config /etc/raftd/raftd.yaml": "a -c cluster.yaml"}),
        "systemctl": _SERVER,
        "rm -rf build": _INSTALL,
        "raftd status": Step(
            before="kill $!; wait $!; for host in a b; do retry knows_leader $host '[12]'; done",
            replace={**_INSTALLED_FILE, "raftd status": f"! {_PATIENT_STATUS}"},
        ),
    },
    "docs/operating/users.md": {
        "raftd init": Step(before="start_tls_cluster"),
        "raftd user add": Step(after="""MAILER_URL=$(grep -o "raftds://[^']*" $OUTPUT)"""),
        "raftd put mail hello": Step(replace={"raftd put": "! raftd put"}),
        "raftd user apply": Step(before="save_files users"),
    },
    "docs/reference/access.md": {
        "raftd tls init --directory new": Step(
            before="configure a b c; raftd tls init --config cluster.yaml | enable_tls"
        ),
        "raftd tls init --config cluster.yaml --directory rescue": _REGAIN,
        **dict.fromkeys(("raftd user list", "raftd token create operator", "URL="), _REGAIN),
        **dict.fromkeys(("raftd token revoke", "raftd tls revoke", "rm -f"), _REGAIN),
        "raftd tls client operator": _REGAIN,
        **dict.fromkeys(("raftd backup rescue", "mv data/1", "raftd restore rescue"), _REGAIN),
    },
    "docs/reference/cluster-behavior.md": {
        **dict.fromkeys(("apt-get", "cp haproxy", "cp -rT", "ln -s", "systemctl"), _PROXY),
        "raftd serve --join": Step(
            before="start_insecure_cluster", until="grep 'voters 1, 2, 3, 4$' $OUTPUT"
        ),
        "raftd member replace": Step(
            before="configure_insecure 10.0.0.{1..5}; serve --config cluster.yaml --node 5"
        ),
    },
    "docs/operating/kubernetes.md": {"": _KUBERNETES, "docker": _DOCKER},
    "docs/reference/helm-chart.md": {"": _KUBERNETES},
    "docs/applications/workers.md": {
        """raftd put mail '{"to": "ada""": Step(before="start_guide workers"),
        "raftd work": Step(until="grep -E 'done,|dead after' $OUTPUT", after="stop_worker"),
        "raftd work exports=reports:export --concurrency": Step(
            until="awk '/done,/ { n++ } END { exit n < 2 }' $OUTPUT", after="stop_worker"
        ),
        "raftd work apps": Step(until="curl --fail localhost:8081/readyz"),
        "curl": Step(after="kill $PID; wait $PID"),
        "raftd work exports=reports:export --grace": Step(
            # The job must still run when the worker receives the signal, so it waits for a pipe.
            before="""mkfifo gate
                sed -i.orig 's/sleep(.*)/to_thread(open, "gate")/' reports.py""",
            until="grep exporting $OUTPUT",
            after="""kill $PID; retry grep stopping: $OUTPUT; : >gate; wait $PID
                mv reports.py.orig reports.py""",
        ),
    },
    "docs/applications/workflows.md": {"raftd put download": Step(before="start_guide workflows")},
}
