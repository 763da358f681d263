// Draws the pulls of the last minutes: a bar for each few seconds, as high as the pulls a second.
import {shape} from './elements.js';
import {ACTIVITY_MS} from './model/activity.js';
import {byKind, KINDS} from './model/outcomes.js';
import {scale, ticks} from './model/scale.js';
import {formatNumber} from './model/units.js';

const PART_MS = 5000;
const HEIGHT = 190;
const LEFT = 46;
const TOP = 8;
const BOTTOM = 22;

const sumOf = (rates) => KINDS.reduce((sum, kind) => sum + rates[kind], 0);

// Pulls a second, by kind.
function barsOf(activity) {
  return activity.inParts(PART_MS).map(({from, seconds, grown}) => {
    const counts = byKind(grown);
    for (const kind of KINDS) counts[kind] /= seconds;
    return {from, rates: counts};
  });
}

function drawBar({from, rates}, x, y) {
  let below = 0;
  return KINDS.filter((kind) => rates[kind] > 0).map((kind) => {
    const [low, high] = [y(below), y(below + rates[kind])];
    below += rates[kind];
    // Even one failure among thousands must be seen.
    const height = kind === 'arrived' ? low - high : Math.max(2, low - high);
    const [left, right] = [x(from), x(from + PART_MS)];
    return shape(
        'rect',
        {class: kind, x: left, y: low - height, width: Math.max(1, right - left - 1), height});
  });
}

export function drawPullsChart(svg, activity, now) {
  const width = svg.parentElement.clientWidth;
  svg.setAttribute('viewBox', `0 0 ${width} ${HEIGHT}`);
  const bars = barsOf(activity);
  const most = Math.max(1, ...bars.map((bar) => sumOf(bar.rates)));
  const end = Math.ceil(now / PART_MS) * PART_MS;
  const x = scale(end - ACTIVITY_MS, end, LEFT, width);
  const y = scale(0, most * 1.05, HEIGHT - BOTTOM, TOP);
  const rows = ticks(0, most * 1.05, 4)
                   .flatMap(
                       (value) =>
                           [shape('path', {class: 'grid', d: `M${LEFT} ${y(value)}H${width}`}),
                            shape(
                                'text', {x: LEFT - 6, y: y(value) + 4, 'text-anchor': 'end'},
                                formatNumber(value)),
  ]);
  const times = [4, 3, 2, 1].map(
      (minutes) => shape(
          'text', {x: x(end - minutes * 60_000), y: HEIGHT - 5, 'text-anchor': 'middle'},
          `−${minutes} min`),
  );
  svg.replaceChildren(...rows, ...times, ...bars.flatMap((bar) => drawBar(bar, x, y)));
}
