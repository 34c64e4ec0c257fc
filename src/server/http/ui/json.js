// Formats JSON. Only the spaces between its tokens change, because `JSON.parse` would round large numbers.

const TOKENS = /"(?:[^"\\]|\\.)*"|[^\s",:{}[\]]+|[,:{}[\]]/g;
/** Deeper levels are not indented further, which bounds the size of the result. */
const MAX_DEPTH = 20;

/** Returns whether `bytes` are a JSON object or array. */
export function isJson(bytes) {
  if (typeof bytes !== 'string' || !/^[{[]/.test(bytes)) return false;
  try {
    JSON.parse(bytes);
    return true;
  } catch { return false; }
}

export const compactJson = text => text.match(TOKENS).join('');

export function formatJson(text) {
  const tokens = text.match(TOKENS), opens = token => token === '{' || token === '[';
  let depth = 0;
  const newLine = () => `\n${'  '.repeat(Math.min(depth, MAX_DEPTH))}`;
  return tokens.map((token, index) => {
    const previous = tokens[index - 1];
    if (token === '}' || token === ']') {
      depth -= 1;
      return opens(previous) ? token : newLine() + token;
    }
    const space = opens(previous) || previous === ',' ? newLine() : previous === ':' ? ' ' : '';
    if (opens(token)) depth += 1;
    return space + token;
  }).join('');
}
