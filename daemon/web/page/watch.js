// Asks the daemon for everything, again and again, and notices when it no longer answers.
import {ask, Refusal} from './questions.js';

const PAUSE_MS = 1000;
// Nobody looks at a hidden page, but its curves go on.
const PAUSE_HIDDEN_MS = 5000;
// The page may take this part of the time for its questions. So a large mesh is asked less often.
const BUSY_SHARE_MAX = 0.25;
// These change seldom: every how many turns they are asked.
const TURNS = {
  links: 3,
  config: 30,
  curves: 30  // only until they have come once
};

// The newest events that the page keeps.
const EVENTS_KEPT = 300;

async function askForEvents(events) {
  let news = await ask('events', {after: events.last});
  const restarted = Number(news.last_sequence) < events.last;
  if (restarted) news = await ask('events', {after: 0});
  const list = [...news.events].reverse().concat(restarted ? [] : events.list);
  return {last: Number(news.last_sequence), list: list.slice(0, EVENTS_KEPT)};
}

// `run`: null if none has started. It may also just have been forgotten. Then there is no schedule.
async function askForSchedule({run, segment}) {
  if (run === null) return null;
  try {
    return await ask('schedule', {run, segment});
  } catch (error) {
    if (error instanceof Refusal) return null;
    throw error;
  }
}

// The curves from before the page was opened. Null: not in this turn. This answer is the largest,
// so a slow link may lose it alone, and the page then works without it.
async function askForCurves(turn, before) {
  const isFirst = before.time === undefined;
  if (before.hasCurves || !(isFirst || turn % TURNS.curves === 0)) return null;
  return ask('curves').then((answer) => answer.curves, () => null);
}

async function askAll(turn, before, choice) {
  const again = (question) =>
      before[question] && turn % TURNS[question] !== 0 ? before[question] : ask(question);
  const [status, topology, stats, runs, links, config, events, schedule, curves] =
      await Promise.all([
        ask('status', {curve: 1}),
        ask('topology'),
        ask('stats'),
        ask('runs'),
        again('links'),
        again('config'),
        askForEvents(before.events),
        askForSchedule(choice()),
        askForCurves(turn, before),
      ]);
  const time = Date.now();
  const hasCurves = before.hasCurves || curves !== null;
  return {time, status, topology, stats, runs, links, config, events, schedule, curves, hasCurves};
}

const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

// Never returns. `choice` gives the run and the segment whose schedule is wanted. `onAnswers` gets
// all answers of a turn, `onSilence` the error of a turn without them.
export async function watch({choice, onAnswers, onSilence}) {
  let answers = {events: {last: 0, list: []}};
  for (let turn = 0;; ++turn) {
    const began = performance.now();
    let problem = null;
    try {
      answers = await askAll(turn, answers, choice);
    } catch (error) {
      problem = error;
    }
    if (problem === null)
      onAnswers(answers);
    else
      onSilence(problem);
    if (turn === 0) continue;  // it did not know the run yet, whose schedule is wanted
    const took = problem === null ? performance.now() - began : 0;
    await sleep(Math.max(document.hidden ? PAUSE_HIDDEN_MS : PAUSE_MS, took / BUSY_SHARE_MAX));
  }
}
