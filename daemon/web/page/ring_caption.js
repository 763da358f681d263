// Says in words who pulls from whom.
import {formatCount} from './model/units.js';

// `replicas`: those in the ring.
export function captionOf({schedule, run}, replicas, selected) {
  if (replicas.length === 0) return 'All replicas have left.';
  if (replicas.length === 1) return 'One replica alone has nobody to pull from.';
  if (!run.started) return 'Pulls begin when the run has started.';
  if (schedule?.run_id !== run.run_id) return '';
  const when = `Round ${formatCount(Number(schedule.round))}, segment ${schedule.segment}: `;
  const namesOf = (some) => some.map((replica) => replica.name).join(' and ') || 'nobody';
  const chosen = replicas.find((replica) => replica.id === selected);
  if (chosen === undefined)
    return `${when}an arrow leads from each source to the replica that pulls from it.`;
  const sources = replicas.filter((replica) => chosen.sources.includes(replica.id));
  const readers = replicas.filter((replica) => replica.sources.includes(selected));
  const readersPull = `${namesOf(readers)} ${readers.length > 1 ? 'pull' : 'pulls'}`;
  return `${when}${chosen.name} pulls from ${namesOf(sources)}, and ${readersPull} from it.`;
}
