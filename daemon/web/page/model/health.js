// Says in words how a run fares, and what needs attention.
import {enumWord} from './names.js';
import {formatCounted} from './units.js';

// Below this share of arrived pulls the page says so.
const ARRIVED_SHARE_MIN = 0.99;
// Daemons need a moment to hear of a replica that comes or goes.
const DISAGREEMENT_MS_MIN = 10_000;

// "a, b and 3 more"
function listed(names) {
  const shown = names.slice(0, names.length > 4 ? 3 : 4);
  const rest = names.length - shown.length;
  return shown.join(', ') + (rest > 0 ? ` and ${rest} more` : '');
}

export function headlineOf(run, replicas) {
  if (run === null) return 'No training job yet';
  if (!run.started) {
    const wanted = run.founding.config.replicas_min;
    return `Waiting for replicas: ${run.replicas} of ${wanted} are here`;
  }
  const present = replicas.filter(({state}) => state !== 'left' && state !== 'dead');
  const training = present.filter(({reachable}) => reachable).length;
  if (training > 0)
    return `${formatCounted(training, 'replica')} ${training === 1 ? 'is' : 'are'} training`;
  if (present.length > 0) return 'No replica can be reached';
  return `This run has ${run.phase ? enumWord(run.phase, 'RUN_PHASE_') : 'ended'}`;
}

function replicaNotes(replicas) {
  const groups = new Map();
  for (const {name, condition, node} of replicas) {
    if (condition.tone !== 'bad' && condition.tone !== 'warn') continue;
    if (node !== null && !node.reachable) continue;  // the note on its daemon says enough
    const what = condition.tone === 'warn' ? 'without a new round' : condition.word;
    groups.set(what, [...(groups.get(what) ?? []), {name, tone: condition.tone}]);
  }
  return [...groups].map(([what, rows]) => ({
                           tone: rows[0].tone,
                           text: `${formatCounted(rows.length, 'replica')} ${what}: ${
                               listed(rows.map((row) => row.name))}`,
                         }));
}

// A machine that is launched again comes back as another daemon.
function nodeNotes(nodes) {
  const machineOf = (node) => `${node.host} ${node.address}`;
  const present = new Set([...nodes.values()].filter((node) => node.reachable).map(machineOf));
  const lost = [...nodes.values()].filter((node) => !present.has(machineOf(node)));
  if (lost.length === 0) return [];
  const names = listed(lost.map((node) => node.address));
  return [{tone: 'bad', text: `${formatCounted(lost.length, 'daemon')} not reachable: ${names}`}];
}

// `grown`: this daemon's pulls of the last minute, by outcome.
function pullNotes(grown) {
  const {received, sent, cancelled, ...pulls} = grown;
  const all = Object.values(pulls).reduce((sum, count) => sum + count, 0);
  const arrived = pulls.arrived ?? 0;
  if (all === 0 || arrived >= ARRIVED_SHARE_MIN * all) return [];
  const [worst] = Object.entries(pulls)
                      .filter(([outcome]) => outcome !== 'arrived')
                      .sort((a, b) => b[1] - a[1])[0];
  const text = `Pulls of this daemon did not arrive in the last minute. Most of them: ${worst}`;
  return [{tone: 'warn', text}];
}

// `local`: the statistics of this daemon's replicas. The daemon renews its text every 10 s at most.
function shortfallNotes(local) {
  return local.filter(({shortfall}) => shortfall)
      .map(({name, shortfall}) => ({tone: 'bad', text: `${name}: ${shortfall}`}));
}

// `disagreeMs`: for how long some daemon has known other replicas than this one.
function viewNotes(disagreeMs) {
  if (disagreeMs < DISAGREEMENT_MS_MIN) return [];
  return [{tone: 'warn', text: 'Some daemons know other replicas than this one'}];
}

// What needs attention, worst first: [{tone, text}]. Screen readers read each new text, so it holds
// no figures that change all the time.
export function notesOf({nodes, replicas, local, lastMinute, disagreeMs}) {
  const hasEmptyRounds = local.some((row) => row.global_part);
  const notes = [
    ...nodeNotes(nodes), ...replicaNotes(replicas), ...shortfallNotes(local),
    ...(hasEmptyRounds ? [] : pullNotes(lastMinute)), ...viewNotes(disagreeMs)
  ];
  return notes.sort((a, b) => (b.tone === 'bad') - (a.tone === 'bad'));
}
