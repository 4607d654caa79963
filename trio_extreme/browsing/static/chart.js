// Events per minute in the last hour, by type.
import { newestOf } from "./feed.js";
import { address, colour, load, make, note, repeat, say } from "./tools.js";

const MINUTES = 60;
const WIDTH = 12;
const HEIGHT = 240;

export async function showChart(main, query, signal) {
  const counts = new Map();
  const picture = make("div", { class: "chart" });
  const legend = make("ul", { class: "legend" });
  const remark = note("Still counting…");
  main.append(make("h1", {}, "Events per minute"), picture, legend, remark);
  // The event up to which all are counted.
  let newest = null;

  async function count() {
    const until = newest;
    let head = null;
    let next = "";
    if (until === null) counts.clear();
    do {
      const since = Math.floor(Date.now() / 60000) - MINUTES + 1;
      const answer = await load("rates", { since, ...until, before: next }, signal);
      if (answer === null) return;
      // If this count does not reach its end, the next one begins from nothing.
      newest = null;
      if (answer.error) return say(remark, `The chart cannot be shown: ${answer.error}`);
      if (answer.isStale) return count();
      head ??= answer;
      next = answer.next;
      for (const [minute, types] of Object.entries(answer.minutes)) {
        const known = counts.get(Number(minute)) ?? new Map();
        for (const [type, number] of Object.entries(types)) known.set(type, (known.get(type) ?? 0) + number);
        counts.set(Number(minute), known);
      }
      for (const minute of counts.keys()) if (minute < since) counts.delete(minute);
      draw(picture, legend, counts, since);
    } while (next);
    newest = newestOf(head) ?? until;
    say(remark, null);
  }

  await count();
  await repeat(2, signal, count);
}

function draw(picture, legend, counts, since) {
  const totals = new Map();
  for (const types of counts.values()) {
    for (const [type, number] of types) totals.set(type, (totals.get(type) ?? 0) + number);
  }
  const order = [...totals].sort((one, other) => other[1] - one[1]);
  const highest = Math.max(1, ...[...counts.values()].map((types) => [...types.values()].reduce((sum, number) => sum + number, 0)));
  const bars = [];
  for (const [minute, types] of counts) {
    let y = HEIGHT;
    for (const [type] of order) {
      const height = ((types.get(type) ?? 0) / highest) * HEIGHT;
      y -= height;
      const at = new Date(minute * 60000).toLocaleTimeString([], { timeStyle: "short" });
      if (height > 0) {
        bars.push(make("rect", { x: (minute - since) * WIDTH, y, width: WIDTH - 2, height, fill: colour(type) },
          make("title", {}, `${at}: ${types.get(type)} ${type}`)));
      }
    }
  }
  picture.replaceChildren(
    make("svg", { viewBox: `0 0 ${MINUTES * WIDTH} ${HEIGHT}`, preserveAspectRatio: "none",
      role: "img", "aria-label": "events per minute by type" }, ...bars),
    make("p", {}, make("span", {}, "an hour ago"), make("span", {}, `at most ${highest.toLocaleString()}`), make("span", {}, "now")));
  legend.replaceChildren(...order.map(([type, number]) => make("li", {},
    make("a", { class: "type", "--colour": colour(type), href: address("log", { type }) }, type),
    ` ${number.toLocaleString()}`)));
}
