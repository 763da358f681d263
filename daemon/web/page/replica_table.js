// The table of replicas. It has the content of the ring, for those who cannot see it.
import {element, find, setClass, setText} from './elements.js';
import {formatCount} from './model/units.js';
import {showRows} from './rows.js';

const ORDER = {
  bad: 0,
  warn: 1,
  good: 2,
  idle: 2
};

const byAttention = (replicas) => [...replicas].sort(
    (a, b) => (a.state === 'left') - (b.state === 'left') ||
        ORDER[a.condition.tone] - ORDER[b.condition.tone],
);

function makeRow(replica) {
  const name = element('th', {scope: 'row'}, element('span'), element('small'));
  const cells = ['state', 'number', 'number', 'source', 'number wide'].map(
      (kind) => element('td', {class: kind}));
  return element('tr', {'data-replica': replica.id}, name, ...cells);
}

function givenText(given) {
  if (given === null) return '–';
  return formatCount(given.arrived) +
      (given.failed > 0 ? `, ${formatCount(given.failed)} failed` : '');
}

function showShares(replicas) {
  showRows(find('shares'), replicas.filter((replica) => replica.share.reason), {
    keyOf: (replica) => replica.id,
    make: () => element('p', {class: 'quiet'}),
    update: (line, {name, share}) =>
        setText(line, `${name} takes part in 1 of ${share.period} exchanges: ${share.reason}.`),
  });
}

export function showReplicaTable({replicas}, selected) {
  showShares(replicas);
  const nameOf = new Map(replicas.map((replica) => [replica.id, replica.name]));
  showRows(find('replica-rows'), byAttention(replicas), {
    keyOf: (replica) => replica.id,
    make: makeRow,
    update: (row, replica) => {
      const [name, state, round, step, source, given] = row.children;
      setText(name.firstChild, replica.name);
      const daemon = replica.isLocal ? 'this daemon' : (replica.node?.address ?? 'unknown daemon');
      setText(name.lastChild, replica.site.name ? `${daemon}, ${replica.site.name}` : daemon);
      setText(state, replica.condition.word);
      setClass(state, `state ${replica.condition.tone}`);
      setText(round, replica.round > 0 ? formatCount(replica.round) : '–');
      setText(step, replica.step > 0 ? formatCount(replica.step) : '–');
      const names = replica.sources.map((id) => nameOf.get(id) ?? '–').join(', ');
      setText(source, names || '–');
      setText(given, givenText(replica.given));
      setClass(row, replica.id === selected ? 'selected' : '');
    },
  });
}

// Scrolls the table to a replica that was selected elsewhere.
export function scrollToReplica(id) {
  const row = [...find('replica-rows').children].find((child) => child.dataset.replica === id);
  const box = row?.closest('.scroll');
  if (!box) return;
  const isInSight = row.offsetTop > box.scrollTop &&
      row.offsetTop + row.offsetHeight < box.scrollTop + box.clientHeight;
  if (!isInSight) box.scrollTop = row.offsetTop - box.clientHeight / 2;
}

// The list from which the reader of the page selects one replica.
export function showReplicaList({replicas}, selected) {
  const all = {
    id: '',
    name: replicas.some((replica) => replica.isLocal) ? 'those of this daemon' : 'none'
  };
  const list = find('selected');
  showRows(list, [all, ...replicas], {
    keyOf: (replica) => replica.id,
    make: (replica) => element('option', {value: replica.id}),
    update: (option, replica) => setText(option, replica.name),
  });
  if (list.value !== (selected ?? '')) list.value = selected ?? '';
}
