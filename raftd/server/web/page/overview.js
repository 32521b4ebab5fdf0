// An overview: what needs attention, the busiest tubes, and the totals of the queue.

import { state } from "./app.js";
import { concernList } from "./attention.js";
import { describeCluster } from "./cluster.js";
import { perSecond, rate } from "./format.js";
import { h } from "./h.js";
import { chartSection, newCharts, updateCharts } from "./series.js";
import { countBuried, link, quiet, readyTiles, tile } from "./parts.js";
import { busiestTable } from "./tube_list.js";

const TUBES_SHOWN = 8;

export function overviewView() {
  const chartView = newCharts("/v1/series");
  return {
    title: "Overview",
    watch: () => ({ attention: true, limit: TUBES_SHOWN, sort: "busy", purpose: "jobs" }),
    summaryReceived: (summary) => updateCharts(chartView, summary),
    render: () => {
      const summary = state.summary;
      const heading = h("h1", {}, "Overview");
      if (!summary?.tubes) return [heading, quiet("Loading …")];
      const { cluster, queue, tubes } = summary;
      return [
        heading,
        concernList(summary),
        cluster
          ? h("p", { class: "quiet" }, describeCluster(summary), " ", link("#/nodes", "Details"))
          : quiet("This page covers the tubes that you can read."),
        h("div", { class: "heading" }, h("h2", {}, "Busiest tubes"), link("#/tubes", "Show all")),
        busiestTable(tubes),
        queue && [h("h2", {}, "Totals"), tiles(summary)],
        chartSection(chartView, charts(Boolean(queue))),
      ];
    },
  };
}

function tiles({ queue, rates }) {
  return h(
    "div",
    { class: "tiles" },
    readyTiles(queue, "#/tubes/blocked"),
    tile("Reserved", queue.reserved),
    tile("Delayed", queue.delayed),
    tile("Buried", countBuried(queue), "", "#/tubes/buried"),
    tile("Dead", queue.dead, "", "#/tubes/dead"),
    queue.results > 0 && tile("Results", queue.results, "of tasks", "#/tubes/results"),
    tile("Tubes", queue.tubes, "", "#/tubes"),
    tile("Schedules", queue.schedules, "", "#/schedules"),
    tile("New jobs", rate(rates.put), "per second"),
    tile("Completed", rate(rates.completed), "per second"),
    tile("Failed", rate(rates.failed), "per second"),
  );
}

const LABELS = { buried: "buried or dead" };

// The series of single tubes have only their ready jobs.
function charts(hasAllStates) {
  const states = hasAllStates ? ["ready", "reserved", "buried", "blocked"] : ["ready"];
  return [
    ["Jobs per second", perSecond, { put: "new", failed: "failed", completed: "completed" }],
    ["Queue depth", rate, Object.fromEntries(states.map((name) => [name, LABELS[name] ?? name]))],
  ];
}
