// The top of the page: which daemon this is, how the run fares, and the most important figures.
import {element, find, setText} from './elements.js';
import {enumWord} from './model/names.js';
import {formatBytes, formatCount, formatCounted, formatNumber, formatShare, formatSpan} from './model/units.js';
import {showRows} from './rows.js';

function showDaemon({self, uptimeMs}) {
  setText(find('daemon'), `${self.address}, version ${self.version}, up ${formatSpan(uptimeMs)}`);
}

function showRuns({runs, run}) {
  const select = find('run');
  find('run-label').hidden = runs.length < 2;
  showRows(select, runs, {
    keyOf: (row) => row.run_id,
    make: (row) => element('option', {value: row.run_id}, row.run_id),
    update: () => {},
  });
  if (run !== null && select.value !== run.run_id) select.value = run.run_id;
}

// "letter: lockstep, hash cycle, fp32, 18 segments, 19,000 parameters"
function factsOf({run_id: id, founding, has_global_model: isGlobal}) {
  const parameters = formatCounted(Number(founding.parameters), 'parameter');
  if (isGlobal) return `${id}: one global model, ${parameters}`;
  const {mode, schedule, wire, fragments} = founding.config;
  const words =
      [enumWord(mode, 'MODE_'), enumWord(schedule, 'SCHEDULE_'), enumWord(wire, 'WIRE_FORMAT_')];
  if (fragments) words.push(formatCounted(fragments, 'fragment'));
  words.push(formatCounted(founding.segments, 'segment'), parameters);
  return `${id}: ${words.join(', ')}`;
}

function showHealth({run, headline, notes}) {
  setText(find('headline'), headline);
  setText(find('run-facts'), run === null ? '' : factsOf(run));
  showRows(find('notes'), notes, {
    keyOf: (note) => note.text,
    make: (note) => element('li', {class: note.tone}, note.text),
    update: () => {},
  });
}

const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;

function checkpointFigure({run, topology}) {
  const [last] =
      topology.replicas.filter((row) => row.run_id === run.run_id && row.trainer?.checkpoint_path)
          .map((row) => row.trainer)
          .sort((a, b) => a.checkpoint_age_ms - b.checkpoint_age_ms);
  return last && [
    'Checkpoint', `${formatSpan(Number(last.checkpoint_age_ms))} ago`,
    `step ${formatCount(Number(last.checkpoint_step))}`
  ];
}

// Each figure is [name, value, unit or addition].
function progressFigures(view) {
  const {
    step,
    run_steps: end,
    steps_per_second: speed,
    seconds,
    seconds_left: left,
    local_steps: localSteps
  } = view.progress;
  return [
    ['Step', formatCount(Number(step)), end > 0 ? `of ${formatCount(Number(end))}` : ''],
    left > 0 && ['Time left', formatSpan(1e3 * left), `after ${formatSpan(1e3 * seconds)}`],
    speed > 0 && ['Speed', formatNumber(speed), 'steps a second'],
    localSteps > 1 && ['Local steps', formatCount(localSteps), 'between syncs'],
    checkpointFigure(view),
  ].filter(Boolean);
}

function gossipFigures({run, local, lastMinute, history, time}) {
  const now = history.activity.after(time - 10_000);
  const perSecond = (count) => (now.seconds > 0 ? (count ?? 0) / now.seconds : 0);
  const figures = [[
    'Round', formatCount(Number(run.newest_round)),
    `${formatNumber(perSecond(now.rounds))} a second`
  ]];
  if (local.length === 0) return figures;
  const {received, sent, ...pulls} = lastMinute.grown;
  const ended = Object.values(pulls).reduce((sum, count) => sum + count, 0);
  const distance = mean(local.map((row) => row.consensus_distance));
  figures.push(
      ['Pulls that arrived', formatShare(pulls.arrived ?? 0, ended), 'in the last minute'],
      ['Received', `${formatBytes(perSecond(now.grown.received))}/s`, 'by this daemon'],
      ['Distance between replicas', formatNumber(distance), 'consensus distance'],
  );
  return figures;
}

function figuresOf(view) {
  const {run, progress} = view;
  if (!run?.started) return [];
  const hasSteps = progress !== null && (run.has_global_model || run.founding.config.counts_steps);
  return [
    ...(hasSteps ? progressFigures(view) : []), ...(run.has_global_model ? [] : gossipFigures(view))
  ];
}

function showFigures(view) {
  showRows(find('figures'), figuresOf(view), {
    keyOf: ([name]) => name,
    make: ([name]) => element(
        'div', {}, element('dt', {}, name), element('dd', {}, element('strong'), element('span'))),
    update: (row, [, value, addition]) => {
      setText(row.querySelector('strong'), value);
      setText(row.querySelector('span'), addition);
    },
  });
}

export function showSummary(view) {
  showDaemon(view);
  showRuns(view);
  showHealth(view);
  showFigures(view);
}
