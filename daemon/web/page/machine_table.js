// The table of machines on the daemon's live page. It has one row for each machine of the selected
// run: its condition, its share of the training steps, its speed, its waits, the share of the
// global model that it computes the outer steps for, and its sending rate.
//
// A *view* is the page's latest data about the run. A *condition* is a word to show, with a *tone*
// that gives its colour.
import {element, find, setClass, setText} from './elements.js';
import {formatMbit, formatNumber, formatShare} from './model/units.js';
import {showRows} from './rows.js';

// The CSS classes of the cells after the name.
const CELLS = ['', 'number', 'number wide', 'number', 'number wide', 'number wide'];
// From the most urgent to the least.
const TONES = ['bad', 'warn', 'good', 'idle'];

const makeRow = () => element(
    'tr', {}, element('th', {scope: 'row'}), ...CELLS.map((kind) => element('td', {class: kind})));

// A machine has the condition of its most urgent replica. If all is well with that, it may still be
// the run's bottleneck, or too slow to be waited for.
function conditionOf(machine, {replicas, progress}) {
  const own = replicas.filter((replica) => replica.node?.id === machine.node_id);
  const [worst] = own.map((replica) => replica.condition)
                      .sort((a, b) => TONES.indexOf(a.tone) - TONES.indexOf(b.tone));
  if (worst?.tone !== 'good') return worst ?? {word: 'gone', tone: 'idle'};
  if (progress.bottleneck.node_id === machine.node_id) return {word: 'bottleneck', tone: 'warn'};
  return own.some((replica) => replica.part?.is_left_out) ? {word: 'too slow', tone: 'warn'} :
                                                            worst;
}

function update(row, machine, view) {
  const {word, tone} = conditionOf(machine, view);
  // A machine that makes no steps has no meaningful rates.
  const ifSteps = (text) => (machine.steps_per_second > 0 ? text : '–');
  const texts = [
    machine.name,
    word,
    formatShare(machine.training_share, 1),
    ifSteps(formatNumber(machine.steps_per_second)),
    ifSteps(formatShare(machine.wait_share, 1)),
    formatShare(machine.owned_share, 1),
    ifSteps(formatMbit(machine.send_bytes_per_second)),
  ];
  texts.forEach((text, k) => setText(row.children[k], text));
  setClass(row.children[1], `state ${tone}`);
}

// Called after each refresh of the page's data. Rows that stay keep their elements.
export function showMachineTable(view) {
  showRows(find('machine-rows'), view.progress?.machines ?? [], {
    keyOf: (machine) => machine.node_id,
    make: makeRow,
    update: (row, machine) => update(row, machine, view),
  });
}
