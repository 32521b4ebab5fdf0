/** Real nodes for the tests, started with the `raftd` command on the PATH. */

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import net from "node:net";
import { tmpdir } from "node:os";
import path from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Client } from "raftd";

/** The limit for anything that is expected to happen. Only a failing test waits this long. */
export const WAIT_MS = 60_000;

/** The sockets that reserve ports. */
const reservations = [];

// The tests must never reach the developer's own cluster.
delete process.env.RAFTD_URL;
delete process.env.RAFTD_TOKEN;
// A signal would skip the exit handlers, which stop the nodes.
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => process.exit(1));

export async function run(file, args, options) {
  try {
    return (await promisify(execFile)(file, args, { maxBuffer: 64 << 20, ...options })).stdout;
  } catch (error) {
    throw new Error(`${error.message}\n${error.stdout}`);
  }
}

/** Run a program with the interpreter in which raftd is installed. */
export function python(program, ...args) {
  const candidates = process.env.PATH.split(path.delimiter).map((dir) => path.join(dir, "raftd"));
  const script = fs.realpathSync(candidates.find(fs.existsSync));
  const sibling = path.join(path.dirname(script), "python");
  const interpreter = fs.existsSync(sibling)
    ? sibling
    : /^#!(\S+)/.exec(fs.readFileSync(script))[1];
  return run(interpreter, ["-c", program, ...args]);
}

/** Return the first truthy value of `condition`. */
export async function until(condition, timeoutMs = WAIT_MS) {
  for (const deadline = Date.now() + timeoutMs; Date.now() < deadline; await sleep(20)) {
    const value = await condition();
    if (value) return value;
  }
  throw new Error(`timed out waiting for ${condition}`);
}

/** Block the event loop, without using the processor. */
export function block(ms) {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

/** Start Node.js on a module that can import the package. `output` collects what it prints. */
export function startProgram(t, args, options) {
  const cwd = new URL("..", import.meta.url);
  const argv = Array.isArray(args) ? args : ["--input-type=module", "--eval", args];
  const child = spawn(process.execPath, argv, { cwd, ...options });
  t.after(() => child.kill("SIGKILL"));
  child.output = "";
  for (const stream of [child.stdout, child.stderr]) {
    stream.on("data", (data) => {
      child.output += data;
    });
  }
  child.status = once(child, "close").then(([code, signal]) => code ?? signal);
  return child;
}

/**
 * Return ports that stay free while a node starts or restarts. Each keeps an accepted connection,
 * so the kernel assigns it to no other socket, but a server can listen on it.
 */
export function findFreePorts(count) {
  const reserve = async () => {
    const server = net.createServer();
    await once(server.listen(0, "127.0.0.1"), "listening");
    const { port } = server.address();
    const client = net.connect(port, "127.0.0.1").unref();
    const [accepted] = await once(server, "connection");
    reservations.push(client, accepted.unref());
    server.close();
    return port;
  };
  return Promise.all(Array.from({ length: count }, reserve));
}

export class Cluster {
  directory = fs.mkdtempSync(path.join(tmpdir(), "raftd-"));
  /** The addresses of the nodes, by ID. */
  nodes = {};
  #config = { cluster: "test", data: "data", nodes: this.nodes, min_free_disk_bytes: 0 };
  #processes = new Map();

  /** Start a cluster. With `isSecure`, it has TLS, and `url` belongs to the user `shop`. */
  static async start({ size = 1, isSecure = false, ...settings } = {}) {
    const cluster = new Cluster();
    process.once("exit", () => cluster.#killAll());
    try {
      await cluster.#setUp(size, isSecure, settings);
    } catch (error) {
      await cluster.stop();
      throw error;
    }
    return cluster;
  }

  async #setUp(size, isSecure, settings) {
    const ports = await findFreePorts(4 * size);
    for (let id = 1; id <= size; id++) {
      const [client, peer, http, health] = ports.splice(0, 4);
      this.nodes[id] = { host: "127.0.0.1", client, peer, http, health };
    }
    this.#configure(settings);
    const hosts = this.ids.map((id) => `127.0.0.1:${this.nodes[id].client}`);
    this.url = this.operatorUrl = `raftd://${hosts}`;
    if (isSecure) {
      await this.raftd("tls init --config cluster.yaml");
      const certificate = "tls/node-{node}.pem";
      this.#configure({ tls: { ca: "tls/ca.pem", certificate, key: "tls/node-{node}.key" } });
      const files = "ca=tls/ca.pem&certificate=tls/operator.pem&key=tls/operator.key";
      this.operatorUrl = `raftds://${hosts}?${files}`;
    }
    await Promise.all(this.ids.map((id) => this.startNode(id)));
    if (isSecure) {
      await this.raftd("init operator");
      this.url = await this.addUser("shop --role producer --role worker");
    }
  }

  #configure(settings) {
    // YAML is a superset of JSON, but the IDs of nodes must be numbers.
    const text = JSON.stringify(Object.assign(this.#config, settings), null, 1);
    fs.writeFileSync(path.join(this.directory, "cluster.yaml"), text.replace(/"(\d)":/g, "$1:"));
  }

  get ids() {
    return Object.keys(this.nodes).map(Number);
  }

  /** Run a command as the operator, and return its output. */
  raftd(command) {
    const env = { ...process.env, RAFTD_URL: this.operatorUrl };
    return run("raftd", command.split(" "), { cwd: this.directory, env });
  }

  /** Return the URL that `raftd user add` prints. */
  async addUser(words) {
    const out = path.join(this.directory, words.split(" ")[0]);
    return /RAFTD_URL='?([^'\n]+)/.exec(await this.raftd(`user add ${words} --out ${out}`))[1];
  }

  /** Return the URL with only one of its nodes. */
  urlOf(id, url = this.url) {
    return url.replace(/\/\/[^?]*/, `//127.0.0.1:${this.nodes[id].client}`);
  }

  /** Send a request to the HTTP API of a cluster without TLS, which is faster than a command. */
  async http(method, route, body, headers) {
    const response = await fetch(`http://127.0.0.1:${this.nodes[1].http}/v1/${route}`, {
      method,
      headers: { "Content-Type": "application/json", ...headers },
      body: JSON.stringify(body),
    });
    const text = await response.text();
    if (!response.ok) throw new Error(text);
    return text && JSON.parse(text);
  }

  setPolicy(tube, policy) {
    return this.http("PUT", `tubes/${tube}/policy`, policy);
  }

  /** Return a client that is closed after the test. `logged` collects its warnings. */
  connect(t, options = {}, url = this.url) {
    const logged = [];
    const logger = { warn: (message) => logged.push(message) };
    const client = new Client(url, { timeoutMs: WAIT_MS, logger, ...options });
    t.after(() => client.close({ graceMs: 0 }));
    return Object.assign(client, { logged });
  }

  async startNode(id, ...options) {
    const log = fs.openSync(path.join(this.directory, `node-${id}.log`), "a");
    const args = ["serve", "--config", "cluster.yaml", "--node", String(id), ...options];
    const child = spawn("raftd", args, { cwd: this.directory, stdio: ["ignore", log, log] });
    fs.closeSync(log);
    await once(child, "spawn");
    this.#processes.set(id, child);
    await until(() => {
      if (child.exitCode === null) return this.isReady(id);
      throw new Error(`it has exited with status ${child.exitCode}`);
    }).catch(async (cause) => {
      const url = `http://127.0.0.1:${this.nodes[id].health}/readyz`;
      const reason = await fetch(url).then((response) => response.text(), String);
      const text = fs.readFileSync(path.join(this.directory, `node-${id}.log`), "utf8");
      throw new Error(`node ${id} is not ready: ${reason}\n${text.slice(-10_000)}`, { cause });
    });
  }

  async isReady(id) {
    const url = `http://127.0.0.1:${this.nodes[id].health}/readyz`;
    return (await fetch(url, { method: "HEAD" }).catch(() => undefined))?.ok;
  }

  signal(id, signal) {
    this.#processes.get(id).kill(signal);
  }

  /** Start or end drain mode. */
  async setDraining(id, isDraining) {
    this.signal(id, "SIGUSR1");
    await until(async () => (await this.isReady(id)) !== isDraining);
  }

  async kill(id) {
    const child = this.#processes.get(id);
    this.#processes.delete(id);
    if (child.kill("SIGKILL")) await once(child, "exit");
  }

  #killAll() {
    for (const child of this.#processes.values()) child.kill("SIGKILL");
  }

  async stop() {
    await Promise.all([...this.#processes.keys()].map((id) => this.kill(id)));
    fs.rmSync(this.directory, { recursive: true });
  }
}
