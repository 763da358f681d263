// The pulls of this daemon's replicas: a chart of the last minutes, and a table by outcome.
import {element, find, setText} from './elements.js';
import {totalOf} from './model/activity.js';
import {OUTCOMES} from './model/outcomes.js';
import {formatCount} from './model/units.js';
import {drawPullsChart} from './pulls_chart.js';
import {showRows} from './rows.js';

function showTable(recent, total) {
  // An outcome that has never occurred is only clutter.
  const rows = OUTCOMES.filter(({name}) => name === 'arrived' || total[name] > 0);
  showRows(find('pulls-rows'), rows, {
    keyOf: ({name}) => name,
    make: ({name, kind, meaning}) => element(
        'tr',
        {},
        element('th', {scope: 'row', class: `outcome ${kind}`}, name),
        element('td', {class: 'number'}),
        element('td', {class: 'number'}),
        element('td', {class: 'quiet wide'}, meaning),
        ),
    update: (row, {name}) => {
      setText(row.children[1], formatCount(recent[name] ?? 0));
      setText(row.children[2], formatCount(total[name] ?? 0));
    },
  });
}

export function showPulls({local, history, lastMinute, time}) {
  const total = totalOf(local);
  const none = !OUTCOMES.some(({name}) => total[name] > 0);
  find('pulls').hidden = none;
  if (none) return;
  showTable(lastMinute.grown, total);
  drawPullsChart(find('pulls-chart'), history.activity, time);
}
