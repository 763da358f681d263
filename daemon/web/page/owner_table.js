// The table of who owns how much of the run's global model.
import {element, find, setText} from './elements.js';
import {showRows} from './rows.js';
import {formatCount, formatShare} from './units.js';

function makeRow() {
  const cells = ['number', 'number', 'number wide', 'number wide', 'number', 'number'];
  return element(
      'tr', {}, element('th', {scope: 'row'}),
      ...cells.map((kind) => element('td', {class: kind})));
}

function textsOf({name, part}) {
  return [
    name,
    part.is_left_out ? 'too slow' :
                       formatShare(Number(part.owned_parameters), Number(part.parameters)),
    ...[part.local_steps, part.bits].map((count) => (count > 0 ? formatCount(count) : '–')),
    ...[part.updates, part.late_updates, part.repairs].map((count) => formatCount(Number(count))),
  ];
}

export function showOwnerTable({replicas}) {
  const reporting = replicas.filter((replica) => replica.part !== null);
  find('owners').hidden = reporting.length === 0;
  showRows(find('owner-rows'), reporting, {
    keyOf: (replica) => replica.id,
    make: makeRow,
    update: (row, replica) => textsOf(replica).forEach((text, k) => setText(row.children[k], text)),
  });
}
