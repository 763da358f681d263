// The table of daemons, grouped by the network path of the link to them.
import {element, find, setClass, setText} from './elements.js';
import {median} from './model/histogram.js';
import {groupByPath, slowness} from './model/links.js';
import {shortId} from './model/names.js';
import {formatBytes, formatCount, formatMicroseconds, formatSpan} from './model/units.js';
import {showRows} from './rows.js';

const CELLS = ['state', 'number', 'number wide', 'number wide', 'number wide', 'number wide'];

function stateOf(node, usual) {
  if (!node.reachable) {
    return {word: `not reachable for ${formatSpan(node.silentMs)}: ${node.reason}`, tone: 'bad'};
  }
  const slow = slowness(node, usual);
  return slow === '' ? {word: 'reachable', tone: 'good'} : {word: slow, tone: 'warn'};
}

const ORDER = {
  bad: 0,
  warn: 1,
  good: 2
};

// Headings and nodes in one list: {key, group} or {key, node, state}.
function rowsOf(nodes) {
  return groupByPath(nodes).flatMap((group) => {
    const rows =
        group.nodes.map((node) => ({key: node.id, node, state: stateOf(node, group.usual)}));
    rows.sort((a, b) => ORDER[a.state.tone] - ORDER[b.state.tone]);
    return [{key: group.key, group}, ...rows];
  });
}

function headingOf({path, reason}) {
  if (path === '') return ['No connection now', reason];
  return [path, reason === '' ? '' : `not faster, because: ${reason}`];
}

function makeRow({group}) {
  if (group !== undefined) {
    const [path, reason] = headingOf(group);
    const heading = element('th', {colspan: CELLS.length + 1}, path, element('small', {}, reason));
    return element('tr', {class: 'group'}, heading);
  }
  const name = element('th', {scope: 'row'}, element('span'), element('small'));
  return element('tr', {}, name, ...CELLS.map((kind) => element('td', {class: kind})));
}

function linkTexts(link) {
  if (link === null) return ['–', '–', '–', '–', '–'];
  const speed = link.goodput_bytes_per_second;
  const time = median(link.pull_time_us);
  return [
    speed > 0 ? `${formatBytes(speed)}/s` : '–',
    time === null ? '–' : formatMicroseconds(time),
    formatBytes(Number(link.bytes_received)),
    formatBytes(Number(link.bytes_sent)),
    formatCount(Number(link.failures)),
  ];
}

export function showDaemonTable({nodes, self}) {
  const rows = rowsOf([...nodes.values()].filter((node) => !node.isSelf));
  find('daemons-empty').hidden = rows.length > 0;
  find('daemon-box').hidden = rows.length === 0;
  showRows(find('daemon-rows'), rows, {
    keyOf: (row) => row.key,
    make: makeRow,
    update: (row, {node, state}) => {
      if (node === undefined) return;
      const [name, stateCell, ...numbers] = row.children;
      setText(name.firstChild, node.address);
      const version = node.version === self.version ? '' : `, version ${node.version}`;
      setText(name.lastChild, `${node.host} ${shortId(node.id)}`.trim() + version);
      setText(stateCell, state.word);
      setClass(stateCell, `state ${state.tone}`);
      linkTexts(node.link).forEach((text, k) => setText(numbers[k], text));
    },
  });
}
