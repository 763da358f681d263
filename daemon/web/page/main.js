// Starts the page: asks the daemon, shows its answers, and listens to the controls.
import {Alarm} from './alarm.js';
import {showDaemonTable} from './daemon_table.js';
import {find, setText} from './elements.js';
import {showEvents} from './event_list.js';
import {showMachineTable} from './machine_table.js';
import {Viewer} from './model/view.js';
import {showProgress} from './progress.js';
import {showPulls} from './pulls.js';
import {scrollToReplica, showReplicaList, showReplicaTable} from './replica_table.js';
import {showReports} from './reports.js';
import {showRing} from './ring.js';
import {showSiteTable} from './site_table.js';
import {showSummary} from './summary.js';
import {showTraffic} from './traffic.js';
import {watch} from './watch.js';

const viewer = new Viewer();
const alarm = new Alarm();
// What the reader of the page has chosen. Null: nothing yet.
const choice = {
  run: null,
  replica: null,
  segment: 0,
  paused: false
};
let answers = null;
let view = null;

function showSegments({run}) {
  const last = Math.max(0, (run?.founding.segments ?? 0) - 1);
  find('segment').max = last;
  setText(find('segments'), `0 to ${last}`);
  if (choice.segment <= last) return;
  choice.segment = 0;  // another run, with fewer segments
  find('segment').value = 0;
}

function showGossip() {
  showSegments(view);
  showReplicaList(view, choice.replica);
  showReplicaTable(view, choice.replica);
  showRing(view, choice.replica);
  showPulls(view);
}

// Its rounds carry no weights, so their pulls say nothing.
function showGlobalModel() {
  find('pulls').hidden = true;
  showMachineTable(view);
  showTraffic(view);
}

function show() {
  view = viewer.view(answers, choice.run);
  if (!view.replicas.some((replica) => replica.id === choice.replica)) choice.replica = null;
  find('mesh').hidden = false;
  const isGlobal = Boolean(view.run?.has_global_model);
  find('replicas').hidden = view.run === null || isGlobal;
  find('machines').hidden = !isGlobal;
  showSummary(view);
  showProgress(view);
  (isGlobal ? showGlobalModel : showGossip)();
  showSiteTable(view);
  showReports(view, choice.replica);
  showDaemonTable(view);
  showEvents(view);
}

function select(replica) {
  choice.replica = replica === '' || replica === choice.replica ? null : replica;
  show();
  scrollToReplica(choice.replica);
}

function listen() {
  find('run').addEventListener('change', (event) => {
    choice.run = event.target.value;
    show();
  });
  find('selected').addEventListener('change', (event) => select(event.target.value));
  find('segment').addEventListener('change', (event) => {
    if (event.target.checkValidity()) choice.segment = event.target.valueAsNumber;
  });
  find('replicas').addEventListener('click', (event) => {
    const target = event.target.closest('[data-replica]');
    if (target !== null) select(target.dataset.replica);
  });
  find('pause').addEventListener('click', (event) => {
    choice.paused = !choice.paused;
    event.target.setAttribute('aria-pressed', choice.paused);
  });
  window.addEventListener('resize', () => answers && show());
}

listen();
watch({
  choice: () => ({
    run: view?.run?.started && !view.run.has_global_model ? view.run.run_id : null,
    segment: choice.segment
  }),
  onAnswers(newest) {
    alarm.onAnswers(newest.time);
    viewer.remember(newest);
    if (choice.paused) return;
    answers = newest;
    show();
  },
  onSilence: (error) => alarm.onSilence(error),
}).catch((error) => alarm.onFault(error));
