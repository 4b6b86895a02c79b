// Converts growing counters to rates over time.

import { SOURCES } from "./sources.js";

const SECONDS_KEPT = 600;
const SAMPLE_SECONDS = 2;

export class History {
  constructor() {
    this.times = [];
    this.rates = SOURCES.map(() => []);
    this.last = null;
  }

  // `counters` are bytes by source. A restarted node begins at its new count.
  add(time, counters) {
    if (this.last !== null && time - this.last.time < SAMPLE_SECONDS * 0.9) return;
    // The first sample has the rate 0, because the chart draws each rate back to the sample before it.
    const before = this.last ?? { time: time - SAMPLE_SECONDS, counters };
    this.last = { time, counters };
    this.times.push(time);
    SOURCES.forEach(([source], place) => {
      const grown = Math.max(0, counters[source] - before.counters[source]);
      this.rates[place].push(grown / (time - before.time));
    });
    while (this.times[0] < time - SECONDS_KEPT) {
      this.times.shift();
      for (const series of this.rates) series.shift();
    }
  }

  get latest() {
    return this.rates.map((series) => series.at(-1) ?? 0);
  }
}
