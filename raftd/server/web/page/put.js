// The dialog that puts a job.

import { openDialog } from "./actions.js";
import { call, path } from "./api.js";

const MAX_PRIORITY = 2 ** 32 - 1;
const MAX_NAME_LENGTH = 255;

const TUBE_FIELD = { name: "tube", label: "Tube", required: true };
const FIELDS = [
  { name: "body", label: "Body", kind: "area" },
  { name: "delay_s", label: "Delay (seconds)", kind: "number", min: 0, value: "0" },
  {
    name: "priority",
    label: "Priority (0 is the highest)",
    kind: "number",
    min: 0,
    max: MAX_PRIORITY,
    hint: "Default: the policy's value, or 65536",
  },
  {
    name: "ttr_s",
    label: "Time to run (seconds)",
    kind: "number",
    min: 1,
    hint: "Default: the policy's value, or 60",
  },
  {
    name: "time_limit_s",
    label: "Time limit (seconds)",
    kind: "number",
    min: 1,
    hint: "Default: the policy's value, or none",
  },
  { name: "lines", label: "Headers", kind: "area", rows: 2, hint: "One name=value per line" },
  { name: "group", label: "Group", maxlength: MAX_NAME_LENGTH },
  {
    name: "open_s",
    label: "Open for children (seconds)",
    kind: "number",
    min: 1,
    hint: "Makes the job a parent, which you must close within this time",
  },
];
const UNIQUE_FIELDS = [
  { name: "key", label: "Unique key", maxlength: MAX_NAME_LENGTH },
  { name: "replace", label: "Replace the job that has this key", kind: "checkbox" },
];

// Put a job into the tube `name`, or a child of the job `parent` into a tube that the user enters.
export function askPut(name, parent = null) {
  openDialog({
    title: parent ? `Add a child to job ${parent}` : `Put a job into ${name}`,
    verb: "Put job",
    fields: parent ? [TUBE_FIELD, ...FIELDS] : [...FIELDS, ...UNIQUE_FIELDS],
    act: async ({ tube = name, body, lines, group, key, replace, ...numbers }, dialog) => {
      if (replace && !key) throw new Error("Replacing requires a unique key.");
      const job = { body, headers: parseHeaders(lines), group, parent };
      if (key) job.unique = { key, replace: Boolean(replace) };
      for (const [field, value] of Object.entries(numbers)) if (value) job[field] = Number(value);
      const { ids, exists } = await putOnce(dialog, tube, job);
      if (exists && !replace) throw new Error(`Job ${ids[0]} already has this unique key.`);
      return `Job ${ids[0]} ${exists ? "replaced" : "created"}.`;
    },
  });
}

// Put a job, unless an earlier attempt of this dialog has put one and lost the reply.
export async function putOnce(dialog, tube, job) {
  const headers = { "Idempotency-Key": dialog.id };
  try {
    return await call("POST", path("v1", "tubes", tube, "jobs"), job, headers);
  } catch (problem) {
    const isUnknown = problem.status === 0 || problem.status >= 500;
    if (problem.name === "key-reused" && dialog.mayHavePut) {
      throw new Error("The earlier attempt has put a job, without your latest changes.");
    }
    dialog.mayHavePut ||= isUnknown;
    throw problem;
  }
}

function parseHeaders(lines) {
  return Object.fromEntries(lines.split("\n").filter((line) => line.trim()).map((line) => {
    const [name, ...value] = line.split("=");
    if (!value.length) throw new Error(`Invalid header “${line}”: expected name=value.`);
    return [name.trim(), value.join("=").trim()];
  }));
}
