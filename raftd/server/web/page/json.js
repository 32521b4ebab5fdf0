// JSON that users enter. It stays text, because JSON.parse rounds large numbers.

export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// Return the text if it is JSON, and otherwise throw an error about `subject`.
export function requireJson(text, subject) {
  if (isJson(text)) return text;
  throw new Error(
    `${subject} must be JSON, such as {"by": "Ann"}. Check the quotes, commas and brackets.`,
  );
}
