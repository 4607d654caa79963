// Events per minute in the last hour, by type.
import { address, colour, load, make, repeat } from "./tools.js";

const MINUTES = 60;
const WIDTH = 12;
const HEIGHT = 240;

export async function showChart(main, query, signal) {
  const counts = new Map();
  const picture = make("div", { class: "chart" });
  const legend = make("ul", { class: "legend" });
  let first = "";
  const counting = make("p", { class: "empty" }, "Still counting…");
  main.append(make("h1", {}, "Events per minute"), picture, legend, counting);

  async function count(place) {
    let next = "";
    do {
      const since = Math.floor(Date.now() / 60000) - MINUTES + 1;
      const answer = await load("rates", { since, ...place, before: next }, signal);
      if (answer === null) return;
      if (!next) first = answer.first ?? first;
      next = answer.next;
      for (const [minute, types] of Object.entries(answer.minutes)) {
        const known = counts.get(Number(minute)) ?? new Map();
        for (const [type, number] of Object.entries(types)) known.set(type, (known.get(type) ?? 0) + number);
        counts.set(Number(minute), known);
      }
      for (const minute of counts.keys()) if (minute < since) counts.delete(minute);
      draw(picture, legend, counts, since);
    } while (next);
  }

  await count({});
  counting.remove();
  await repeat(2, signal, () => count({ until: first }));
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
