// Line charts as SVG. The newest values are also shown as numbers, for users who cannot see the
// lines.

import { update } from "./app.js";
import { h } from "./h.js";

// A sparkline. `values` start with the oldest.
export function spark(values = [], label, width = 96, height = 22) {
  const top = Math.max(1, ...values);
  const step = width / (values.length - 1);
  const points = values.map((value, index) => {
    const y = height - 1 - (value / top) * (height - 3);
    return `${(index * step).toFixed(1)},${y.toFixed(1)}`;
  });
  const viewBox = `0 0 ${width} ${height}`;
  return h(
    "svg",
    { class: "spark", viewBox, width, height, role: "img", "aria-label": label },
    points.length > 1 && h("polyline", { points: points.join(" ") }),
  );
}

const WIDTH = 560;
const COMPACT_WIDTH = 360;
const HEIGHT = 150;
const LEFT = 68;
const TOP = 8;
const BOTTOM = HEIGHT - 20;

// The index of the hovered point, shared by all charts, or null.
let hovered = null;

function hover(index) {
  if (index === hovered) return;
  hovered = index;
  update();
}

// A chart with axes. `lines`: [{ name, values, mark }], with null for unknown values. `format`
// returns the text of a value. `step`: seconds between two points.
export function chart(title, lines, format, step, isCompact) {
  const width = isCompact ? COMPACT_WIDTH : WIDTH;
  const right = width - 6;
  const last = Math.max(...lines.map((line) => line.values.length)) - 1;
  const known = lines.flatMap((line) => line.values).filter((value) => value !== null);
  if (last < 1 || !known.length) {
    return h(
      "figure",
      { class: "chart", key: title },
      h("figcaption", {}, title),
      h("p", { class: "quiet" }, "No data for this period."),
    );
  }
  const top = roundUp(Math.max(...known));
  const x = (index) => LEFT + (index / last) * (right - LEFT);
  const y = (value) => BOTTOM - (value / top) * (BOTTOM - TOP);
  const shown = hovered === null ? last : Math.min(hovered, last);
  const describe = (line, index) => `${line.name} ${format(line.values[index] ?? null)}`;
  const newest = lines.map((line) => describe(line, last)).join(", ");
  const moved = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    const place = ((event.clientX - box.left) / box.width) * width;
    const index = Math.round(((place - LEFT) / (right - LEFT)) * last);
    hover(Math.max(0, Math.min(last, index)));
  };
  return h(
    "figure",
    { class: "chart", key: title },
    h(
      "figcaption",
      {},
      title,
      h(
        "span",
        { class: "legend" },
        lines.map((line) => h(
          "span",
          { key: line.name, class: line.mark },
          h("b", { class: "dash" }),
          describe(line, shown),
        )),
      ),
    ),
    h(
      "svg",
      {
        viewBox: `0 0 ${width} ${HEIGHT}`,
        role: "img",
        "aria-label": `${title}, now: ${newest}`,
        onpointermove: moved,
        onpointerleave: () => hover(null),
      },
      [0, top / 2, top].map((value) => [
        h("line", { class: "grid", x1: LEFT, x2: right, y1: y(value), y2: y(value) }),
        text(LEFT - 6, y(value) + 4, "end", format(value)),
      ]),
      hovered === null
        ? [time(LEFT, "start", last * step), time(right, "end", 0)]
        : [
            h("line", { class: "cursor", x1: x(shown), x2: x(shown), y1: TOP, y2: BOTTOM }),
            time(x(shown), shown < last / 2 ? "start" : "end", (last - shown) * step),
          ],
      lines.map((line) => (
        h("path", { key: line.name, class: line.mark, d: linePath(line.values, x, y) })
      )),
    ),
  );
}

const text = (x, y, anchor, content) => h("text", { x, y, "text-anchor": anchor }, content);
const time = (x, anchor, secondsAgo) => text(x, HEIGHT - 4, anchor, ago(secondsAgo));

// Unknown values are gaps in the line, and a point between two gaps is a dot.
function linePath(values, x, y) {
  let isDrawing = false;
  const segments = values.map((value, index) => {
    const wasDrawing = isDrawing;
    isDrawing = value !== null;
    if (!isDrawing) return "";
    const point = `${x(index).toFixed(1)} ${y(value).toFixed(1)}`;
    return wasDrawing ? `L${point}` : `M${point}h.1`;
  });
  return segments.join("");
}

// Round up to 1, 2 or 5 times a power of ten.
function roundUp(value) {
  if (value <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value);
}

function ago(seconds) {
  if (!seconds) return "now";
  if (seconds >= 172_800) return `${Math.round(seconds / 86_400)} d ago`;
  if (seconds >= 7200) return `${Math.round(seconds / 3600)} h ago`;
  return seconds >= 120 ? `${Math.round(seconds / 60)} min ago` : `${Math.round(seconds)} s ago`;
}
