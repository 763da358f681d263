// Axes of charts: round numbers between two values.

// At most `count` + 1 ticks from `low` to `high`, at multiples of 1, 2 or 5 times a power of ten.
export function ticks(low, high, count) {
  if (!(high > low)) return [low];
  const rough = (high - low) / count;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough * 0.999);
  const first = Math.ceil(low / step - 1e-9);
  const last = Math.floor(high / step + 1e-9);
  return Array.from(
      {length: last - first + 1}, (_, k) => Number(((first + k) * step).toPrecision(12)));
}

// Maps `low`..`high` to `from`..`to`.
export const scale = (low, high, from, to) => (value) =>
    high > low ? from + ((value - low) / (high - low)) * (to - from) : (from + to) / 2;
