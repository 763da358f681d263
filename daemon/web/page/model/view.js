// All that the page shows at one moment, from the daemon's answers and from what the page
// remembers.
import {conditionOf, usualRoundMs} from './condition.js';
import {headlineOf, notesOf} from './health.js';
import {Steady} from './memory.js';
import {chooseRun, readNodes, readReplicas} from './mesh.js';
import {RunHistory} from './run_history.js';

// Not the id of a replica.
const VIEWS = 'views agree';

const meansOf = (stats, run) => stats.run_scalars.filter((row) => row.run_id === run?.run_id);

export class Viewer {
  #histories = new Map();  // by run_id
  #steady = new Steady();

  // Remembers the answers. To be called for each of them, also while the page shows none.
  remember({time, runs, stats, curves}) {
    const known = new Set(runs.runs.map((run) => run.run_id));
    for (const id of this.#histories.keys())
      if (!known.has(id)) this.#histories.delete(id);
    for (const run of runs.runs) {
      if (!this.#histories.has(run.run_id)) this.#histories.set(run.run_id, new RunHistory());
      const replicas = stats.replicas.filter((replica) => replica.run_id === run.run_id);
      const history = this.#histories.get(run.run_id);
      history.add(run, replicas, meansOf(stats, run), time);
      history.addEarlier(curves?.filter((curve) => curve.run_id === run.run_id) ?? []);
    }
  }

  // `runId`: the run that the reader of the page has chosen, or null.
  view(answers, runId) {
    const nodes = readNodes(answers);
    const run = chooseRun(answers.runs.runs, runId);
    const replicas = run === null ? [] : readReplicas(answers, run.run_id, nodes);
    const local = answers.stats.replicas.filter((row) => row.run_id === run?.run_id);
    const roundMs = usualRoundMs(local);
    for (const replica of replicas) {
      const stillMs = this.#steady.since(replica.id, replica.round, answers.time);
      replica.condition = conditionOf(
          replica, {newest: Number(run.newest_round), stillMs, roundMs, nodes: nodes.size});
    }
    this.#steady.keepOnly(new Set([VIEWS, ...replicas.map((replica) => replica.id)]));
    const history = run === null ? null : this.#histories.get(run.run_id);
    const lastMinute = history?.activity.after(answers.time - 60_000) ?? {grown: {}};
    return {
      time: answers.time,
      self: nodes.get(answers.topology.self),
      uptimeMs: Number(answers.stats.uptime_ms),
      attachSocket: answers.config.config.attach_socket,
      runs: answers.runs.runs,
      run,
      progress: answers.status.runs.find((row) => row.run_id === run?.run_id) ?? null,
      topology: answers.topology,
      nodes,
      replicas,
      local,
      means: meansOf(answers.stats, run),
      history,
      lastMinute,
      schedule: answers.schedule,
      events: answers.events.list,
      headline: headlineOf(run, replicas),
      notes: notesOf({
        nodes,
        replicas,
        local,
        lastMinute: lastMinute.grown,
        disagreeMs: this.#disagreeMs(local, answers.time),
      }),
    };
  }

  // For how long some daemon that can be reached has known other replicas than this one.
  #disagreeMs(local, now) {
    const agree = local.every((row) => row.view_agreement === 1);
    const sameMs = this.#steady.since(VIEWS, agree, now);
    return agree ? 0 : sameMs;
  }
}
