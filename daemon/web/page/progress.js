// The progress section of the daemon's live page: a bar for how far the selected run is, a line on
// what limits its speed (the *bottleneck*), and a chart of its loss over the steps. The data is a
// RunProgress of progress.proto as JSON, in which 64-bit numbers are strings.
import {find, setClass, setText} from './elements.js';
import {drawLines} from './line_chart.js';
import {formatNumber} from './model/units.js';

const LOSS_HEIGHT = 260;  // of the chart, in pixels

// The daemon's texts begin in lower case, and have no full stop.
const sentence = (text) => text && `${text[0].toUpperCase()}${text.slice(1)}.`;

// `finding` says what was observed, and `cure` what to do. It is highlighted only if a real
// bottleneck was found.
function showBottleneck({kind, finding, cure}) {
  const isFound = !/_(NONE|UNSPECIFIED)$/.test(kind);
  find('bottleneck').hidden = !finding;
  setClass(find('bottleneck'), isFound ? 'found' : '');
  setText(find('finding'), sentence(finding));
  setText(find('cure'), sentence(cure));
}

// Without any loss the section is hidden. For a run with a global model it stays, and says that
// there is none.
function showLoss({curve, loss}, isGlobal) {
  find('loss').hidden = curve.length === 0 && !isGlobal;
  find('loss-empty').hidden = curve.length > 0;
  find('loss-chart').parentElement.hidden = curve.length === 0;
  setText(find('loss-now'), loss === undefined ? '' : formatNumber(Number(loss)));
  const points = curve.map((point) => ({x: point.step, y: point.loss}));
  drawLines(find('loss-chart'), [{points, selected: true}], {height: LOSS_HEIGHT, unit: 'step'});
}

// Called after each refresh of the page's data. The bar is shown only if the last step is known.
export function showProgress({progress, run}) {
  const end = Number(progress?.run_steps ?? 0);
  find('bar').hidden = end === 0;
  if (end > 0) find('bar').value = Number(progress.step) / end;
  showBottleneck(progress?.bottleneck ?? {finding: '', cure: ''});
  showLoss(progress ?? {curve: []}, Boolean(run?.has_global_model));
}
