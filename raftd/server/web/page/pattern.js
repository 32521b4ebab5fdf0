// The errors and the jobs of all tubes that match a pattern, such as those of one application.

import { errorSection, newErrorList, updateErrors } from "./errors.js";
import { h } from "./h.js";
import { jobList, newJobList, reloadJobs } from "./job_list.js";
import { quiet } from "./parts.js";

// A search scans the whole cluster, so it is repeated only on request.
export function patternView(name) {
  const jobs = { ...newJobList(name), deadLetters: null, hasHistory: true };
  jobs.jobState ||= "all";
  const errors = newErrorList(name);
  return {
    title: name,
    jobs,
    watch: () => ({}),
    reload: () => reloadJobs(jobs),
    summaryReceived: () => updateErrors(errors),
    render: () => [
      h("h1", {}, name),
      quiet("This page covers the matching tubes that you can read."),
      errorSection(errors, { name }, jobs, false),
      h("h2", { key: "jobs-title", id: "jobs", tabindex: -1 }, "Jobs"),
      jobList(null, jobs),
    ],
  };
}
