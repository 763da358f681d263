// How far the run is, what limits it, and its loss over the steps.
import {find, setClass, setText} from './elements.js';
import {drawLines} from './line_chart.js';
import {formatNumber} from './units.js';

const LOSS_HEIGHT = 260;

const sentence = (text) => text && `${text[0].toUpperCase()}${text.slice(1)}.`;

function showBottleneck({kind, finding, cure}) {
  const isFound = !/_(NONE|UNSPECIFIED)$/.test(kind);
  find('bottleneck').hidden = !finding;
  setClass(find('bottleneck'), isFound ? 'found' : '');
  setText(find('finding'), sentence(finding));
  setText(find('cure'), sentence(cure));
}

function showLoss({curve, loss}, isGlobal) {
  find('loss').hidden = curve.length === 0 && !isGlobal;
  find('loss-empty').hidden = curve.length > 0;
  find('loss-chart').parentElement.hidden = curve.length === 0;
  setText(find('loss-now'), loss === undefined ? '' : formatNumber(Number(loss)));
  const points = curve.map((point) => ({x: point.step, y: point.loss}));
  drawLines(find('loss-chart'), [{points, selected: true}], {height: LOSS_HEIGHT, unit: 'step'});
}

export function showProgress({progress, run}) {
  const end = Number(progress?.run_steps ?? 0);
  find('bar').hidden = end === 0;
  if (end > 0) find('bar').value = Number(progress.step) / end;
  showBottleneck(progress?.bottleneck ?? {finding: '', cure: ''});
  showLoss(progress ?? {curve: []}, Boolean(run?.has_global_model));
}
