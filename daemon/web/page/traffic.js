// The traffic matrix on the daemon's live page: an SVG grid with a row for each sending machine of
// the selected run, and a column for each receiving one. A cell is the darker the higher its rate,
// so a slow or idle link stands out.
import {find, setText, shape} from './elements.js';
import {shorten} from './model/names.js';
import {formatMbit} from './model/units.js';

// The machines' names stand to the left of the rows. Sizes are in pixels.
const LABEL_WIDTH = 118;
const LABEL_LETTERS = 15;
const LINE_HEIGHT = 14;
// A cell of this width has room for its number.
const NUMBER_WIDTH = 44;
const CELL_HEIGHT_MAX = 44;

// Returns a function rate(from, to) of two daemons' ids, in bytes a second. `traffic` has one row
// for each receiver, with a rate for each of `nodes`, in that order.
function ratesOf({nodes, traffic = []}) {
  const places = new Map(nodes.map((node, k) => [node.info.node_id, k]));
  const rows = new Map(traffic.map((row) => [row.node_id, row.bytes_per_second]));
  return (from, to) => (from === to ? 0 : rows.get(to)?.[places.get(from)] ?? 0);
}

// Called after each refresh of the page's data.
export function showTraffic({progress, topology}) {
  const machines = progress?.machines.filter((machine) => machine.live_replicas > 0) ?? [];
  const rate = ratesOf(topology);
  const rates = machines.map((from) => machines.map((to) => rate(from.node_id, to.node_id)));
  const most = Math.max(0, ...rates.map((row) => Math.max(...row)));
  const svg = find('traffic');
  svg.classList.toggle('empty', most === 0);
  setText(
      find('traffic-caption'),
      most === 0 ? 'No traffic between machines was reported lately.' :
                   `Mbit/s from each row to each column, in the same order. The most is ${
                       formatMbit(most)}.`);
  if (most === 0) return;

  // Of one cell.
  const width = (svg.parentElement.clientWidth - LABEL_WIDTH) / machines.length;
  const height = Math.min(width, CELL_HEIGHT_MAX);
  const text = (x, row, anchor, words) =>
      shape('text', {x, y: (row + 0.5) * height + 4, 'text-anchor': anchor}, words);
  const drawn = [];
  rates.forEach((row, from) => {
    // If the rows are lower than a line of text, only some get a name.
    if (from % Math.ceil(LINE_HEIGHT / height) === 0)
      drawn.push(text(LABEL_WIDTH - 8, from, 'end', shorten(machines[from].name, LABEL_LETTERS)));
    row.forEach((value, to) => {
      if (from === to) return;
      const x = LABEL_WIDTH + to * width;
      const title = `${machines[from].name} to ${machines[to].name}: ${formatMbit(value)} Mbit/s`;
      const place = {x, y: from * height, width: width - 1, height: height - 1};
      drawn.push(shape(
          'rect', {...place, class: 'arrived', opacity: 0.08 + (0.92 * value) / most},
          shape('title', {}, title)));
      if (width >= NUMBER_WIDTH) drawn.push(text(x + width / 2, from, 'middle', formatMbit(value)));
    });
  });
  svg.setAttribute('viewBox', `0 0 ${svg.parentElement.clientWidth} ${height * machines.length}`);
  svg.replaceChildren(...drawn);
}
