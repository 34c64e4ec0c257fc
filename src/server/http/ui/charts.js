// Charts of the history that each node keeps. `uPlot` is a global from uplot.min.js.

import {NODE_TIMEOUT_MS, requestJson} from './api.js';
import {byId, html, muted, setChildren, setOptions} from './dom.js';
import {formatClock, formatMicros, formatNumber, formatSize} from './format.js';
import {Panel, showMissing} from './poll.js';

/** The interval at which nodes record a point. */
const STEP_MS = 5000;
const MINUTE_MS = 60000;
const MAX_POINTS = 60 * MINUTE_MS / STEP_MS;
const TIME_STEPS_MS = [0.25, 0.5, 1, 2, 5, 10, 15, 30].map(minutes => minutes * MINUTE_MS);
const HEIGHT = 150;
/** Leaves some of the browser's six connections to other requests, even if nodes hang. */
const CONCURRENT_REQUESTS = 3;
export const COLORS = ['accent', 'info', 'ok', 'purple', 'pink', 'teal', 'warning', 'muted'];
export const SIZE_AXIS = {format: formatSize, tickSteps: Array.from({length: 44}, (_, power) => 2 ** power)};

const sum = values => values.reduce((total, value) => total + value);
const max = values => Math.max(...values);

/** A chart has either a line per node for `field`, or `lines` ([label, field, color]) that `combine` the nodes. */
const CHARTS = [
  {
    title: 'Requests per second', format: formatNumber, combine: sum, scope: 'all nodes',
    lines: [['requests', 'requests', 'accent'], ['errors', 'errors', 'error']],
  },
  {
    // The percentiles of several nodes cannot be added or averaged.
    title: 'Latency', format: formatMicros, combine: max, scope: 'highest of any node',
    lines: [['p50', 'p50_us', 'ok'], ['p95', 'p95_us', 'info'], ['p99', 'p99_us', 'accent']],
  },
  {
    title: 'Connections', format: formatNumber, combine: sum, scope: 'all nodes',
    lines: [['connections', 'connections', 'info']],
  },
  {title: 'Requests per second by node', format: formatNumber, field: 'requests'},
  {title: 'Disk fsync, p99', format: formatMicros, field: 'fsync_p99_us'},
  {title: 'Memory', field: 'memory_bytes', ...SIZE_AXIS},
];

const cssColor = name => () => getComputedStyle(document.body).getPropertyValue(`--${name}`);

export class Chart {
  #definition;
  #scope = muted();
  #container = html('div', {className: 'chart'});
  #plot = null;
  #labels = null;

  constructor(parent, definition) {
    this.#definition = definition;
    parent.append(html('div', {className: 'card', role: 'group', 'aria-label': definition.title},
      html('div', {className: 'card-header'}, html('h3', {}, definition.title), this.#scope), this.#container));
    new ResizeObserver(() => this.#container.clientWidth && this.#plot?.setSize(this.#size())).observe(this.#container);
  }

  /** Each of `nodes` has one sample, or null, for each of `times`. */
  draw(times, nodes) {
    const {field, lines, combine, scope} = this.#definition;
    const combined = name => times.map((_, index) => {
      const values = nodes.map(node => node.samples[index]?.[name]).filter(value => value != null);
      return values.length ? combine(values) : null;
    });
    const series = lines?.map(([label, name, color]) => ({label, color, values: combined(name)}))
      ?? nodes.map(node => ({...node, values: node.samples.map(sample => sample?.[field] ?? null)}));
    const data = [times, ...series.map(line => line.values)], labels = series.map(line => line.label).join();
    setChildren(this.#scope, nodes.length > 1 ? scope : nodes[0]?.label);
    if (labels !== this.#labels) {
      this.#labels = labels;
      this.#plot?.destroy();
      this.#plot = new uPlot(this.#options(series), data, this.#container);
    }
    this.#plot.setData(data);
  }

  #size() {
    return {width: this.#container.clientWidth, height: this.#definition.height ?? HEIGHT};
  }

  #options(series) {
    const {format, tickSteps} = this.#definition;
    const grid = {stroke: cssColor('border'), width: 1};
    const axis = {stroke: cssColor('muted'), font: '11px system-ui', grid, ticks: {show: false}};
    // The legend shows the values under the pointer, or else the latest ones.
    const legend = formatter => (plot, _, line, index) => {
      const value = plot.data?.[line]?.at(index ?? -1);
      return value == null ? '–' : formatter(value);
    };
    const timeLabels = (_plot, ticks, _axis, _space, step) =>
      ticks.map(tick => formatClock(tick).slice(0, step < MINUTE_MS ? 8 : 5));
    return {
      ...this.#size(),
      ms: 1,
      cursor: {y: false, drag: {x: false}, sync: {key: 'traffic'}},
      legend: {markers: {fill: (plot, line) => plot.series[line].stroke?.()}},
      scales: {y: {range: (_plot, _lowest, highest) => [0, 1.1 * highest || 2]}},
      axes: [
        {...axis, size: 26, space: 60, incrs: TIME_STEPS_MS, values: timeLabels},
        {...axis, size: 68, space: 24, values: (_, ticks) => ticks.map(format), ...tickSteps && {incrs: tickSteps}},
      ],
      series: [
        {label: 'time', value: legend(formatClock)},
        ...series.map(({label, color, dash}) => ({
          label, dash, stroke: cssColor(color), width: 1.5, value: legend(format),
          points: {show: true, size: 4, filter: isolatedPoints},
        })),
      ],
    };
  }
}

/** Returns the indexes of the values between two gaps, which a line would not show. */
const isolatedPoints = (plot, line) => plot.data[line].flatMap((value, index, values) =>
  value != null && values[index - 1] == null && values[index + 1] == null ? [index] : []);

const panel = new Panel('traffic');
const charts = CHARTS.map(definition => new Chart(byId('charts'), definition));
/** Each node's `label` and `points`, and whether the last request for them succeeded (`isCurrent`), by address. */
let histories = new Map();
let isForbidden = false;

/** Returns the point that was current at each of `times`. Nodes do not record their points at the same moments. */
export function resample(points, times, stepMs = STEP_MS) {
  let next = 0;
  return times.map(time => {
    while (points[next]?.time <= time) next += 1;
    return time - points[next - 1]?.time < 1.5 * stepMs ? points[next - 1] : null;
  });
}

function draw() {
  const all = [...histories.values()], selected = byId('chart-node').value;
  // Use the nodes' clocks, because the browser's may be wrong.
  const bounds = all.flatMap(({points}) => points.length ? [points[0].time, points.at(-1).time] : []);
  const end = bounds.length ? max(bounds) : Date.now();
  const span = Math.min(byId('chart-range').value * MINUTE_MS, Math.max(MINUTE_MS, end - Math.min(...bounds)));
  const steps = Math.floor(span / STEP_MS);
  const times = Array.from({length: steps + 1}, (_, index) => end - (steps - index) * STEP_MS);
  const nodes = all.map((node, index) => ({
    ...node,
    color: COLORS[index % COLORS.length],
    dash: index < COLORS.length ? [] : [2 * Math.floor(index / COLORS.length), 4],
    samples: resample(node.points, times),
  })).filter(node => !selected || node.address === selected);
  showMissing('traffic-missing', nodes.filter(node => !node.isCurrent).map(node => node.label));
  for (const chart of charts) chart.draw(times, nodes);
}

function listNodes(view) {
  const workers = view.groups.flatMap(group => group.members).sort((a, b) => a.index - b.index)
    .map(({address, index, alive, server}) => ({address, alive, label: server ? address : `worker ${index}`}));
  // A server is both a master and a worker.
  const masters = view.masters.filter(address => !workers.some(worker => worker.address === address))
    .map(address => ({address, label: view.masters.length > 1 ? `master ${address}` : 'master'}));
  return [...workers, ...masters].map(node => ({...node, points: histories.get(node.address)?.points ?? []}));
}

async function loadHistory(node, signal) {
  const since = node.points.at(-1)?.time ?? 0;
  try {
    const options = {node: node.address, timeout: NODE_TIMEOUT_MS, signal};
    const {points} = await requestJson(`/history?since=${since}`, options);
    node.points = [...node.points, ...points.filter(point => point.time > since)].slice(-MAX_POINTS);
    node.isCurrent = true;
  } catch (error) {
    isForbidden ||= error.code === 'forbidden';
  }
}

async function update(signal) {
  if (isForbidden) return;
  const nodes = listNodes(await requestJson('/cluster', {signal}));
  const queue = nodes.filter(node => node.alive !== false);
  await Promise.all(Array.from({length: CONCURRENT_REQUESTS}, async () => {
    while (queue.length && !isForbidden) await loadHistory(queue.shift(), signal);
  }));
  if (isForbidden) {
    byId('chart-node').hidden = byId('chart-range').hidden = true;
    setChildren(byId('traffic'), muted('The charts cover all databases, so this token may not see them.'));
    return;
  }
  signal.throwIfAborted();
  if (!nodes.some(node => node.isCurrent)) throw new Error('no node sent its history');
  histories = new Map(nodes.map(node => [node.address, node]));
  setOptions(byId('chart-node'), [['', 'All nodes'], ...nodes.map(node => [node.address, node.label])]);
  draw();
}

export const startCharts = signal => panel.poll(signal, STEP_MS, () => update(signal));

byId('chart-node').addEventListener('change', draw);
byId('chart-range').addEventListener('change', draw);
