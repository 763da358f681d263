// What the page remembers between two answers: since when values are the same, and how much
// counters have grown.

// Remembers since when each value has been the same.
export class Steady {
  #seen = new Map();

  // Milliseconds for which `key` has had this value.
  since(key, value, now) {
    const seen = this.#seen.get(key);
    if (seen !== undefined && seen.value === value) return now - seen.from;
    this.#seen.set(key, {value, from: now});
    return 0;
  }

  keepOnly(keys) {
    for (const key of this.#seen.keys())
      if (!keys.has(key)) this.#seen.delete(key);
  }
}

// Tells how much counters have grown since the last look.
export class Growth {
  #last = new Map();

  // `counters` is an object of numbers. What was counted before the first look at `key` is no
  // growth. Counters that are lower than before belong to a replica that has come back, and started
  // at 0.
  of(key, counters) {
    const last = this.#last.get(key) ?? counters;
    this.#last.set(key, counters);
    const restarted = Object.keys(counters).some((name) => counters[name] < (last[name] ?? 0));
    const grown = (name) => counters[name] - (restarted ? 0 : (last[name] ?? 0));
    return Object.fromEntries(Object.keys(counters).map((name) => [name, grown(name)]));
  }

  keepOnly(keys) {
    for (const key of this.#last.keys())
      if (!keys.has(key)) this.#last.delete(key);
  }
}
