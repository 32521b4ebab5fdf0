import assert from "node:assert/strict";
import { test } from "node:test";
import { Clock } from "../dist/core/clock.js";
import { FrameReader, headerFor } from "../dist/core/frames.js";
import { decode, encode } from "../dist/core/msgpack.js";
import * as protocol from "../dist/core/protocol.js";
import { Session, takeJob } from "../dist/core/session.js";
import { Subscription } from "../dist/core/subscription.js";
import { encodePolicy } from "../dist/policies.js";
import { toPut } from "../dist/puts.js";

const [PUT, SUBSCRIBE, FLOW, UNSUBSCRIBE, DELETE, RELEASE, TOUCH] = [1, 3, 4, 5, 6, 7, 10];
const [OPERATION, POLICY] = [20, 27];
const JOB = { id: 1, token: 1 };
const ignore = () => {};
const members = (leader) => [43, "c", leader, true, [Buffer.from("id"), [1], [], [], new Map()]];

/** Return an attached session whose node replies only through `receive`. */
function attach(level = protocol.LEVEL) {
  const session = new Session([{ host: "node", port: 1 }], new Clock(0), () => 0, ignore);
  const connection = session.link.dial();
  const receive = (body) =>
    session.link.received(connection, Buffer.concat([headerFor(body), body]));
  const hello = encode(["c", 1, 99, 1, 1, 0, 0, 0, level, null, level]);
  receive(Buffer.concat([Buffer.from("raftd-client\x01"), hello]));
  receive(encode([-1, 1, members(1)]));
  const takeRequests = () => {
    session.flush();
    return new FrameReader().push(connection.takeOutput()).map((body) => decode(body));
  };
  /** Return the operations that the session sends. */
  const send = () =>
    takeRequests()
      .filter(([tag]) => tag === OPERATION)
      .map((request) => request[4]);
  return {
    session,
    link: session.link,
    receive,
    block: (ms) => session.clock.advanceTo(session.clock.now + ms),
    submit(request, count = 1) {
      for (let index = 0; index < count; index++) session.submit(request, ignore);
    },
    send,
    takeRequests,
    /** Return the tags of the operations that the session sends. */
    flush: () => send().map(([tag]) => tag),
  };
}

const put = (body) => protocol.put(toPut("tube", { body, unique: "not merged" }));

test("a request that an older node would misread is refused", () => {
  const { session, takeRequests } = attach(12);
  const errors = [];
  for (const isNew of [true, false]) {
    const policy = protocol.setPolicy("tube", encodePolicy({ retainMs: isNew ? 0 : 1 }));
    for (const request of [policy, protocol.childResults(1, 0, isNew)]) {
      session.submit(request, (error) => errors.push(String(error)));
    }
  }
  const [operation, read] = takeRequests();
  const [[, policy, ...rest]] = operation[4][1];
  assert.deepEqual(rest, [null]);
  assert.deepEqual([policy.length, policy[13], read.at(-1)], [25, 1, false]);
  const refusal = "Refused: not all nodes support this operation yet; upgrade all nodes";
  assert.deepEqual(errors, [refusal, refusal]);
});

test("a job that has ended below level 13 without a stored result has a missing one", () => {
  const end = protocol.wait(7, 0).parse([62, "done", "tube", 0, null, ""]);
  assert.throws(() => end.text, /^ResultGone: job 7 is done, but no result was stored/);
});

test("after a block, only puts wait for the reply to a ping, and only once", () => {
  const { receive, block, submit, flush } = attach();
  block(5000);
  for (const request of [put("x"), protocol.touch([JOB]), protocol.release([JOB])]) submit(request);
  assert.deepEqual(flush(), [TOUCH, RELEASE]);
  receive(encode([-3, 0, [42]]));
  block(5000);
  assert.deepEqual(flush(), [PUT]);
});

test("the delay until runAt is computed when a put or a successor is sent", (t) => {
  const now = t.mock.method(Date, "now", () => 0);
  const { submit, send } = attach();
  const at = (ms) => toPut("tube", { body: "x", runAt: new Date(ms) });
  submit(protocol.removeAndPut(JOB, [at(6000)], undefined, new Map()));
  for (const each of [at(7000), at(1000), toPut("tube", { body: "x", delayMs: 9 })]) {
    submit(protocol.put(each));
  }
  now.mock.mockImplementation(() => 5000);
  const [[, , [successor]], merged] = send();
  const delays = ([, , jobs]) => jobs.map(([, delayMs]) => delayMs);
  assert.deepEqual([delays(successor), delays(merged)], [[1000], [2000, 0, 9]]);
});

test("a client that is mostly blocked leaves a silent node after three pings", () => {
  const { link, block, flush } = attach();
  const dials = [1, 2, 3, 4].map(() => {
    block(3000);
    flush();
    return link.dial() !== undefined;
  });
  assert.deepEqual(dials, [false, false, false, true]);
});

for (const turnMs of [50, 1000, 2500]) {
  test(`a client with turns of ${turnMs} ms leaves a node only if it is useless`, () => {
    /** Return whether the client leaves within 10 seconds, although the node answers pings. */
    const leaves = ({ leader, hasRequests = false, answers = false }) => {
      const { link, receive, block, submit, flush } = attach();
      for (let turn = 1; turn * turnMs <= 10_000; turn++) {
        block(turnMs);
        if (hasRequests) submit(protocol.lookUp(1, false));
        flush();
        receive(encode([-2, 0, [42]]));
        const isAsked = link.current.awaitsLeader && (answers || !hasRequests);
        if (isAsked) receive(encode([-4, 0, members(leader(turn * turnMs))]));
        if (answers) receive(encode([turn, 0, [0, null]]));
      }
      return link.dial() !== undefined;
    };
    assert.equal(leaves({ leader: () => 0 }), true);
    assert.equal(leaves({ leader: () => 0, hasRequests: true, answers: true }), true);
    assert.equal(leaves({ leader: () => 1, hasRequests: true }), true);
    assert.equal(leaves({ leader: () => 1, hasRequests: true, answers: true }), false);
    assert.equal(leaves({ leader: (now) => (now < 3000 ? 0 : 1) }), false);
  });
}

test("many or large puts leave room for a worker's requests", () => {
  for (const [body, expected] of [
    ["x", 80],
    [Buffer.alloc(1 << 20), 2],
  ]) {
    const { submit, flush } = attach();
    submit(put(body), 200);
    assert.equal(flush().length, expected);
    submit(protocol.release([JOB]));
    assert.deepEqual(flush(), [RELEASE]);
  }
});

test("a call whose timeout restarts fails only if no earlier call of its kind is answered", () => {
  const { session, receive, block, submit, flush } = attach();
  const results = [];
  const call = (timeout) => session.submit(put("x"), (r) => results.push(r.name ?? "ok"), timeout);
  const pass = (ms) => {
    for (let elapsed = 0; elapsed < ms; elapsed += 50) session.tick(block(50));
  };
  for (let count = 0; count < 100; count++) call({ ms: 1000, restarts: true });
  call({ ms: 1000 });
  flush();
  for (const id of [1, 2, 3]) {
    pass(900);
    receive(encode([id, 0, [18, id, 1, false]]));
  }
  assert.deepEqual(results.splice(0), ["ok", "Unreachable", "ok", "ok"]);
  for (const id of [81, 85]) {
    submit(protocol.release([JOB]));
    flush();
    pass(600);
    receive(encode([id, 0, [26, []]]));
  }
  assert.deepEqual([results.length, new Set(results).size], [97, 2]);
});

test("many outcomes delay neither a touch nor a put", () => {
  const { submit, flush } = attach();
  submit(protocol.release([JOB]), 200);
  submit(put("x"));
  submit(protocol.touch([JOB]));
  const tags = flush();
  assert.deepEqual([tags[0], tags.at(-1)], [TOUCH, PUT]);
});

test("a busy worker collects deletes, but no handler starts before one with a time limit", () => {
  const { session, submit, flush } = attach();
  const worker = new Subscription(session, { tubes: ["a"], concurrency: 1, prefetch: 8 }, {});
  session.listeners.add({ flush: ignore, takeJob: () => ignore }); // another worker, with a job
  for (let token = 0; token < 1000; token++) worker.delete({ id: 1, token }, ignore);
  submit(protocol.release([JOB]), 4);
  flush();
  worker.delete(JOB, ignore);
  assert.deepEqual([takeJob([session], false), flush()], [ignore, []]);
  worker.delete({ ...JOB, timeLimitMs: 1000 }, ignore);
  assert.deepEqual([takeJob([session], false), flush()], [undefined, [DELETE]]);
});

test("sessions take turns, and none starts a handler before the others have sent", () => {
  const [first, second] = [attach(), attach()];
  const sessions = [first.session, second.session];
  for (const [name, { listeners }] of sessions.entries()) {
    listeners.add({ flush: ignore, takeJob: () => () => name });
  }
  const start = () => takeJob(sessions, false)?.();
  assert.deepEqual([start(), start()], [0, 1]);
  second.submit(protocol.release([JOB]));
  assert.equal(start(), undefined);
  second.flush();
  assert.equal(start(), 0);
});

// With a real node, prefetching would depend on how fast the machine commits.
test("short jobs are prefetched, and are handed back when a job takes long", () => {
  const { session, receive, block, takeRequests } = attach();
  const node = { subscription: 0, credit: 0, delivered: 0, released: [] };
  const serve = ([kind, id, , , operation = []]) => {
    const [tag, jobs, credit, moreCredit] = operation;
    if (tag === SUBSCRIBE) Object.assign(node, { subscription: id, credit });
    if (tag === FLOW) node.credit += moreCredit;
    if (tag === UNSUBSCRIBE) node.credit = 0;
    if (tag === RELEASE) node.released.push(...jobs.map(([id]) => id));
    if (kind === OPERATION || kind === POLICY) receive(encode([id, 0, [0, []]]));
    for (; node.credit; node.credit--) {
      const number = ++node.delivered;
      const job = [number, number, "a", Buffer.alloc(0), 0, 60_000, 0, 1, [], 0, false, ""];
      receive(encode([node.subscription, 0, [25, number, job]]));
    }
  };
  let [started, isShort] = [0, true];
  const start = (job) => {
    started++;
    if (isShort) for (const end of [worker.free, worker.forget]) end.call(worker, job, 1);
  };
  const worker = new Subscription(
    session,
    { tubes: ["a"], concurrency: 1 },
    { start, subscribed: ignore },
  );
  const pass = (ms) => {
    for (let elapsed = 5; elapsed <= ms; elapsed += 5) {
      block(5);
      takeJob([session], true)?.();
      takeRequests().forEach(serve);
      if (elapsed % 50 === 0) session.tick();
    }
  };
  pass(300);
  assert.ok(node.delivered > started + 1, `${node.delivered} delivered, ${started} started`);
  isShort = false;
  pass(300);
  assert.ok(node.released.length > 1);
  assert.equal(started + node.released.length, node.delivered);
});
