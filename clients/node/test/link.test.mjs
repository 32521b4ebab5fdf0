import assert from "node:assert/strict";
import { test } from "node:test";
import { Clock } from "../dist/core/clock.js";
import { headerFor } from "../dist/core/frames.js";
import { Link } from "../dist/core/link.js";
import { encode } from "../dist/core/msgpack.js";
import { LEVEL } from "../dist/core/protocol.js";
import { ClusterUrl } from "../dist/url.js";

/** Let `node` accept the hello of a connection, and announce `hosts`. */
function attach(link, connection, hosts, node = 1) {
  link.opened(connection, Buffer.alloc(0), false);
  const fields = encode(["c", node, 99, 1, 1, 0, 0, 0, LEVEL, null, LEVEL]);
  const hello = Buffer.concat([Buffer.from("raftd-client\x01"), fields]);
  const nodes = new Map(Object.entries(hosts).map(([id, host]) => [Number(id), [host, 2, 1]]));
  const configuration = [Buffer.from("id"), [1], [], [], nodes];
  for (const body of [hello, encode([-1, 1, [43, "c", 1, true, configuration]])]) {
    link.received(connection, Buffer.concat([headerFor(body), body]));
  }
  assert.equal(link.current, connection, link.problem);
}

/** Return a link that is attached to node 1, which it has reached as the first of `given`. */
function connect(hosts, given = ["service"]) {
  const clock = new Clock(0);
  const addresses = given.map((host) => ({ host, port: 1 }));
  const link = new Link(addresses, clock, () => 0, { attached() {} });
  attach(link, link.dial(), hosts);
  return { clock, link };
}

function disconnect(hosts, given) {
  const connected = connect(hosts, given);
  connected.link.close("closed");
  return connected;
}

/** Run a link, and return its attempts. `respond` receives each of them while it is dialing. */
function run({ clock, link }, durationMs, respond) {
  const attempts = [];
  for (const until = clock.now + durationMs; clock.now < until; clock.advanceTo(clock.now + 50)) {
    link.checkTimeout();
    const dialed = link.dial();
    if (dialed) attempts.push({ connection: dialed, host: dialed.address.host, at: clock.now });
    for (const { connection, host, at } of attempts) {
      if (link.uses(connection) && connection.state === "dialing") respond(connection, host, at);
    }
  }
  return attempts;
}

const MEMBERS = { 1: "one", 2: "two", 3: "three" };
const hostsOf = (attempts) => attempts.map(({ host }) => host).join(" ");

test("the URL comes before each learned address, and the node that was left comes last", () => {
  const state = disconnect(MEMBERS, ["a", "b"]);
  const attempts = run(state, 5000, (connection) => state.link.close("refused", connection));
  assert.match(hostsOf(attempts), /^b a two b a three b a one b a two/);
});

test("a client does not first try a node that has stopped responding", () => {
  const attempts = run(connect(MEMBERS), 4300, () => {});
  assert.equal(hostsOf(attempts), "two service");
});

test("members that do not answer do not delay the attempts at a balancer", () => {
  const state = disconnect(MEMBERS);
  const attempts = run(state, 30_000, (connection, host) => {
    if (host === "service") state.link.close("refused", connection);
  });
  const times = attempts.filter(({ host }) => host === "service").map(({ at }) => at);
  assert.ok(times.every((at, index) => at - (times[index - 1] ?? 0) <= 1000));
  assert.equal(state.link.problem, "service:1: refused");
});

test("in an outage of the network, the URL is dialed again soon after each timeout", () => {
  const attempts = run(disconnect(MEMBERS), 30_000, () => {});
  const times = attempts.filter(({ host }) => host === "service").map(({ at }) => at);
  assert.ok([...times, 30_000].every((at, index) => at - (times[index - 1] ?? 0) <= 2500));
});

test("handshakes do not overlap, and a frozen node does not always beat a distant one", () => {
  const { clock, link } = disconnect({ 2: "distant" });
  const attempts = run({ clock, link }, 6000, (connection, host, at) => {
    if (host === "distant" && clock.now < at + 600) return;
    link.answered(connection);
    if (host === "distant" && link.uses(connection)) attach(link, connection, {});
  });
  assert.equal(hostsOf(attempts), "service distant service distant");
});

test("a search for a node that is not draining visits each node, and the next starts anew", () => {
  const hosts = { 1: "a", 2: "b", 3: "distant" };
  const { link } = connect(hosts, ["a", "b"]);
  const move = (continuesSearch) => {
    link.leave(continuesSearch);
    attach(link, link.dial(), hosts);
    return link.current.address.host;
  };
  assert.deepEqual([false, false, true].map(move), ["b", "a", "distant"]);
});

test("a learned address gets the full time for TLS only after all others have failed", () => {
  const { clock, link } = disconnect({ 2: "pod" });
  const timeouts = [];
  run({ clock, link }, 6000, (connection, host) => {
    link.answered(connection);
    timeouts.push(`${host},${connection.timeoutAt - clock.awake}`);
  });
  assert.deepEqual(timeouts, ["service,2000", "pod,500", "service,2000", "pod,2000"]);
});

test("the parameter discover is true or false", () => {
  const parse = (query) => new ClusterUrl(`raftd://a${query}`, {}).discovers;
  assert.deepEqual(["", "?discover=true", "?discover=false"].map(parse), [true, true, false]);
  for (const query of ["?discover=", "?discover=no", "?discover=false&discover=false"]) {
    assert.throws(() => parse(query), /discover= must be true or false/);
  }
});

for (const [hasWorkers, expected] of [
  [false, [2000, 4000, 8000, 16_000, 16_000]],
  [true, [2000, 4000, 4000, 4000, 4000]],
]) {
  test(`handshakes with a slow node get more time (workers: ${hasWorkers})`, () => {
    const { clock, link } = disconnect({});
    const durations = [];
    for (let connection, start; durations.length < 5; clock.advanceTo(clock.now + 50)) {
      if (!connection || !link.uses(connection)) {
        [connection, start] = [link.dial(), clock.now];
        if (connection) link.opened(connection, Buffer.alloc(0), false, hasWorkers);
      }
      link.checkTimeout();
      if (connection && !link.uses(connection)) durations.push(clock.now - start);
    }
    assert.deepEqual(durations, expected);
  });
}

/** Run a new link whose nodes answer with these levels, or not at all. Return its refusals. */
function greet(levels) {
  const [clock, refusals] = [new Clock(0), []];
  const addresses = Object.keys(levels).map((host) => ({ host, port: 1 }));
  const link = new Link(addresses, clock, () => 0, { helloRefused: (e) => refusals.push(`${e}`) });
  run({ clock, link }, 1500, (connection, host) => {
    if (levels[host] === "slow") return;
    if (levels[host] === "down") return link.close("refused", connection);
    const [level, clusterLevel] = levels[host];
    const fields = encode(["c", 1, 99, 1, 1, 0, 0, 0, level, null, clusterLevel]);
    const hello = Buffer.concat([Buffer.from("raftd-client\x01"), fields]);
    link.opened(connection, Buffer.alloc(0), false);
    link.received(connection, Buffer.concat([headerFor(hello), hello]));
  });
  return { refusal: refusals[0], problem: link.problem };
}

test("a node that is too old is reported, unless another node may be usable", () => {
  const expected =
    /^Refused: a:1: the node is older than version 0.8.0: upgrade every .* versions`\)$/;
  assert.match(greet({ a: [11, 0] }).refusal, expected);
  assert.match(greet({ a: [11, 0], b: "down" }).refusal, expected);
  assert.equal(greet({ a: [11, 0], b: "slow" }).refusal, undefined);
  assert.equal(greet({ a: [11, 0], b: [12, 12] }).refusal, undefined);
});

test("a cluster below the minimum level is tried again", () => {
  const { refusal, problem } = greet({ a: [12, 11] });
  assert.equal(refusal, undefined);
  assert.match(problem, /has not reached feature level 12 yet/);
});
