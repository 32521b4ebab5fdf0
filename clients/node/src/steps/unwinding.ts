/** The rejection of calls that a handler may no longer await. */

import { promiseHooks } from "node:v8";

/**
 * Call `reject`, and mark the promises that it settles, directly or not, as handled.
 *
 * A handler can start a branch, and await it later or never. Its rejection must not crash the
 * process. Node.js reports unhandled rejections only after the callbacks of `nextTick`.
 */
export function rejectQuietly(reject: () => void): void {
  const settled: Promise<unknown>[] = [];
  const stop = promiseHooks.onSettled((promise) => settled.push(promise));
  reject();
  afterMicrotasks(() => {
    stop();
    for (const promise of settled) Promise.prototype.then.call(promise, undefined, ignore);
  });
}

/** Call `callback` when no promise has a reaction left to run. */
export function afterMicrotasks(callback: () => void): void {
  queueMicrotask(() => process.nextTick(callback));
}

function ignore(): void {}
