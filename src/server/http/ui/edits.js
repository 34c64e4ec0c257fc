// Conditional changes to collections.
//
// A "step" is a Redis command without its key, such as ['HSET', field, value]. An "edit" runs its `steps` only if the
// step `check` returns `expected`. It compares one element, not the key's version, so that a busy key can be edited.

import {command} from './api.js';
import {isEqual} from './bytes.js';

/** ARGV holds the expected reply and then the steps, starting with the check. Each step follows its length. */
const SCRIPT = `-- catstore web UI
local position = 2
local function step()
  local first = position + 1
  position = first + tonumber(ARGV[position])
  return redis.call(ARGV[first], KEYS[1], unpack(ARGV, first + 1, position - 1))
end
local current = step()
local parse = ARGV[3] == 'ZSCORE' and tonumber or tostring
if not current or parse(current) ~= parse(ARGV[1]) then return 0 end
while ARGV[position] do step() end
return 1`;

const CONFLICT = 'this element was modified by another client, so nothing was changed';

/** Compares as the script does. `ZSCORE` and the HTTP API write the same score with different digits. */
const matches = ([name], current, expected) =>
  isEqual(current, expected) || (name === 'ZSCORE' && parseFloat(current) === parseFloat(expected));

export const runStep = ({db, key}, [name, ...args]) => command(db, [name, key, ...args]);

/**
 * Applies an edit atomically, or throws `conflict`. With `--no-scripts` the check is a separate request, which misses
 * a change in the moment after it. `withoutScript` then returns the steps, if `steps` must not be seen half done.
 */
export async function applyEdit(target, {check, expected, steps, withoutScript, conflict = CONFLICT}) {
  const args = [check, ...steps].flatMap(step => [String(step.length), ...step]);
  const reply = await command(target.db, ['EVAL', SCRIPT, '1', target.key, expected, ...args]).catch(async error => {
    if (error.code !== 'scripts_disabled') throw error;
    if (!matches(check, await runStep(target, check), expected)) return '0';
    for (const step of await withoutScript?.(target) ?? steps) await runStep(target, step);
    return '1';
  });
  if (reply === '0') throw new Error(conflict);
}
