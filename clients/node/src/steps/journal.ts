/**
 * The state of a job's steps during one attempt. It does no I/O, and reads no clock.
 *
 * Each attempt runs the handler from its start. Whenever the handler has nothing left to run,
 * `next` chooses the first of these actions that applies:
 *
 * 1. Return the open operation whose checkpoint was stored first. Every attempt therefore sees the
 *    same results in the same order, and takes the same path.
 * 2. Return the result of a child, or a final failure, that has no checkpoint. It is stored only
 *    before the next new work, so a failure becomes final only if the handler goes on.
 * 3. Start new work, unless it contradicts the path of an earlier attempt (`#findMissed`).
 * 4. Suspend the job, if nothing is running and something waits.
 *
 * A branch that awaits anything else is invisible. It has `quietMs` to make its next call, before
 * a later checkpoint overtakes its own, and before the job is suspended.
 */

import { EMPTY, type Wakeup } from "../core/protocol.js";
import { Cancelled } from "../errors.js";
import { type Checkpoint, Checkpoints, toId, toName } from "./checkpoints.js";
import {
  examine,
  type Facts,
  type Operation,
  type Parked,
  type Ready,
  type State,
  type Step,
  type Work,
} from "./operations.js";

/** The time until a suspended job checks again for an event that does not wake it. */
export const POLL_MS = 5000;
/** How often an attempt waits for a checkpoint in vain, such as that of a removed step. */
const MAX_OVERTAKINGS = 20;
/** The time for which new work waits for a slow branch, before the attempt counts as deviating. */
const DEVIATION_TIMEOUT_MS = 5000;
const MAX_OTHER_WAITS = 20;
const MAX_AWAITED_CHILDREN = 1000;
/** The checkpoints that show that an earlier attempt has made a call. */
const CALLED = new Set(["step", "start", "error", "failure", "deadline", "child", "cleanup"]);
const BUSY: State = { is: "busy" };

export type Action =
  | { type: "return"; operations: Operation[]; outcome: Ready["outcome"] }
  /** Do this work. Without operations, it stores what the handler has already seen. */
  | { type: "start"; tasks: [Work, Operation?][] }
  | { type: "suspend"; wakeup: Wakeup; delayMs: number }
  /** End the attempt, because it has not reached this checkpoint. */
  | { type: "deviate"; missed: Checkpoint }
  | { type: "wait"; until: number };

export class Journal implements Facts {
  readonly checkpoints = new Checkpoints();
  readonly readSignals = new Map<string, number>();
  /** The calls of earlier attempts that this attempt has not made, by the IDs of their keys. */
  readonly unreached = new Map<string, Checkpoint>();
  /** The tubes in which other handlers have used a key, by its ID. */
  readonly inherited = new Map<string, string>();

  /** The open operations, and the same ones by their states. `#ready` has the earliest last. */
  readonly #states = new Map<Operation, State>();
  readonly #ready: [Ready, Operation][] = [];
  readonly #in: Record<State["is"], Set<Operation>> = {
    ...{ ready: new Set(), done: new Set(), failed: new Set() },
    ...{ new: new Set(), busy: new Set(), parked: new Set() },
  };
  /** The open operations, by the IDs of the keys whose checkpoints they await. */
  readonly #watchers = new Map<string, Set<Operation>>();
  /** The work that is running, also that of withdrawn operations. */
  readonly #running = new Set<Work>();
  readonly #unsaved: (Work & { type: "write" })[] = [];
  /** The writes from `#unsaved` that are running. */
  readonly #saving = new Set<Work>();
  /** The part of `unreached` that later checkpoints still wait for. */
  readonly #expected = new Map<string, number>();
  /** The ID of the last call that an earlier attempt has recorded. */
  #newest = "";
  #overtakings = 0;
  #cancel: Ready | undefined;
  #hasRaisedCancel = false;
  /** Whether a call that no earlier attempt has recorded precedes the cancellation. */
  #hasNewCall = false;
  #joins = 0;
  #activeAt = 0;

  constructor(
    public hasPendingChildren: boolean,
    readonly quietMs: number,
  ) {}

  get operations(): Iterable<Operation> {
    return this.#states.keys();
  }

  get openCount(): number {
    return this.#states.size;
  }

  get isBusy(): boolean {
    return this.#running.size > 0;
  }

  /** Whether the handler has repeated all stored calls, but has not received `Cancelled`. */
  get isAtCancellation(): boolean {
    return !this.unreached.size && !this.#hasRaisedCancel;
  }

  get runningSteps(): Step[] {
    return [...this.#running].flatMap((work) => (work.type === "run" ? [work.step] : []));
  }

  isOpen(operation: Operation): boolean {
    return this.#states.has(operation);
  }

  /** Return the last step or child before the cancellation, if a new call may have hidden it. */
  findSkippedStep(): string | undefined {
    if (!this.#hasNewCall) return undefined; // its branch is only slow, as behind a limiter
    const last = this.checkpoints.stored
      .slice(0, this.#cancel?.place ?? 0)
      .findLast(({ kind }) => kind === "step" || kind === "child");
    return last && this.unreached.has(toId(last)) ? last.name : undefined;
  }

  /** Return the names of the signals with a value that the handler has not received. */
  listUnreadSignals(): string[] {
    if (this.inherited.size) return []; // the handler of the dead job may have read them
    const unread = this.checkpoints.stored.filter(
      ({ kind, name, use, body }) =>
        kind === "signal" && body.length && use > (this.readSignals.get(name) ?? 0),
    );
    return [...new Set(unread.map(({ name }) => name))];
  }

  /** Return the clean-up of an earlier, failed attempt that this attempt has not reached. */
  findSkippedCleanup(): Checkpoint | undefined {
    if (this.#cancel) return undefined;
    return this.unreached.values().find(({ kind }) => kind === "cleanup");
  }

  // -- events -------------------------------------------------------------------------------------

  /** Classify the checkpoints of earlier attempts. This precedes the first operation. */
  loaded(tube: string): void {
    let owner = tube;
    for (const checkpoint of this.checkpoints.stored.toReversed()) {
      if (checkpoint.kind === "death") owner = checkpoint.body.toString();
      if (owner !== tube && CALLED.has(checkpoint.kind))
        this.inherited.set(toId(checkpoint), owner);
      if (owner === tube && checkpoint.kind === "cancel") {
        const outcome = () => ({ thrown: new Cancelled() });
        this.#cancel = { is: "ready", place: checkpoint.position, outcome };
      }
    }
    for (const checkpoint of this.checkpoints.stored) {
      const id = toId(checkpoint);
      if (!CALLED.has(checkpoint.kind) || this.inherited.has(id)) continue;
      this.#newest = id;
      if (!this.#expected.has(id)) this.#expected.set(id, checkpoint.position);
      if (checkpoint.kind === "cleanup" || !this.unreached.has(id))
        this.unreached.set(id, checkpoint);
    }
  }

  /** Add the checkpoint at `position`, unless it is known. Return false if others are missing. */
  stored(position: number, name: string, body: Buffer, storedAt: number): boolean {
    const { length } = this.checkpoints.stored;
    if (position === length) this.#notify(this.checkpoints.append(name, body, storedAt));
    return position >= 0 && position <= length;
  }

  called(operation: Operation, now: number): void {
    this.#activeAt = now;
    if (!this.#hasRaisedCancel && !operation.isCleanup && isRecorded(operation)) {
      this.#hasNewCall ||= !this.unreached.has(toId(operation));
    }
    for (const key of [operation, operation.kind === "join" && operation.timer]) {
      if (key) this.#expected.delete(toId(key));
      if (key) this.unreached.delete(toId(key));
    }
    for (const id of listWatched(operation)) {
      this.#watchers.getOrInsert(id, new Set()).add(operation);
    }
    if (operation.kind === "join") this.#joins++;
    const mailbox = { name: operation.name, use: 1 };
    if (operation.kind === "mailbox" && !this.checkpoints.find("mailbox", mailbox)) {
      this.#assume(toName("mailbox", mailbox), EMPTY);
    }
    this.#examine(operation);
  }

  withdraw(operation: Operation): void {
    operation.isWithdrawn = true;
    this.#close(operation);
  }

  workEnded(work: Work, operation: Operation | undefined): void {
    this.#running.delete(work);
    this.#saving.delete(work);
    if (operation && this.isOpen(operation)) this.#examine(operation);
  }

  // -- the next action ----------------------------------------------------------------------------

  next(now: number): Action {
    const unstored = this.#findUnstored();
    const first = this.#findEarliest();
    if (first || unstored) {
      if (this.#mustWaitForBranch(first?.[0].place ?? Infinity, now)) return this.#waitQuietly();
      return first ? this.#return(...first, now) : this.#reveal(unstored as Operation, now);
    }
    const tasks = this.#listTasks(now);
    if (tasks.length) {
      const checks = tasks.filter(([work]) => work.type === "check");
      if (checks.length) return this.#start(checks);
      const [missed, until] = [this.#findMissed(tasks), this.#activeAt + DEVIATION_TIMEOUT_MS];
      if (missed) return now < until ? { type: "wait", until } : { type: "deviate", missed };
      return this.#save() ?? this.#start(tasks);
    }
    const waits = [...this.#in.parked].map((each) => this.#states.get(each) as Parked);
    const until = waits.reduce(
      (min, { until }) => (until > now ? Math.min(min, until) : min),
      Infinity,
    );
    if (this.isBusy || !waits.length) return { type: "wait", until };
    const quietAt = this.#activeAt + this.quietMs;
    if (now < quietAt) return { type: "wait", until: Math.min(until, quietAt) };
    return this.#save() ?? this.#suspend(now);
  }

  /** Return the wake-up of a job whose steps have exceeded the time limit of its last attempt. */
  toImmediateWakeup(name: string): Wakeup {
    return {
      name,
      seen: this.checkpoints.stored.length,
      children: false,
      others: [],
      childIds: [],
    };
  }

  /**
   * Return a checkpoint that the handler must reach before this work starts. A clean-up that
   * precedes the newest one runs for a new error, and could refund an order that has shipped.
   */
  #findMissed(tasks: [Work, Operation][]): Checkpoint | undefined {
    const undoes = !this.#cancel && tasks.some(([, { isCleanup }]) => isCleanup);
    return this.findSkippedCleanup() ?? (undoes ? this.unreached.get(this.#newest) : undefined);
  }

  #findEarliest(): [Ready, Operation] | undefined {
    for (let last = this.#ready.at(-1); last; last = this.#ready.at(-1)) {
      if (this.#states.get(last[1]) === last[0]) return last;
      this.#ready.pop();
    }
    return undefined;
  }

  /** Return an operation that can return without a checkpoint. */
  #findUnstored(): Operation | undefined {
    const [[done], [failed]] = [this.#in.done, this.#in.failed];
    if (done && this.#joins === this.openCount) return done;
    // Otherwise, the refund could overtake a concurrent charge.
    return failed && !done && !this.isBusy && !this.#hasUnfinishedStep() ? failed : undefined;
  }

  #hasUnfinishedStep(): boolean {
    const isBetweenTries = (operation: Operation) =>
      operation.kind === "step" &&
      !operation.pollAt &&
      (this.checkpoints.find("start", operation, 1) ??
        this.checkpoints.find("error", operation, 1));
    return [...this.#in.parked, ...this.#in.new].some(isBetweenTries);
  }

  #mustWaitForBranch(place: number, now: number): boolean {
    for (const [id, position] of this.#expected) {
      if (position >= place || this.#overtakings >= MAX_OVERTAKINGS) break;
      if (now < this.#activeAt + this.quietMs) return true;
      this.#expected.delete(id);
      const [following = Infinity] = this.#expected.values();
      if (following >= place) this.#overtakings++;
    }
    return false;
  }

  #waitQuietly(): Action {
    return { type: "wait", until: this.#activeAt + this.quietMs };
  }

  #return(state: Ready, operation: Operation, now: number): Action {
    this.#activeAt = now;
    if (state === this.#cancel) {
      this.#hasRaisedCancel = true;
      const operations = [...this.operations].filter(({ isCleanup }) => !isCleanup);
      for (const each of operations) this.withdraw(each);
      return { type: "return", operations, outcome: state.outcome };
    }
    this.#close(operation);
    if ("slot" in operation && operation.slot) {
      this.readSignals.set(operation.name, operation.slot);
      if (operation.kind === "mailbox") this.#notify({ name: operation.name, use: 0 });
    }
    return { type: "return", operations: [operation], outcome: state.outcome };
  }

  #reveal(operation: Operation, now: number): Action {
    const state = this.#states.get(operation) as State;
    if (state.is === "done") {
      this.#assume(toName("result", operation), state.body);
    } else if (state.is === "failed") {
      // The results that have returned need positions before `after`.
      const saving = this.#unsaved.some(({ name }) => name.startsWith("result")) && this.#save();
      if (saving) return saving;
      const failure = { ...state.failure, after: this.checkpoints.stored.length };
      this.#assume(toName("failure", operation), Buffer.from(JSON.stringify(failure)));
    }
    return this.next(now);
  }

  /** Return the new work, and the earliest work that is due. */
  #listTasks(now: number): [Work, Operation][] {
    const tasks: [Work, Operation][] = [];
    for (const operation of [...this.#in.done, ...this.#in.new]) {
      const state = this.#states.get(operation) as State;
      if (state.is === "new") tasks.push([state.work, operation]);
      // Beside other operations, a result needs a position before it returns.
      if (state.is === "done") {
        tasks.push([
          { type: "write", name: toName("result", operation), body: state.body },
          operation,
        ]);
      }
    }
    let timer: [Parked, Operation] | undefined;
    let hasFirstTry: boolean | undefined;
    for (const operation of this.#in.parked) {
      const state = this.#states.get(operation) as Parked;
      if (state.until > now) continue;
      if (state.work.type === "write") {
        if (state.until < (timer?.[0].until ?? Infinity)) timer = [state, operation];
      } else if (state.work.type === "run" && state.work.step.hasRun) {
        // On its own, a step that keeps failing or polling must not hold the worker.
        hasFirstTry ??= this.runningSteps.some((step) => !step.pollAt && !("thrown" in step));
        if (hasFirstTry) tasks.push([state.work, operation]);
      } else {
        tasks.push([state.work, operation]);
      }
    }
    // The first timer may decide a race, so the others wait until it has returned.
    const isWriting = () =>
      [...this.#running].some(({ type }) => type === "write" || type === "check");
    if (timer && !isWriting()) tasks.push([timer[0].work, timer[1]]);
    return tasks;
  }

  /** Store what the handler has seen. Return undefined once that is done. */
  #save(): Action | undefined {
    if (this.#saving.size) return { type: "wait", until: Infinity };
    if (!this.#unsaved.length) return undefined;
    for (const work of this.#unsaved) this.#saving.add(work);
    return this.#start(this.#unsaved.splice(0).map((work) => [work]));
  }

  #start(tasks: [Work, Operation?][]): Action {
    for (const [work, operation] of tasks) {
      this.#running.add(work);
      if (operation) this.#move(operation, BUSY);
    }
    return { type: "start", tasks };
  }

  #suspend(now: number): Action {
    const [waits, childIds] = [[] as { awaits: string; until: number }[], new Set<number>()];
    let children = false;
    for (const operation of this.#in.parked) {
      let { awaits, until } = this.#states.get(operation) as Parked;
      if (operation.kind === "join") {
        const { timer, found, isForAll, id } = operation;
        const deadline = timer && this.checkpoints.find("deadline", timer);
        until = deadline ? deadline.storedAt + Number(deadline.body) : Infinity;
        if (isForAll && found !== "orphan") children = true;
        else if (found !== "orphan" && childIds.size < MAX_AWAITED_CHILDREN) childIds.add(id);
        else until = Math.min(until, now + POLL_MS);
      }
      waits.push({ awaits, until });
    }
    waits.sort((a, b) => (a.until === b.until ? 0 : a.until - b.until));
    const names = new Set(waits.map(({ awaits }) => awaits));
    const name = [...names].find((each) => !each.startsWith("step")) ?? ([...names][0] as string);
    names.delete(name);
    const others = [...names].slice(0, MAX_OTHER_WAITS);
    const wakeup = { ...this.toImmediateWakeup(name), children, others, childIds: [...childIds] };
    return { type: "suspend", wakeup, delayMs: (waits[0]?.until as number) - now };
  }

  // -- the states of operations -------------------------------------------------------------------

  #assume(name: string, body: Buffer): void {
    this.#unsaved.push({ type: "write", name, body });
    this.#notify(this.checkpoints.assume(name, body));
  }

  /** Examine the operations that await a checkpoint with this key. */
  #notify({ name, use }: { name: string; use: number }): void {
    for (const id of [toId({ name, use }), toId({ name, use: 0 })]) {
      for (const operation of this.#watchers.get(id) ?? []) this.#examine(operation, true);
    }
  }

  #examine(operation: Operation, mayBeBusy = false): void {
    let state = examine(operation, this);
    const cancel = operation.isCleanup ? undefined : this.#cancel;
    if (cancel && (this.#hasRaisedCancel || state.is !== "ready" || cancel.place < state.place)) {
      state = cancel;
    }
    if (mayBeBusy && state.is !== "ready" && this.#in.busy.has(operation)) return;
    this.#move(operation, state);
    if (state.is !== "ready") return;
    // Of two operations with the same place, the one that was examined first returns first.
    let [low, high] = [0, this.#ready.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if ((this.#ready[middle] as [Ready, Operation])[0].place > state.place) low = middle + 1;
      else high = middle;
    }
    this.#ready.splice(low, 0, [state, operation]);
  }

  #move(operation: Operation, state: State): void {
    const previous = this.#states.get(operation);
    if (previous && previous.is !== state.is) this.#in[previous.is].delete(operation);
    this.#in[state.is].add(operation);
    this.#states.set(operation, state);
  }

  #close(operation: Operation): void {
    this.#in[(this.#states.get(operation) as State).is].delete(operation);
    this.#states.delete(operation);
    if (operation.kind === "join") this.#joins--;
    for (const id of listWatched(operation)) {
      const watchers = this.#watchers.get(id);
      if (watchers?.delete(operation) && !watchers.size) this.#watchers.delete(id);
    }
  }
}

/** Return whether an operation has a checkpoint of its own by the time its job is suspended. */
function isRecorded(operation: Operation): boolean {
  return "timeoutMs" in operation ? operation.timeoutMs !== Infinity : operation.kind !== "join";
}

/** Return the IDs of the keys that concern an operation. The use 0 stands for all uses. */
function listWatched(operation: Operation): string[] {
  const { kind, name } = operation;
  if (kind === "signal" || kind === "mailbox") return [toId({ name, use: 0 })];
  const timer = operation.kind === "join" && operation.timer;
  return timer ? [toId(operation), toId(timer)] : [toId(operation)];
}
