/** Generated workflows. `RAFTD_PROGRAMS="FIRST COUNT"` selects others. */

import { test } from "node:test";
import { checkProgram, generate } from "./programs.mjs";

test("a workflow takes one path, wherever its worker crashes", async (t) => {
  const programs = await generate(...(process.env.RAFTD_PROGRAMS ?? "0 25").split(" "));
  let runs = 0;
  for (const program of programs) runs += await checkProgram(program);
  t.diagnostic(`${programs.length} programs, ${runs} runs`);
});
