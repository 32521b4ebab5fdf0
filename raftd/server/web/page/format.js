// Formatting of numbers, times and sizes. Unknown values are shown as a dash.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const isUnknown = (value) => value === null || value === undefined;

export const count = (value) => whole.format(value);

export function rate(perSecond) {
  if (isUnknown(perSecond)) return "–";
  return perSecond >= 10 ? whole.format(perSecond) : tenths.format(perSecond);
}

export const perSecond = (value) => (isUnknown(value) ? "–" : `${rate(value)}/s`);
export const percent = (share) => (isUnknown(share) ? "–" : `${rate(share * 100)}%`);

const SIZES = ["B", "KiB", "MiB", "GiB", "TiB"];

export function size(bytes) {
  let step = 0;
  for (; bytes >= 1024 && step < SIZES.length - 1; step += 1) bytes /= 1024;
  return `${step ? tenths.format(bytes) : bytes} ${SIZES[step]}`;
}

const UNITS = [[86_400, "d"], [3_600, "h"], [60, "min"], [1, "s"]];

// A duration in its two largest units.
export function span(seconds) {
  if (isUnknown(seconds)) return "–";
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  const at = UNITS.findIndex(([unit]) => seconds >= unit);
  const [unit, name] = UNITS[at];
  if (name === "s") return `${tenths.format(seconds)} s`;
  const [smallerUnit, smallerName] = UNITS[at + 1];
  const rest = Math.floor((seconds % unit) / smallerUnit);
  return `${Math.floor(seconds / unit)} ${name}${rest ? ` ${rest} ${smallerName}` : ""}`;
}

// A duration in all its units, to the millisecond.
export function exactSpan(seconds) {
  let restMs = Math.round(seconds * 1000);
  return UNITS.map(([unit, name]) => {
    const amount = name === "s" ? restMs / 1000 : Math.floor(restMs / (unit * 1000));
    restMs %= unit * 1000;
    return amount && `${amount} ${name}`;
  }).filter(Boolean).join(" ");
}

// A duration in its largest unit, for narrow columns.
export const shortSpan = (seconds) => span(seconds).split(" ").slice(0, 2).join(" ");

const twoDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });

// A percentile of durations, which the node knows only to two digits.
export function roughSpan(seconds) {
  if (isUnknown(seconds)) return "–";
  if (seconds < 0.995) return `${twoDigits.format(seconds * 1000)} ms`;
  const [unit, name] = UNITS.find(([length]) => seconds >= 2 * length) ?? UNITS.at(-1);
  return `${twoDigits.format(seconds / unit)} ${name}`;
}

export const pauseLength = (tube) => (
  tube.is_pause_endless ? "until resumed" : `for ${span(tube.pause_left_s)}`
);

export const latency = (seconds) => (
  isUnknown(seconds) ? "–" : `${tenths.format(seconds * 1000)} ms`
);

// A time in the time zone of the browser.
export function moment(text) {
  if (!text) return "–";
  const date = new Date(text);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString() : date.toLocaleString();
}

export const plural = (number, one, many = `${one}s`) => (
  `${count(number)} ${number === 1 ? one : many}`
);
