// The curves of this daemon's replicas: what their trainers report, and how far they are from the
// others. Beside them, the means of what all trainers of the run report.
import {element, find, setText, shape} from './elements.js';
import {drawLines} from './line_chart.js';
import {DISTANCE, MEAN} from './model/run_history.js';
import {formatCounted, formatNumber} from './model/units.js';
import {showRows} from './rows.js';

function makeChart({name}) {
  const title =
      element('figcaption', {}, element('span', {}, name), element('strong'), element('small'));
  return element(
      'figure', {}, title, shape('svg', {role: 'img', 'aria-label': `${name} over the rounds`}));
}

function valueText(curves, selected) {
  const chosen = curves.get(selected);
  if (chosen !== undefined) return formatNumber(chosen.newest.y);
  const values = [...curves.values()].map((curve) => curve.newest.y);
  const low = formatNumber(Math.min(...values));
  const high = formatNumber(Math.max(...values));
  return low === high ? low : `${low} to ${high}`;
}

// [value, addition]. `mean`: the run's row of that name, if it has one now.
function captionOf({name, curves}, mean, selected) {
  if (mean === undefined || curves.has(selected))
    return [valueText(curves, selected), name === DISTANCE ? 'between replicas' : ''];
  return [formatNumber(Number(mean.mean)), `mean of ${formatCounted(mean.replicas, 'replica')}`];
}

function emptyText({run, local, attachSocket}) {
  if (run === null) return `Trainers attach at ${attachSocket}. What they report appears here.`;
  if (local.length === 0) return 'No trainer of this run is attached to this daemon.';
  return 'What the trainers report appears here once they train.';
}

export function showReports(view, selected) {
  // The loss has its own chart, and the empty rounds of a global model measure no distance.
  const isGlobal = Boolean(view.run?.has_global_model);
  const charts = (view.history?.charts() ??
                  []).filter(({name}) => !isGlobal || (name !== 'loss' && name !== DISTANCE));
  find('reports').hidden = isGlobal && charts.length === 0;
  const empty = charts.length === 0 ? emptyText(view) : '';
  find('reports-empty').hidden = empty === '';
  setText(find('reports-empty'), empty);
  showRows(find('charts'), charts, {
    keyOf: ({name}) => name,
    make: makeChart,
    update: (figure, {name, curves}) => {
      const mean = view.means.find((row) => row.name === name);
      const [value, addition] = captionOf({name, curves}, mean, selected);
      setText(figure.querySelector('strong'), value);
      setText(figure.querySelector('small'), addition);
      const bold = curves.has(selected) ? selected : MEAN;
      const lines =
          [...curves].map(([id, curve]) => ({points: curve.points(), selected: id === bold}));
      drawLines(figure.querySelector('svg'), lines);
    },
  });
}
