// What the page has seen of one run since it was opened, and the curves from before that.
import {Activity} from './activity.js';
import {Curve} from './curve.js';

// The name of the curve that the daemon itself estimates. Trainers report the others.
export const DISTANCE = 'distance';
// Stands for a replica_id: the curve of the mean over all replicas of the run.
export const MEAN = 'mean';

export class RunHistory {
  activity = new Activity();
  #curves = new Map();  // by name, then by replica_id

  // `replicas`, `means`: the rows of this run in the daemon's statistics.
  add(run, replicas, means, now) {
    this.activity.add(replicas, Number(run.newest_round), now);
    for (const replica of replicas) {
      const round = Number(replica.round);
      if (round === 0) continue;  // it waits or joins
      for (const {name, value} of replica.scalars)
        this.#curve(name, replica).add(round, Number(value));
      this.#curve(DISTANCE, replica).add(round, replica.consensus_distance);
    }
    for (const {name, mean} of means)
      this.#curve(name, {replica_id: MEAN}).add(Number(run.newest_round), Number(mean));
  }

  // `curves`: those of this run that the daemon has kept. There the distance has no name.
  addEarlier(curves) {
    for (const curve of curves) {
      if (curve.points.length === 0) continue;
      this.#curve(curve.name || DISTANCE, curve).prepend(curve.points.map(([x, y]) => ({x, y})));
    }
  }

  #curve(name, replica) {
    if (!this.#curves.has(name)) this.#curves.set(name, new Map());
    const curves = this.#curves.get(name);
    if (!curves.has(replica.replica_id)) curves.set(replica.replica_id, new Curve());
    return curves.get(replica.replica_id);
  }

  // [{name, curves: Map by replica_id}]: what trainers report, in their order, then the distance.
  charts() {
    const charts = [...this.#curves].map(([name, curves]) => ({name, curves}));
    return charts.sort((a, b) => (a.name === DISTANCE) - (b.name === DISTANCE));
  }
}
