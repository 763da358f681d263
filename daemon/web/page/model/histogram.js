// Reads the daemon's histograms: bucket k counts the values v with 2^k <= v < 2^(k+1).

// About the median, or null if there is no value yet.
export function median(histogram) {
  const half = Number(histogram.count) / 2;
  if (half === 0) return null;
  let below = 0;
  for (let k = 0; k < histogram.buckets.length; ++k) {
    const here = Number(histogram.buckets[k]);
    if (here > 0 && below + here >= half) {
      const first = k === 0 ? 0 : 2 ** k;
      return first + ((2 ** (k + 1) - first) * (half - below)) / here;
    }
    below += here;
  }
  return null;
}
