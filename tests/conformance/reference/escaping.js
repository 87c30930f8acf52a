/** The bugs of a client that writes and reads JSON by hand. */

/** By bug, the property of a request, and the characters that are not escaped in it. */
const UNESCAPED = {
  "unescaped quote": ["data", '"'],
  "unescaped backslash": ["data", "\\"],
  "unescaped line feed": ["data", "\n"],
  "unescaped control character": ["data", "\u001b"],
  "unescaped group": ["group", '"\\'],
};

/** Returns `codec`, or one with the bug that the client `breaks`. */
export function withEscapingBugs(codec, breaks) {
  if (breaks("undecoded escape")) {
    const decode = (payload) =>
      JSON.parse(String(payload).replaceAll("\\u001b", "u001b"));
    return { ...codec, decode };
  }
  const bug = Object.keys(UNESCAPED).find(breaks);
  if (!bug) return codec;
  return { ...codec, encode: (frame) => encode(frame, ...UNESCAPED[bug]) };
}

function encode(frame, property, unescaped) {
  const { [property]: value, ...others } = frame;
  if (value === undefined) return Buffer.from(JSON.stringify(frame));
  let text = "";
  for (const character of value) {
    const escaped = JSON.stringify(character).slice(1, -1);
    text += unescaped.includes(character) ? character : escaped;
  }
  const rest = JSON.stringify(others).slice(1);
  return Buffer.from(`{"${property}":"${text}",${rest}`);
}
