// What the daemon has seen, newest first.
import {element, find} from './elements.js';
import {shortenIds} from './model/names.js';
import {formatClock} from './model/units.js';
import {showRows} from './rows.js';

function makeEvent({time_ms: timeMs, warning, text}) {
  const time = new Date(Number(timeMs));
  const today = time.toDateString() === new Date().toDateString();
  const when = (today ? '' : `${time.toLocaleDateString()} `) + formatClock(time);
  return element(
      'li',
      {class: warning ? 'warn' : null},
      element('time', {datetime: time.toISOString()}, when),
      element('span', {}, shortenIds(text)),
  );
}

export function showEvents({events}) {
  find('events-empty').hidden = events.length > 0;
  find('event-box').hidden = events.length === 0;
  showRows(find('event-list'), events, {
    // After a restart the daemon counts from 1 again.
    keyOf: (event) => `${event.time_ms} ${event.sequence}`,
    make: makeEvent,
    update: () => {},
  });
}
