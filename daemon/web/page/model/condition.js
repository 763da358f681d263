// The condition of a replica in a word, and whether it needs attention.
import {formatSpan} from './units.js';

// A daemon hears of others' rounds once a second, and in a large mesh less often: eight daemons a
// second. A replica stands still if no new round has been heard of for several times that long.
const STILL_MS_MIN = 15_000;
const STILL_MS_PER_NODE = 500;
// Over a slow link a round may take longer than that.
const STILL_ROUNDS_MIN = 3;

const stillAfterMs = (nodes, roundMs) =>
    Math.max(STILL_MS_MIN, STILL_MS_PER_NODE * nodes, STILL_ROUNDS_MIN * roundMs);

// The longest mean round among this daemon's replicas; 0 before their second round.
export function usualRoundMs(local) {
  const means =
      local.map(({round_time_us: times}) => Number(times?.sum) / Number(times?.count) || 0);
  return Math.max(0, ...means) / 1000;
}

// `tone` is "good", "idle" (takes no part now), "warn" or "bad". `newest`: the newest round of the
// run. `stillMs`: how long the replica's round has been the same. `nodes`: number of daemons.
export function conditionOf(replica, {newest, stillMs, roundMs, nodes}) {
  switch (replica.state) {
    case 'active':
      break;
    case 'dead':
      return {word: 'dead', tone: 'bad'};
    case 'draining':
      return {
        word: replica.leftAt > 0 ? `leaves at round ${replica.leftAt}` : 'leaves',
        tone: 'idle'
      };
    default:
      return {word: replica.state, tone: 'idle'};
  }
  if (!replica.reachable) return {word: 'not reachable', tone: 'bad'};
  if (replica.activeFrom > newest)
    return {word: `starts at round ${replica.activeFrom}`, tone: 'idle'};
  if (stillMs >= stillAfterMs(nodes, roundMs)) {
    return {word: `no new round for ${formatSpan(stillMs)}`, tone: 'warn'};
  }
  return {word: 'training', tone: 'good'};
}
