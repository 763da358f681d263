// What the replicas on this daemon did in the last minutes: pulls by outcome, bytes, rounds.
import {Growth} from './memory.js';
import {enumWord} from './names.js';

export const ACTIVITY_MS = 5 * 60_000;

function countersOf(replica) {
  const counters = {received: Number(replica.bytes_received), sent: Number(replica.bytes_sent)};
  for (const {outcome, count} of replica.pulls)
    counters[enumWord(outcome, 'OUTCOME_')] = Number(count);
  return counters;
}

function addUp(rows) {
  const sum = {};
  for (const row of rows) {
    for (const [name, value] of Object.entries(row)) sum[name] = (sum[name] ?? 0) + value;
  }
  return sum;
}

// Counters of all these replicas since they attached.
export const totalOf = (replicas) => addUp(replicas.map(countersOf));

export class Activity {
  #growth = new Growth();
  #steps = [];  // {from, to, grown, rounds}: what happened between two answers
  #last = null;

  // `replicas`: rows of the daemon's statistics. `round`: the newest one of the run.
  add(replicas, round, now) {
    const grown = addUp(replicas.map((row) => this.#growth.of(row.replica_id, countersOf(row))));
    this.#growth.keepOnly(new Set(replicas.map((row) => row.replica_id)));
    if (this.#last !== null) {
      const rounds = Math.max(0, round - this.#last.round);
      this.#steps.push({from: this.#last.time, to: now, grown, rounds});
    }
    this.#last = {round, time: now};
    while (this.#steps.length > 0 && this.#steps[0].to <= now - ACTIVITY_MS) this.#steps.shift();
  }

  // What happened after `from` (in milliseconds, as Date.now), and how many seconds that covers.
  // A step that began earlier counts, too. Otherwise answers that are far apart would give nothing.
  after(from) {
    const steps = this.#steps.filter((step) => step.to > from);
    const seconds = steps.reduce((sum, step) => sum + (step.to - step.from) / 1000, 0);
    const rounds = steps.reduce((sum, step) => sum + step.rounds, 0);
    return {seconds, rounds, grown: addUp(steps.map((step) => step.grown))};
  }

  // The same in equal parts of `partMs`, for a chart: [{from, seconds, grown}], oldest first.
  inParts(partMs) {
    const parts = new Map();
    for (const step of this.#steps) {
      const from = Math.floor(step.to / partMs) * partMs;
      const part = parts.get(from) ?? {from, seconds: 0, steps: []};
      part.seconds += (step.to - step.from) / 1000;
      part.steps.push(step.grown);
      parts.set(from, part);
    }
    return [...parts.values()].map(
        ({from, seconds, steps}) => ({from, seconds, grown: addUp(steps)}));
  }
}
