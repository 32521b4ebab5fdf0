// Charts of a series of this node, with a choice of the period.

import { get } from "./api.js";
import { state, update } from "./app.js";
import { chart } from "./charts.js";
import { h } from "./h.js";
import { choice, errorText, quiet } from "./parts.js";

const SPANS = [["15m", "15 minutes"], ["3h", "3 hours"], ["1d", "1 day"], ["1w", "1 week"]];
const MAX_AGE_MS = 60_000;
const MARKS = ["one", "two", "three", "four"];

// The choice is kept while other views are open.
let span = SPANS[0][0];

// `url` is the route of the series. `sample` is the number of the node's last sample.
export const newCharts = (url) => ({ url, series: null, problem: "", loadedAt: 0, sample: null });

// Load the shortest period after each sample, so that the charts agree with the current figures.
export function updateCharts(view, { samples }) {
  const isNew = span === SPANS[0][0] && samples !== view.sample;
  view.sample = samples;
  if (isNew || Date.now() - view.loadedAt > MAX_AGE_MS) load(view);
}

async function load(view) {
  const wanted = span;
  view.loadedAt = Date.now();
  try {
    const series = await get(view.url, { span });
    if (wanted === span) Object.assign(view, { series, problem: "" });
  } catch (problem) {
    view.problem = state.lostSince ? "" : problem.message;
  }
  update();
}

// `charts`: [[title, format, lines]], where `lines` has a label for each name of a series.
export function chartSection(view, charts) {
  const { problem, series } = view;
  const isCompact = charts.length > 2;
  const choose = (chosen) => {
    span = chosen;
    load(view);
    update();
  };
  const draw = ([title, format, labels]) => {
    const lines = Object.entries(labels).map(([key, name], index) => (
      { name, values: series[key], mark: MARKS[index] }
    ));
    return chart(title, lines, format, series.step_s, isCompact);
  };
  return h(
    "section",
    { key: "charts", "aria-label": "Charts" },
    h("div", { class: "heading" }, h("h2", {}, "Charts"), choice("Period", SPANS, span, choose)),
    problem && errorText(`Cannot load the charts. ${problem}`),
    series
      ? h("div", { class: isCompact ? "charts compact" : "charts" }, charts.map(draw))
      : !problem && quiet("Loading …"),
  );
}
