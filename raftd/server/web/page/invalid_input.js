// The node's messages about invalid values, in the terms of a form.

const TYPES = {
  int: "a whole number",
  float: "a number",
  str: "text",
  bool: "true or false",
  object: "an object",
  array: "a list",
  datetime: "a time",
};
const BOUNDS = { ">=": "at least", "<=": "at most", ">": "more than", "<": "less than" };
const decimal = new Intl.NumberFormat("en", { maximumFractionDigits: 12 });

const describeTypes = (types) => (
  types.split(" | ").map((type) => TYPES[type]).filter(Boolean).join(" or ")
);

// Each message of the node's decoder, and a function from its groups to the end of a sentence.
const RULES = [
  [/^Expected `(.+)`, got `/, (types) => `must be ${describeTypes(types)}`],
  [/^Expected `\w+` ([<>]=?) (\S+)/, (sign, to) => `must be ${BOUNDS[sign]} ${decimal.format(to)}`],
  [/^Expected `\w+` of length ([<>]=) (\d+)/, (sign, to) => (
    `must have a length of ${BOUNDS[sign]} ${decimal.format(to)}`
  )],
  [/^Expected (.*)/s, (expected) => `must be ${expected}`],
  [/^Invalid enum value '?(.*?)'?$/s, (value) => `cannot be “${value}”`],
  [/^Object contains unknown field `(.*)`/s, (name) => `has the unknown field “${name}”`],
  [/^Object missing required field `(.*)`/s, (name) => `needs the field “${name}”`],
];

// Return the message of an error. `fields` has the labels for the names in the request.
export function explainProblem(problem, fields) {
  const parts = problem.detail?.match(/^(\w+): (.*?)(?: - at `\$\.?(.*)`)?$/s);
  const [, source, text, place] = parts ?? [];
  const [pattern, describe] = RULES.find(([rule]) => parts && rule.test(text)) ?? [];
  if (!pattern) return problem.message;
  const name = place ?? (source === "body" ? "" : source);
  const label = fields.find((field) => field.name === name)?.label ?? name;
  return `${label ? `“${label}”` : "The input"} ${describe(...text.match(pattern).slice(1))}.`;
}
