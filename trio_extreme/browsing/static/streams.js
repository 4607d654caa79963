// The streams that were written last.
import { follow, openInstead } from "./feed.js";
import { address, ask, colour, countEvents, filters, keepFilled, make, say, time } from "./tools.js";

export function showStreams(main, query, signal) {
  main.append(make("h1", {}, "Streams"), ...filters("streams", query, signal, { name: "part of a name" }, listStreams));
}

function listStreams(place, query, signal) {
  const list = make("ol", { class: "rows streams" });

  function read(answer) {
    // A stream that is written gets a new row every second, whose size would flicker.
    const sizes = new Map([...list.children].map((row) => [row.item.key, row.querySelector(".number").textContent]));
    return answer.streams.map((event) => ({ key: event.stream, at: event.at, element: describe(event, sizes.get(event.stream)) }));
  }

  follow(place, list, "streams", Object.fromEntries(query), signal, {
    read,
    firstKey: query.get("name"),
    nothing: query.get("name") ? "No stream has such a name." : "There are no streams yet.",
    explainDenial: () => openInstead(query),
  });
  keepFilled(list, { signal, seconds: 3 }, async (row) => {
    const answer = await ask("size", { name: row.item.key }, signal);
    const size = row.querySelector(".number");
    say(size, describeSize(answer));
    size.title = answer.error ?? "";
    // The time and the type are those of the last event, which the log keeps.
    row.classList.toggle("emptied", Boolean(answer.deleted) || answer.count === "0");
  });
}

function describeSize({ error, cause, deleted, count, isExact }) {
  if (error) return cause === "denial" ? "no access" : "unknown";
  return deleted ? `${deleted}-deleted` : `${isExact ? "" : "≤ "}${countEvents(count)}`;
}

function describe(event, size = "…") {
  const [category, ...rest] = event.stream.split("-");
  const isPart = rest.length > 0 && category !== "" && !event.stream.startsWith("$");
  return make("li", {},
    // A stream that was looked up by its name may have no event left.
    event.created ? time(event.created) : make("time"),
    make("a", { class: "name", href: address("stream", { name: event.stream }) }, event.stream),
    make("span", { class: "category" },
      isPart ? make("a", { href: address("streams", { name: `${category}-` }) }, `${category}-*`) : null),
    make("span", { class: "number" }, size),
    event.created ? make("span", { class: "type", "--colour": colour(event.type) }, event.type) : null);
}
