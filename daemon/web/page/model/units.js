// Numbers as text, in the forms that weightmeshctl uses.

const threeDigits = (value) => value.toFixed(value < 10 ? 2 : value < 100 ? 1 : 0);

// 20160 -> "20,160"
export const formatCount = (value) => String(Math.round(value)).replace(/\B(?=(\d{3})+$)/g, ',');

export function formatBytes(bytes) {
  if (bytes < 1024) return `${Math.round(bytes)} B`;
  const units = ['KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
  let unit = 0;
  for (bytes /= 1024; bytes >= 1024 && unit + 1 < units.length; ++unit) bytes /= 1024;
  return `${threeDigits(bytes)} ${units[unit]}`;
}

export const formatMbit = (bytesASecond) => threeDigits(8e-6 * bytesASecond);

export function formatMicroseconds(time) {
  if (time < 1e3) return `${Math.round(time)} µs`;
  if (time < 1e6) return `${threeDigits(time / 1e3)} ms`;
  return `${threeDigits(time / 1e6)} s`;
}

// A length of time for which nobody needs fractions: "42 s", "5 min", "3 h", "12 days".
export function formatSpan(milliseconds) {
  const seconds = milliseconds / 1000;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

// "99.9 %". Only a true whole is "100 %", and only a true nothing is "0 %".
export function formatShare(part, whole) {
  if (whole === 0) return '–';
  if (part === whole) return '100 %';
  if (part === 0) return '0 %';
  return `${Math.min(99.9, Math.max(0.1, (100 * part) / whole)).toFixed(1)} %`;
}

// Three significant digits: "0.693", "1.02e-5".
export function formatNumber(value) {
  if (!Number.isFinite(value)) return String(value);
  const rounded = Number(value.toPrecision(3));
  const size = Math.abs(rounded);
  return size !== 0 && (size < 1e-3 || size >= 1e6) ? rounded.toExponential() : String(rounded);
}

// "1 replica", "4 replicas".
export const formatCounted = (count, one, many = `${one}s`) =>
    `${formatCount(count)} ${count === 1 ? one : many}`;

// The time of day here: "09:05:07".
export function formatClock(milliseconds) {
  const time = new Date(milliseconds);
  const parts = [time.getHours(), time.getMinutes(), time.getSeconds()];
  return parts.map((part) => String(part).padStart(2, '0')).join(':');
}
