// Compiled, but not run, by package.test.mjs.
import { Client, type Job, makeJob } from "raftd";

await using queue = new Client<{ mail: { to: string }; sum: number[]; raw: unknown }>();

// @ts-expect-error: a wrong payload
await queue.put("mail", { json: { to: 1 } });
// @ts-expect-error: a wrong payload in a list
await queue.putMany("sum", [{ json: [1] }, { json: "2" }]);
// @ts-expect-error: an unknown tube
await queue.put("mial", { json: { to: "ada" } });
// @ts-expect-error: a raw body would bypass the type
await queue.put("mail", { body: "ada" });
await queue.put("raw", { body: "ada" });
await new Client().put("any", { body: new Uint8Array(1) });

await using worker = queue.work(["mail", "sum"], async (job) => {
  // @ts-expect-error: a wrong payload of a successor
  job.addSuccessor("sum", { json: "1" });
  return job.tube === "mail" ? job.json.to.length : job.json.length;
});
worker.on("completed", (job, result) => job.id + result);

const send = (job: Job<{ to: string }>) => job.json.to;
queue.work("mail", send);
// @ts-expect-error: the handler of another tube
queue.work("sum", send);
new Client().work("any", send);

await queue.setSchedule("daily", { tube: "mail", json: { to: "ada" }, cron: "0 3 * * *" });
// @ts-expect-error: a wrong payload of a schedule
await queue.setSchedule("daily", { tube: "sum", json: { to: "ada" }, cron: "0 3 * * *" });
// @ts-expect-error: two kinds of times
await queue.setSchedule("daily", { tube: "sum", json: [], cron: "0 3 * * *", everyMs: 1000 });
await queue.setPolicy("mail", { ...(await queue.policy("mail")), backoff: { initialMs: 1000 } });
(await queue.peekUnique("mail", "key"))?.json.to.length;
(await queue.getUnique("mail", "key"))?.json.to.length;
// @ts-expect-error: a wrong payload of a parent
await queue.openParent("mail", { json: [1] });
for await (const job of queue.findJobs("sum", { state: "failed" })) job.json.length;
// Only the history has finished jobs, so the state of any other job can be passed back.
for await (const { state } of queue.findJobs("sum")) queue.findJobs("sum", { state });
queue.findJobs("sum", { state: (await queue.peek(1))?.state });
for await (const job of queue.findJobs("sum", { outcome: "any" })) job.state === "finished";
(await queue.getJob(1))?.state === "finished";

send(makeJob({ json: { to: "ada" } }));
// @ts-expect-error: a wrong payload of a job for a test
send(makeJob({ json: { to: 1 } }));
const add = (job: Job<number[], { mail: { to: string } }, "sum">) => job.json.length;
add(makeJob({ tube: "sum", json: [1] }));
makeJob({ body: "raw" }).successors[0]?.json.to;

type IsSame<A, B> = [A, B] extends [B, A] ? true : false;
declare function expectType<Expected>(): <Actual>(value: Actual) => IsSame<Actual, Expected>;
interface Receipt {
  at: Date;
  note?: string;
  items: (number | undefined)[];
}
declare const receipt: Receipt;

queue.work("mail", async (job) => {
  const stored = await job.step("receipt", async () => receipt);
  expectType<{ at: string; note?: string; items: (number | null)[] }>()(stored) satisfies true;
  expectType<void>()(await job.step("void", async () => {})) satisfies true;
  expectType<string | undefined>()(await job.step("note", () => receipt.note)) satisfies true;
  (await job.step("pair", () => [1, new Date()] as const)) satisfies readonly [1, string];
  (await job.step("any", () => JSON.parse("1"))).anything;
  expectType<number | bigint>()(await job.step("id", () => 1n)) satisfies true;
  // @ts-expect-error: JSON has no Map
  (await job.step("map", () => new Map<string, number>())).get("a");
  // @ts-expect-error: a step needs a function
  await job.step("promise", Promise.resolve(1));

  (await job.waitFor<{ by: string }>("approval")).by;
  // @ts-expect-error: the wait can time out
  (await job.waitFor<{ by: string }>("approval", { timeoutMs: 1 })).by;
  const child = await job.spawn("sum", "sum", { json: [1] });
  (await child.result<number>()).toFixed();
  // @ts-expect-error: a wrong payload of a child
  await job.spawn("sum", "sum", { json: "1" });
  // @ts-expect-error: a child has no other parent
  await job.spawn("sum", "sum", { json: [1], parent: 1 });
});
