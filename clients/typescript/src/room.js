// Bounds how many calls are under way at once. Further ones would open connections that a busy
// machine has no time for.

/** Fewer would hold up programs that are far from the nodes. */
export const CALLS_MOST = 100;

export class Room {
  #free = CALLS_MOST;
  /** @type {Set<() => void>} */
  #waiting = new Set();

  /**
   * Returns whether there is room within so many milliseconds.
   * @param {number} span
   * @param {boolean} isBackground Does not keep the process alive.
   * @returns {Promise<boolean>}
   */
  enter(span, isBackground) {
    if (this.#free > 0) {
      this.#free -= 1;
      return Promise.resolve(true);
    }
    return new Promise((resolve) => {
      const enter = () => {
        clearTimeout(timer);
        resolve(true);
      };
      const timer = setTimeout(() => {
        this.#waiting.delete(enter);
        resolve(false);
      }, Math.max(span, 0));
      if (isBackground) {
        timer.unref();
      }
      this.#waiting.add(enter);
    });
  }

  leave() {
    const [next] = this.#waiting;
    if (next === undefined) {
      this.#free += 1;
    } else {
      this.#waiting.delete(next);
      next();
    }
  }
}
