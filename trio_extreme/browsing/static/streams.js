// The streams that were written last.
import { follow } from "./feed.js";
import { address, colour, filters, make, time } from "./tools.js";

export function showStreams(main, query, signal) {
  const list = make("ol", { class: "rows streams" });
  main.append(make("h1", {}, "Streams"), filters("streams", query, { name: "part of a name" }));
  follow(main, list, "streams", Object.fromEntries(query), signal, (answer) => answer.streams.map((event) => ({
    key: event.stream, at: event.at, element: describe(event),
  })));
}

function describe(event) {
  const [category, ...rest] = event.stream.split("-");
  const isPart = rest.length > 0 && category !== "" && !event.stream.startsWith("$");
  const count = BigInt(event.number) + 1n;
  return make("li", {},
    time(event.created),
    make("a", { class: "name", href: address("stream", { name: event.stream }) }, event.stream),
    make("span", { class: "category" },
      isPart ? make("a", { href: address("streams", { name: `${category}-` }) }, `${category}-*`) : null),
    make("span", { class: "number" }, `${count.toLocaleString()} ${count === 1n ? "event" : "events"}`),
    make("span", { class: "type", "--colour": colour(event.type) }, event.type));
}
