// Names and ids: their order, and short forms of them.

// Splits "worker-12" into "worker-" and 12, so that it comes after "worker-9".
const parts = (name) => name.split(/(\d+)/);

export function compareNames(a, b) {
  const left = parts(a);
  const right = parts(b);
  for (let k = 0; k < left.length && k < right.length; ++k) {
    if (left[k] === right[k]) continue;
    const difference = k % 2 === 1 ? Number(left[k]) - Number(right[k]) : 0;
    return difference || (left[k] < right[k] ? -1 : 1);
  }
  return left.length - right.length;
}

export const shortId = (id) => id.slice(0, 8);

// An event's text with ids as short as they are elsewhere on the page.
export const shortenIds = (text) => text.replace(/\b[0-9a-f]{32}\b/g, shortId);

// Leaves out the middle, because names often differ at their end.
export function shorten(name, lengthMax) {
  const letters = [...name];
  if (letters.length <= lengthMax) return name;
  const end = Math.ceil((lengthMax - 1) * 0.6);
  const begin = lengthMax - 1 - end;
  return `${letters.slice(0, begin).join('')}…${letters.slice(-end).join('')}`;
}

// "OUTCOME_ARRIVED", "OUTCOME_" -> "arrived"
export const enumWord = (name, prefix) =>
    String(name).replace(prefix, '').toLowerCase().replace(/_/g, ' ');
