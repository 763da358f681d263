// Draws who pulls from whom: the replicas in a circle, and an arrow from each source to its reader.
import {find, setText, shape} from './elements.js';
import {shorten} from './model/names.js';
import {captionOf} from './ring_caption.js';
import {arc, keepApart, placeRing} from './ring_places.js';

// With more replicas only the highlighted ones have a label.
const LABELS_MAX = 24;
// With more replicas on this daemon theirs have none, either.
const LABELLED_PULLS_MAX = 8;
const NARROW = 480;

// The pulls that are highlighted: those of the selected replica and from it, or else those of this
// daemon.
function highlighted(replica, source, selected) {
  if (selected === null) return replica.isLocal ? 'reads' : '';
  if (replica.id === selected) return 'reads';
  return source.id === selected ? 'gives' : '';
}

const arrowHead = (kind) => shape(
    'marker',
    {
      id: `head-${kind || 'plain'}`,
      class: kind,
      viewBox: '0 0 8 8',
      refX: 7,
      refY: 4,
      markerWidth: 8,
      markerHeight: 8,
      markerUnits: 'userSpaceOnUse',
      orient: 'auto',
    },
    shape('path', {d: 'M0 0 8 4 0 8Z'}),
);

function drawPulls(replicas, {places, centre}, selected) {
  const placeOf = new Map(replicas.map((replica, k) => [replica.id, {replica, place: places[k]}]));
  const crowded = replicas.length > LABELS_MAX;
  const pulls = [];
  replicas.forEach((replica, k) => {
    for (const source of replica.sources.map((id) => placeOf.get(id))) {
      if (source === undefined || source.replica === replica) continue;
      const kind = highlighted(replica, source.replica, selected);
      const head = kind === '' && crowded ? null : `url(#head-${kind || 'plain'})`;
      const path = arc(source.place, places[k], centre, crowded ? 5 : 10);
      pulls.push(
          {kind, drawn: shape('path', {class: `pull ${kind}`, d: path, 'marker-end': head})});
    }
  });
  // The highlighted ones lie on top.
  return pulls.sort((a, b) => (a.kind !== '') - (b.kind !== '')).map((pull) => pull.drawn);
}

// The replicas that have a label, by replica_id.
function labelledOf(replicas, selected) {
  if (replicas.length <= LABELS_MAX) return new Set(replicas.map((replica) => replica.id));
  const isChosen = ({id, isLocal}) => (selected === null ? isLocal : id === selected);
  const chosen = replicas.filter(isChosen);
  if (chosen.length > LABELLED_PULLS_MAX) return new Set();
  const readers = replicas.filter((replica) => replica.sources.includes(selected));
  return new Set([...chosen, ...readers].flatMap(({id, sources}) => [id, ...sources]));
}

function drawReplica(replica, place, crowded, selected) {
  const classes = ['replica', replica.condition.tone];
  if (replica.isLocal) classes.push('local');
  if (replica.id === selected) classes.push('selected');
  const size = crowded ? 3.5 : 7;
  const dot = replica.condition.tone === 'bad' ?
      shape(
          'path', {d: `M${- size} ${- size}L${size} ${size}M${size} ${- size}L${- size} ${size}`}) :
      shape('circle', {r: size});
  const target = shape('circle', {class: 'target', r: crowded ? 6 : 16});
  const transform = `translate(${place.x.toFixed(1)} ${place.y.toFixed(1)})`;
  return shape('g', {class: classes.join(' '), transform, 'data-replica': replica.id}, target, dot);
}

const drawLabel = ({name, x, y, anchor}, letters) => shape(
    'text', {x: x.toFixed(1), y: y.toFixed(1), 'text-anchor': anchor}, shorten(name, letters));

export function showRing(view, selected) {
  const svg = find('ring');
  const replicas = view.replicas.filter((replica) => replica.state !== 'left');
  setText(find('ring-caption'), captionOf(view, replicas, selected));
  svg.classList.toggle('empty', replicas.length === 0);
  if (replicas.length === 0) return;
  const width = svg.parentElement.clientWidth;
  const crowded = replicas.length > LABELS_MAX;
  const letters = width < NARROW ? (crowded ? 0 : 9) : crowded ? 11 : 16;
  const ring = placeRing(replicas.length, width, letters);
  const labelled = letters > 0 ? labelledOf(replicas, selected) : new Set();
  const labels = replicas.flatMap(
      ({id, name}, k) => labelled.has(id) ? [{name, ...ring.places[k].label}] : [],
  );
  svg.setAttribute('viewBox', `0 0 ${ring.width} ${ring.height}`);
  svg.classList.toggle('crowded', crowded);
  svg.replaceChildren(
      shape('defs', {}, ...['', 'reads', 'gives'].map(arrowHead)),
      ...drawPulls(replicas, ring, selected),
      ...replicas.map((replica, k) => drawReplica(replica, ring.places[k], crowded, selected)),
      ...keepApart(labels, letters).map((label) => drawLabel(label, letters)),
  );
}
