// The matches of a filter that the chosen state hides, and advice if nothing matches.

import { loadRecords, recordTable } from "./finished.js";
import { h } from "./h.js";
import { button, quiet } from "./parts.js";
import { continueSearch, newSearch } from "./search.js";

// The maximum number of requests for each search, and of finished jobs under "all".
const MAX_STEPS = 10;
const RECORDS_SHOWN = 20;

// Return the other `states` that have matches, and the first page of matching `records`.
export async function findOtherMatches(list, { body, error, header, group, parent }, isWanted) {
  const { name, jobState, deadLetters, hasHistory } = list;
  const filter = { body, error, header, group };
  const [states, isAll] = [new Set(), jobState === "all"];
  if (!isAll && !parent && !Object.values(filter).some(Boolean)) return null;
  const shown = new Set(list.search?.matches.map(({ id }) => id));
  // Only a search for dead jobs finds those that have moved to another tube.
  for (const searched of [!isAll && "all", deadLetters !== 0 && "dead"]) {
    if (!searched || searched === jobState) continue;
    const search = newSearch(name, searched, { ...filter, parent });
    await continueSearch(search, () => isWanted() && search.steps < MAX_STEPS, () => {});
    for (const job of search.matches) {
      if (!isAll || !shown.has(job.id)) states.add(job.death ? "dead" : job.state);
    }
  }
  const records = hasHistory && jobState !== "finished" && !parent &&
    await loadRecords(name, filter, "", RECORDS_SHOWN, isWanted, MAX_STEPS);
  if (records && (isAll ? records.more : records.jobs.length)) states.add("finished");
  states.delete(jobState);
  return { states: [...states], records: isAll && records };
}

// `choose` shows the jobs in another state.
export function otherMatches({ name, others, jobState }, choose) {
  const { states = [], records } = others ?? {};
  return [
    records && h(
      "section",
      { key: "records" },
      h("h3", {}, "Finished jobs"),
      recordTable(name, records.jobs, `No finished job matches${records.more ? " so far" : ""}.`),
    ),
    states.length > 0 && h(
      "p",
      { key: "others", class: "buttons" },
      jobState !== "all" && `The state “${jobState}” hides jobs that match.`,
      states.map((key) => button(`Show ${key} jobs`, () => choose(key), { key })),
    ),
  ];
}

// Return the reasons why a job may not have been found.
export function searchHints({ jobState, hasHistory }, { body }) {
  return [
    body && quiet("“Body contains” searches the stored body, which a job's page shows as “Text”."),
    hasHistory && ["finished", "all"].includes(jobState) && quiet(
      "The history keeps a job for the tube's “retain_s”, and only the first 4,096 bytes of its " +
        "body. A dead job that still exists is listed under “dead”.",
    ),
  ];
}
