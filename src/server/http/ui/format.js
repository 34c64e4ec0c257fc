// Formatting of numbers, sizes and times.

export const plural = (count, noun) => `${count.toLocaleString('en')} ${noun}${count === 1 ? '' : 's'}`;

export function formatSize(bytes) {
  const units = ['bytes', 'KiB', 'MiB', 'GiB', 'TiB'];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) { bytes /= 1024; unit += 1; }
  return unit ? `${bytes.toFixed(1)} ${units[unit]}` : plural(bytes, 'byte');
}

export const formatNumber = number =>
  number.toLocaleString('en', {maximumFractionDigits: number < 10 ? 2 : number < 100 ? 1 : 0});

export function formatMicros(micros) {
  if (micros < 1000) return `${Math.round(micros)} µs`;
  return micros < 1e6 ? `${formatNumber(micros / 1000)} ms` : `${formatNumber(micros / 1e6)} s`;
}

export function formatSeconds(seconds) {
  const minutes = Math.floor(seconds / 60), hours = Math.floor(minutes / 60);
  if (hours >= 24) return `${Math.floor(hours / 24)} d ${hours % 24} h`;
  if (hours) return `${hours} h ${minutes % 60} min`;
  return minutes ? `${minutes} min ${seconds % 60} s` : `${seconds} s`;
}

export const formatClock = millis => new Date(millis).toLocaleTimeString('en-GB');

/** Formats a Unix time in the local time zone. The date is omitted if it is today. */
export function formatTime(millis) {
  const date = new Date(millis).toLocaleDateString();
  return date === new Date().toLocaleDateString() ? formatClock(millis) : `${date} ${formatClock(millis)}`;
}

export const shorten = (text, length) => text.length > length ? `${text.slice(0, length)}…` : text;
