// A curve of limited length: when it is full, about half of the points go, and new points come at
// that wider spacing.

const POINTS_MAX = 480;

export class Curve {
  // The newest value, also if it is not a number and so has no point.
  newest = null;
  #points = [];
  #stride = 0;  // least distance in x between two kept points

  // x grows. If it falls, a new curve begins.
  add(x, y) {
    if (this.newest !== null && x < this.newest.x) {
      this.#points = [];
      this.#stride = 0;
    }
    this.newest = {x, y};
    const last = this.#points[this.#points.length - 1];
    if (!Number.isFinite(y) || (last !== undefined && x < last.x + Math.max(1, this.#stride)))
      return;
    this.#points.push(this.newest);
    this.#thin();
  }

  // `points`: [{x, y}], by x. Takes those that are older than all that the curve has seen.
  prepend(points) {
    const first = this.#points[0] ?? this.newest;
    this.#points = [...points.filter(({x}) => first === null || x < first.x), ...this.#points];
    this.newest ??= points[points.length - 1];
    this.#thin();
  }

  #thin() {
    if (this.#points.length < POINTS_MAX) return;
    this.#stride = (2 * (this.newest.x - this.#points[0].x)) / POINTS_MAX;
    const kept = [this.#points[0]];
    for (const point of this.#points)
      if (point.x >= kept[kept.length - 1].x + this.#stride) kept.push(point);
    this.#points = kept;
  }

  // [{x, y}]: all kept points, and always the newest.
  points() {
    const isKept = this.#points[this.#points.length - 1] === this.newest;
    return isKept || !Number.isFinite(this.newest?.y) ? this.#points :
                                                        [...this.#points, this.newest];
  }
}
