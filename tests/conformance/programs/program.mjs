// The Node.js client in the conformance suite.
import { setTimeout as sleep } from "node:timers/promises";
import * as raftd from "../../../clients/node/dist/index.mjs";

const [command, tube, count] = process.argv.slice(2);
const queue = new raftd.Client(undefined, { timeoutMs: 60_000 });

async function handle(job) {
  console.log(`start ${job.id} ${job.attempt}`);
  const [action, argument] = job.text.split(" ");
  if (action === "fail") throw new Error(argument);
  if (action === "retry") throw new raftd.Retry(argument, { delayMs: 600_000 });
  if (action === "snooze") throw new raftd.Snooze({ delayMs: 600_000 });
  if (action === "bury") throw new raftd.Bury(argument);
  if (action === "dead-letter") throw new raftd.DeadLetter(argument);
  if (action === "crash") process.kill(process.pid, "SIGKILL");
  if (action === "step") job.addSuccessor(argument, { body: "return" });
  if (action === "hang") {
    await sleep(600_000, null, { signal: job.signal }).finally(() => console.log(`stop ${job.id}`));
  }
  return argument;
}

if (command === "work") {
  queue.work(tube, handle, { prefetch: 2 });
  process.once("SIGTERM", () => queue.close({ graceMs: 1000 }));
} else {
  for (let number = 0; number < count; number++) {
    const put = queue.put(tube, { body: `return ${number}` });
    console.log(
      await put.then(
        (id) => `put ${id}`,
        (error) => `error ${error.name}`,
      ),
    );
  }
}
