// How a pull can end: the words of weightmeshctl, and what they mean.

// `kind` is the colour in the chart: everything that is neither arrived nor late has failed.
export const OUTCOMES = [
  {name: 'arrived', kind: 'arrived', meaning: 'Whole, verified and mixed.'},
  {name: 'late', kind: 'late', meaning: 'Not there in time.'},
  {name: 'gone', kind: 'failed', meaning: 'The source had already overwritten that round.'},
  {name: 'skipped', kind: 'failed', meaning: 'The source published nothing in that round.'},
  {name: 'busy', kind: 'failed', meaning: 'The source or this daemon had reached a limit.'},
  {
    name: 'dead',
    kind: 'failed',
    meaning: 'The source is gone, and no other replica could be asked.'
  },
  {
    name: 'corrupt',
    kind: 'failed',
    meaning: 'A checksum was wrong. The damaged block kept its own value.'
  },
  {name: 'refused', kind: 'failed', meaning: 'The source\'s weights hold NaN or infinity.'},
  {name: 'cancelled', kind: 'failed', meaning: 'The replica left before the pull had ended.'},
];

export const KINDS = ['arrived', 'late', 'failed'];

// { arrived, late, failed } from counts by outcome.
export function byKind(counts) {
  const sum = {arrived: 0, late: 0, failed: 0};
  for (const {name, kind} of OUTCOMES) sum[kind] += counts[name] ?? 0;
  return sum;
}
