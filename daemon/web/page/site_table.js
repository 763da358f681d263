// The table of the run's sites, and of the bytes between them.
import {element, find, setText} from './elements.js';
import {compareNames} from './names.js';
import {showRows} from './rows.js';
import {formatBytes, formatCount} from './units.js';

// The sums of each site. All replicas that name none share the site ''.
function sitesOf(replicas) {
  const sites = new Map();
  for (const {name, inView, bytes} of replicas.map((replica) => replica.site)) {
    const sum = sites.get(name) ?? {name, replicas: 0, bytes: [0, 0, 0]};
    sum.replicas += inView ? 1 : 0;
    sum.bytes = sum.bytes.map((count, k) => count + bytes[k]);
    sites.set(name, sum);
  }
  return [...sites.values()].sort((a, b) => compareNames(a.name, b.name));
}

function makeRow() {
  const cells = ['number', 'number wide', 'number', 'number'];
  return element(
      'tr', {}, element('th', {scope: 'row'}),
      ...cells.map((kind) => element('td', {class: kind})));
}

export function showSiteTable({replicas}) {
  const sites = sitesOf(replicas);
  find('sites').hidden = sites.every((site) => site.name === '');
  const reason = replicas[0]?.site.ignoredReason ?? '';
  find('sites-ignored').hidden = reason === '';
  setText(find('sites-ignored'), `The run ignores its sites: ${reason}.`);
  showRows(find('site-rows'), sites, {
    keyOf: (site) => site.name,
    make: makeRow,
    update: (row, site) => {
      const [name, count, ...numbers] = row.children;
      setText(name, site.name || '(no name)');
      setText(count, formatCount(site.replicas));
      site.bytes.forEach((bytes, k) => setText(numbers[k], bytes > 0 ? formatBytes(bytes) : '–'));
    },
  });
}
