import assert from "node:assert/strict";
import { test } from "node:test";
import { Clock } from "../dist/core/clock.js";
import { headerFor } from "../dist/core/frames.js";
import { Link } from "../dist/core/link.js";
import { encode } from "../dist/core/msgpack.js";
import { LEVEL } from "../dist/core/protocol.js";

/** Return a link that has lost its connection to node 1, which it had reached as `service`. */
function disconnect(hosts) {
  const clock = new Clock(0);
  const link = new Link([{ host: "service", port: 1 }], clock, () => 0, { attached() {} });
  const connection = link.dial();
  link.opened(connection, Buffer.alloc(0), false);
  const fields = encode(["c", 1, 99, 1, 1, 0, 0, 0, LEVEL]);
  const hello = Buffer.concat([Buffer.from("raftd-client\x01"), fields]);
  const nodes = new Map(Object.entries(hosts).map(([id, host]) => [Number(id), [host, 2, 1]]));
  const configuration = [Buffer.from("id"), [1], [], [], nodes];
  for (const body of [hello, encode([-1, 1, [43, "c", 1, true, configuration]])]) {
    link.received(connection, Buffer.concat([headerFor(body), body]));
  }
  assert.equal(link.current, connection, link.problem);
  link.close("closed");
  return { clock, link };
}

test("a client does not first try the node that it has left, under another name", () => {
  assert.equal(disconnect({ 1: "same", 2: "other" }).link.dial().address.host, "other");
});

test("a learned address gets the full timeout only after all others have failed", () => {
  const { clock, link } = disconnect({ 2: "pod" });
  const attempts = [];
  for (let connection, start; attempts.length < 3; clock.advanceTo(clock.now + 50)) {
    if (!connection || !link.uses(connection)) [connection, start] = [link.dial(), clock.now];
    link.checkTimeout();
    if (connection && !link.uses(connection))
      attempts.push([connection.address.host, clock.now - start]);
  }
  assert.deepEqual(attempts.map(String), ["pod,500", "service,2000", "pod,2000"]);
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
