import assert from "node:assert/strict";
import fs from "node:fs";
import path from "node:path";
import { after, test } from "node:test";
import { Cluster, run, startProgram, until } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

const root = path.dirname(import.meta.dirname);
const read = (name) => fs.readFileSync(path.resolve(root, name), "utf8");
const guide = read("../../docs/applications/nodejs.md");
const project = path.join(cluster.directory, "project");
const write = (name, text) => fs.writeFileSync(path.join(project, name), text);

/** Pack a copy of the source, so that the build does not disturb the other tests. */
async function installPackedFile() {
  const copy = path.join(cluster.directory, "package");
  for (const name of ["package.json", "README.md", "tsconfig.json", "src"]) {
    fs.cpSync(path.join(root, name), path.join(copy, name), { recursive: true });
  }
  fs.symlinkSync(path.join(root, "node_modules"), path.join(copy, "node_modules"));
  await run("npm", ["pack", "--offline"], { cwd: copy });
  fs.mkdirSync(project);
  write("package.json", "{}");
  const file = path.join(copy, /raftd-[\d.]+\.tgz/.exec(guide)[0]);
  await run("npm", ["install", "--offline", "--no-audit", file], { cwd: project });
  fs.symlinkSync(
    path.join(root, "node_modules/@nestjs"),
    path.join(project, "node_modules/@nestjs"),
  );
}

/** CommonJS has no top-level await. */
function toCommonJs(source) {
  const text = source.replaceAll(".mts", ".cts");
  const hasAwait = /^(const .*|for )?await/m.test(text);
  return hasAwait ? text.replace(/^(const|await).*/ms, "(async () => {$&})();") : text;
}

test("the guide's examples compile strictly and run, in both module systems", async (t) => {
  await installPackedFile();
  for (const [, source, name] of guide.matchAll(/^```ts\n(\/\/ (\w+)\.mts\n.*?)^```/gms)) {
    write(`${name}.mts`, source);
    write(`${name}.cts`, toCommonJs(source));
  }
  write("types.mts", read("test/types.mts"));
  const typeRoots = [path.join(root, "node_modules/@types")];
  const options = { strict: true, module: "nodenext", lib: ["esnext"], types: ["node"], typeRoots };
  const forNest = { experimentalDecorators: true, emitDecoratorMetadata: true };
  const forImports = { rewriteRelativeImportExtensions: true };
  const compilerOptions = { ...options, ...forNest, ...forImports, skipDefaultLibCheck: true };
  write("tsconfig.json", JSON.stringify({ compilerOptions }));
  await run(path.join(root, "node_modules/.bin/tsc"), [], { cwd: project });

  const env = { ...process.env, RAFTD_URL: cluster.url };
  const start = (...args) => startProgram(t, args, { cwd: project, env });
  const complete = async (...args) => {
    const program = start(...args);
    assert.equal(await program.status, 0, program.output);
    return program.output;
  };
  const queue = cluster.connect(t);
  // Node.js runs the ES modules from their source, except for the file with decorators.
  for (const [extension, compiled] of [
    ["mts", "mjs"],
    ["cjs", "cjs"],
  ]) {
    await complete(`setup.${extension}`);
    const [, id] = /^put job (\d+)\n$/.exec(await complete(`send.${extension}`));
    const worker = start(`worker.${extension}`);
    await until(() => worker.output.includes(`job ${id}: sent`));
    assert.equal(await complete(`wait.${extension}`), "done sent\n");
    worker.kill(extension === "mts" ? "SIGINT" : "SIGTERM");
    assert.equal(await worker.status, 0);
    assert.match(await complete(`history.${extension}`), /^done bob@example.com sent\n/);
    assert.equal(await complete(`report.${extension}`), "2 of 2 pages: 100 200\n");
    const charge = extension === "mts" ? "charging order 7\n" : ""; // the second run has its key
    assert.equal(await complete(`order.${extension}`), `${charge}label for tea\n`);

    // NestJS lets the running job finish, and then repeats the signal.
    const nest = start(`nest.${compiled}`);
    const mail = await queue.put("shop.mail", { json: { to: "nest@example.com" } });
    await until(() => nest.output.includes("sending to nest"));
    nest.kill("SIGTERM");
    assert.equal(await nest.status, "SIGTERM");
    assert.equal((await queue.getJob(mail)).outcome, "done");
  }
  const mailed = queue.findJobs("shop.audit", { body: "mailed" });
  assert.equal((await Array.fromAsync(mailed)).length, 4);

  // After an unhandled rejection, the worker finishes its running jobs before it exits.
  const source = fs.readFileSync(path.join(project, "worker.mjs"), "utf8");
  const forgetful = source.replace("await sleep(", 'Promise.reject(new Error("not awaited")); $&');
  write("forgetful.mjs", forgetful);
  const id = await queue.put("shop.mail", { json: { to: "eve@example.com" } });
  const rejecting = start("forgetful.mjs");
  await until(() => rejecting.exitCode !== null);
  assert.equal(await rejecting.status, 1);
  assert.match(rejecting.output, new RegExp(`Error: not awaited.*job ${id}: sent`, "s"));

  // The worker also exits if its handler ignores the signal.
  const stubborn = source
    .replace(/sleep\(.*/, 'sleep(3_600_000, console.log("started"));')
    .replace("close()", "close({ graceMs: 0 })");
  write("stubborn.mjs", stubborn);
  await complete("send.mjs");
  const worker = start("stubborn.mjs");
  await until(() => worker.output.includes("started"));
  worker.kill("SIGTERM");
  await until(() => worker.exitCode !== null);
  assert.equal(await worker.status, 0);
  assert.match(worker.output, /still running/);

  for (const file of ["../../README.md", `${project}/node_modules/raftd/README.md`]) {
    const [, example] = /^```js\n(.*?)^```/ms.exec(read(file));
    write("readme.mjs", example.replace(/raftd:\/\/[^"]+/, cluster.url));
    const readme = start("readme.mjs");
    await until(() => readme.output.includes("sending to"));
    readme.kill("SIGKILL");
    await readme.status;
  }
});

test("bundlers get ES modules, whose errors keep their names if classes are renamed", async () => {
  const directory = path.join(project, "node_modules/raftd/dist/module");
  fs.writeFileSync(path.join(directory, "package.json"), '{"type": "module"}');
  const file = path.join(directory, "errors.js");
  const source = fs.readFileSync(file, "utf8").replace("export class TimedOut", "class S");
  fs.writeFileSync(file, `${source}export { S as TimedOut };`);
  const program = `import { TimedOut } from "raftd";
    console.log(import.meta.resolve("raftd"), new TimedOut().name);`;
  const args = ["--conditions=module", "--input-type=module", "--eval", program];
  assert.match(await run(process.execPath, args, { cwd: project }), /module\/index.js TimedOut\n$/);
});

test("the package has the version of raftd", async () => {
  assert.ok((await cluster.raftd("--version")).includes(JSON.parse(read("package.json")).version));
});
