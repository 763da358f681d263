// Draws curves over rounds or steps into an SVG.
import {shape} from './elements.js';
import {scale, ticks} from './model/scale.js';
import {formatCount, formatNumber} from './model/units.js';

const LEFT = 46;
const RIGHT = 8;
const TOP = 8;
const BOTTOM = 22;

function rangeOf(values) {
  const range = [Infinity, -Infinity];
  for (const value of values) {
    range[0] = Math.min(range[0], value);
    range[1] = Math.max(range[1], value);
  }
  return range;
}

// Leaves a little room above and below the curves, but not below 0.
function withRoom([low, high]) {
  const room = (high - low) * 0.05 || Math.abs(high) * 0.1 || 1;
  return [low >= 0 ? Math.max(0, low - room) : low - room, high + room];
}

// Lines at round values, and the two ends of the curves.
function drawAxes({width, height, unit}, x, y, xRange, yTicks) {
  const right = width - RIGHT;
  const rows = yTicks.flatMap(
      (value) =>
          [shape('path', {class: 'grid', d: `M${LEFT} ${y(value)}H${right}`}),
           shape('text', {x: LEFT - 6, y: y(value) + 4, 'text-anchor': 'end'}, formatNumber(value)),
  ]);
  const under = (place, anchor, text) =>
      shape('text', {x: place, y: height - 5, 'text-anchor': anchor}, text);
  const first = under(LEFT, 'start', `${unit} ${formatCount(xRange[0])}`);
  return xRange[0] === xRange[1] ? [...rows, first] :
                                   [...rows, first, under(right, 'end', formatCount(xRange[1]))];
}

// `curves`: [{points: [{x, y}], selected}].
export function drawLines(svg, curves, {height = 170, unit = 'round'} = {}) {
  const width = svg.parentElement.clientWidth;
  const points = curves.flatMap((curve) => curve.points);
  svg.setAttribute('viewBox', `0 0 ${width} ${height}`);
  if (points.length === 0) return svg.replaceChildren();
  const xRange = rangeOf(points.map((point) => point.x));
  const [low, high] = rangeOf(points.map((point) => point.y));
  const yRange = withRoom([low, high]);
  const yTicks = low === high ? [low] : ticks(...yRange, 4);
  const x = scale(...xRange, LEFT, width - RIGHT);
  const y = scale(...yRange, height - BOTTOM, TOP);
  const place = (point) => `${x(point.x).toFixed(1)} ${y(point.y).toFixed(1)}`;
  const lines = curves.filter((curve) => curve.points.length > 0)
                    .sort((a, b) => a.selected - b.selected)
                    .map(
                        ({selected, points}) => shape('path', {
                          class: selected ? 'line selected' : 'line',
                          d: `M${points.map(place).join('L')}h0`
                        }),
                    );
  return svg.replaceChildren(...drawAxes({width, height, unit}, x, y, xRange, yTicks), ...lines);
}
