"""YAML as raftd reads and writes it: names and numbers keep their type."""

import pytest
import yaml

from raftd.common.errors import ConfigError
from raftd.common.yamlfile import UnquotedScalar, convert_scalars, parse_yaml, resolve, to_yaml
from raftd.protocol.wire.policy_document import PolicyDocument, parse_document
from raftd.server.config import Dashboard, check, check_exposure, load

CONFIG = """
cluster: {cluster}
data: d
nodes: {{1: {{host: 127.0.0.1, peer: 9}}}}
"""
#: Names of tubes that YAML 1.1 or 1.2 reads as another type.
NAMES = ["007", "on", "1.10", "12:30", "null", "~", "1e3", "0x10", "0o17", "1_000", "2026-02-30"]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *((text, text) for text in ("on", "No", "12:30", "2026-02-30", "1_000", "0b1", "=")),
        ("007", 7),
        ("0o17", 15),
        ("0x1F", 31),
        ("-5", -5),
        ("1.10", 1.1),
        ("1e3", 1000.0),
        (".5", 0.5),
        ("TRUE", True),
        ("false", False),
        *((text, None) for text in ("", "~", "null")),
    ],
)
def test_values_without_quotes_follow_the_core_schema(text, value):
    assert resolve(text) == value
    assert type(resolve(text)) is type(value)


@pytest.mark.parametrize("name", NAMES)
def test_written_names_are_read_as_the_same_text(name):
    text = to_yaml(name)
    assert parse_yaml(f"{text}: {text}") == {name: name}
    assert not isinstance(parse_yaml(text), UnquotedScalar)
    assert yaml.safe_load(text) == name  # as earlier versions do
    assert parse_yaml(f"{name}: {{}}") == {name: {}}


@pytest.mark.parametrize("name", ["007", "2026-02-30", "2026-13-45", "1.10", "on"])
def test_text_fields_keep_names_that_look_like_other_types(name):
    assert check(parse_yaml(CONFIG.format(cluster=name))).cluster == name
    policy = convert_scalars(parse_yaml(f"dead_letter: {name}"), PolicyDocument)
    assert parse_document(policy).dead_letter == name


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("max_job_size: 065535", 65_535),
        ("max_job_size: 60_000", 60_000),
        ("insecure: yes", True),
        ("insecure: Off", False),
        ("dashboard: off", Dashboard.OFF),
        ("tls: {ca: a, certificate: b, key: c, mode: off}", None),
    ],
)
def test_configuration_accepts_common_notations(line, value):
    config = check(parse_yaml(CONFIG.format(cluster="c") + line))
    assert getattr(config, line.partition(":")[0]) == value


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("heartbeat_ms: 1:30", "heartbeat_ms: must be an integer, not a string '1:30'"),
        ("heartbeat_ms: '9'", "heartbeat_ms: must be an integer, not a string '9'"),
        ("heartbeat_ms: null", "heartbeat_ms: must be an integer, not null"),
        ("insecure: maybe", "insecure: must be a boolean, not a string 'maybe'"),
        ("cluster: d", "c.yaml: invalid YAML: duplicate key 'cluster', near line 5"),
        (r'local_user: "a\01"', r"invalid character '\x00', near line 5"),
        (r'"\ud83d": 1', r"invalid character '\ud83d', near line 5"),
        (r'local_user: "\U00110000"', "an escape sequence is out of range"),
        (r'local_user: "\U99999999"', "an escape sequence is out of range"),
        ("x: &a [*a]", "invalid YAML: the document is nested too deeply"),
        ("x: !!timestamp 2026-02-30", "invalid YAML: unknown tag"),
        ("? [a]\n: b", "invalid YAML"),
        ("insecure:\xa0true", "; found non-breaking spaces on line 5"),
    ],
)
def test_error_names_the_value(tmp_path, line, problem):
    (tmp_path / "c.yaml").write_text(CONFIG.format(cluster="c") + line)
    with pytest.raises(ConfigError) as error:
        load(str(tmp_path / "c.yaml"))
    assert problem in str(error.value)


def test_policy_error_names_the_value():
    with pytest.raises(ValueError, match=r"^backoff\[1\]: expected a number, got a string '1:30'$"):
        parse_document(convert_scalars(parse_yaml("backoff: [1, 1:30]"), PolicyDocument))


def test_value_with_a_string_tag_is_text():
    assert convert_scalars(parse_yaml("dead_letter: !!str null"), PolicyDocument) == {
        "dead_letter": "null"
    }


@pytest.mark.parametrize(
    ("node", "problem"), [("01", "duplicate node id among 01, 1"), (1 << 64, "must be at most")]
)
def test_invalid_node_id_is_rejected(node, problem):
    text = CONFIG.format(cluster="c").replace("{1:", f"{{{node}: {{host: localhost, peer: 8}}, 1:")
    with pytest.raises(ConfigError, match=problem):
        check(parse_yaml(text))


def test_localhost_with_capital_letters_requires_no_tls():
    text = CONFIG.format(cluster="c").replace("127.0.0.1", "LocalHost")
    check_exposure(check(parse_yaml(text)), 1)


@pytest.mark.parametrize("start", ["[", "{a: ", "- ", "? "])
def test_deep_nesting_is_rejected_at_the_start_of_the_document(start, monkeypatch):
    """Each token takes time in proportion to the depth, so the test counts the tokens."""
    tokens = []
    fetch = yaml.BaseLoader.fetch_more_tokens
    monkeypatch.setattr(
        yaml.BaseLoader, "fetch_more_tokens", lambda loader: tokens.append(fetch(loader))
    )
    with pytest.raises(ValueError, match="the document is nested too deeply"):
        parse_yaml(start * (200_000 // len(start)))
    assert len(tokens) < 100


@pytest.mark.parametrize(
    "text",
    [
        "{<<: *a}",
        "{y: own, <<: *a}",
        "{<<: [*b, *a], w: own}",
        "{<<: &c {<<: *a, x: own}, z: own}",
        "{'<<': *a, <<: *b}",
    ],
)
def test_merge_keys_work_as_in_pyyaml(text):
    document = f"a: &a {{x: a, y: a}}\nb: &b {{y: b, z: b}}\nc: {text}\nd: *a"
    assert parse_yaml(document) == yaml.safe_load(document)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("{<<: {x: 1}, x: 2, x: 3}", "duplicate key 'x'"),
        ("{<<: {x: 1, x: 2}}", "duplicate key 'x'"),
        ("{<<: {}, <<: {}}", "duplicate key '<<'"),
        ("{<<: defaults}", "requires a mapping or a list of mappings"),
        ("{<<: [{}, []]}", "requires a mapping or a list of mappings"),
        ("&a {<<: *a}", "nested too deeply"),
    ],
)
def test_invalid_merge_is_rejected(text, problem):
    with pytest.raises(ValueError, match=problem):
        parse_yaml(text)


def test_nodes_can_share_settings_with_a_merge_key():
    nodes = "{1: &node {host: a, peer: 9}, 2: {<<: *node, host: b}}"
    node = check(parse_yaml(f"cluster: c\ndata: d\nnodes: {nodes}")).nodes[2]
    assert (node.host, node.peer) == ("b", 9)
