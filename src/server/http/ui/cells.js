// How the reports show a client, a key, and the phases of a request.

import {escapeBytes, label} from './bytes.js';
import {html, muted} from './dom.js';
import {formatMicros} from './format.js';

const PHASES = {
  queue: 'other requests, network or election',
  evaluation: "the request's own work",
  fsync: "the leader's disk",
  replication: 'the followers',
};

export const totalMicros = phases => Object.keys(PHASES).reduce((sum, name) => sum + phases[`${name}_us`], 0);

/** Draws the share of each phase. The text gives the mean over `requests`. */
export function phaseBar(phases, requests = 1) {
  const parts = Object.keys(PHASES).map(name => ({name, micros: phases[`${name}_us`]})).filter(part => part.micros);
  if (!parts.length) return '–';
  const describe = ({name, micros}) => `${name} ${formatMicros(micros / requests)}`;
  const segments = parts.map(({name, micros}) => {
    const segment = html('i', {'data-tint': name});
    segment.style.width = `${100 * micros / totalMicros(phases)}%`;
    return segment;
  });
  const title = parts.map(describe).join(', ');
  return html('div', {title},
    html('div', {className: 'phases', role: 'img', 'aria-label': title}, ...segments),
    muted(parts.sort((a, b) => b.micros - a.micros).slice(0, 2).map(describe).join(', ')));
}

export const phaseLegend = () => html('ul', {className: 'legend muted'}, ...Object.entries(PHASES).map(
  ([name, meaning]) => html('li', {}, html('i', {'data-tint': name}), html('b', {}, name), `: ${meaning}`)));

export const clientCell = ({name, address, protocol, token}) => [
  html('code', {}, name ? label(name, 80) : address),
  muted([token, name && address, protocol === 'http' && 'HTTP'].filter(Boolean).join(', ')),
];

/** Returns the address of a key's page. `db` is the name or the number of its database. */
export const keyHash = ({db, key}) => `#keys?${new URLSearchParams({db, key: escapeBytes(key)})}`;

export const keyLink = target => html('a', {href: keyHash(target)}, html('code', {}, label(target.key)));
