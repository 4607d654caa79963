// Everything about one event, its cause, and the others of its correlation.
import { showContent, whyParked } from "./events.js";
import { shareSearched } from "./feed.js";
import { address, ask, colour, facts, linkToEvent, load, make, note, say, sleep, time } from "./tools.js";

const STEP = 28;
const INDENT = 18;
const MOST = 500;

export async function showEvent(main, query, signal) {
  const name = query.get("name") ?? "";
  const event = await waitForEvent(main, name, query.get("number") ?? "", signal);
  if (event === null) return;
  const values = {
    Stream: make("a", { href: address("stream", { name: event.stream }) }, event.stream),
    Number: event.number,
    Time: time(event.created),
    Id: event.id,
    Size: `${event.size.toLocaleString()} bytes`,
  };
  if (event.link) {
    const { number } = event.link;
    values["Linked from"] = make("a", { href: address("stream", { name, number }) }, `${name} #${number}`);
    values.Event = event.resolved ? linkToEvent(event) : make("em", {}, event.reason);
  }
  if (whyParked(event)) values.Reason = make("em", {}, whyParked(event));
  const cause = make("span", { class: "cause" });
  if (event.cause) values["Caused by"] = cause;
  main.replaceChildren(
    make("h1", { class: "type", "--colour": colour(event.type) }, event.type),
    make("p", { class: "steps" },
      event.earlier && make("a", { href: address("event", { name, number: event.earlier }) }, "← earlier"),
      event.later && make("a", { href: address("event", { name, number: event.later }) }, "later →")),
    facts(values),
    showContent(event));
  const found = new Map([[event.id, event]]);
  // An event without a correlation id gives its own id to the events that it causes.
  const correlating = showCorrelated(main, event, event.correlation ?? event.id, found, signal);
  if (event.cause) await showCause(cause, event.cause, found, correlating, signal);
}

/** Link to the event with an id, or say why there is none. It may be among those that `correlating` adds to `found`. */
async function showCause(place, id, found, correlating, signal) {
  const progress = make("progress", { max: 1, "aria-label": "searched for the cause" });
  place.append(id, progress);
  let answer = { next: "" };
  let first;
  while (answer.next !== null && !answer.event && !answer.error && !found.has(id.toLowerCase())) {
    answer = await ask("find", { id, before: answer.next }, signal);
    first ??= answer.first;
    progress.value = shareSearched(first, answer);
  }
  // A user who may not read $all may be allowed to read the links of the correlation.
  if (answer.cause === "denial") await correlating;
  const event = answer.event ?? found.get(id.toLowerCase());
  const why = answer.cause === "denial"
    ? "you may not read $all, which the search needs"
    : answer.error ?? "no event in the log has this id. It may name a command, or an event that was scavenged";
  if (event) place.replaceChildren(linkToEvent(event), ` (${event.type})`);
  else place.replaceChildren(`${id} `, make("em", {}, `was not found: ${why}`));
}

/** Return an event as soon as it can be read, and show the reason until then. Returns null if the view is left. */
async function waitForEvent(main, name, number, signal) {
  const reason = note();
  const heading = make("h1", { hidden: true }, make("a", { href: address("stream", { name }) }, name), ` #${number}`);
  main.append(heading, reason);
  while (!signal.aborted) {
    const answer = await load("event", { name, number }, signal);
    if (answer?.id) return answer;
    heading.hidden = false;
    say(reason, answer?.error ?? answer?.reason);
    await sleep(2);
  }
  return null;
}

async function showCorrelated(main, event, correlation, found, signal) {
  const progress = make("progress", { max: 1, "aria-label": "searched" });
  const place = make("div", { class: "causes" });
  const gap = note();
  gap.hidden = true;
  // Most events without a correlation id have caused nothing, and a failed search for them is no news.
  const isGuess = event.correlation === null;
  const section = make("div", { hidden: isGuess }, make("h2", {}, "Correlated events"), gap, place, progress);
  main.append(section);

  /** Add the events of a view, and return false if another view must be searched instead. */
  async function search(view, wanted) {
    let next = "";
    let first;
    say(gap, null);
    while (next !== null && found.size < MOST) {
      const answer = await ask(view, { ...wanted, before: next }, signal);
      if (answer.error) {
        say(gap, answer.cause === "denial"
          ? `You may not read ${wanted.name ?? "$all"}, so events may be missing.`
          : "The search has failed, so events may be missing.");
        return answer.cause !== "denial";
      }
      if (answer.reason) return false;
      for (const other of answer.events) {
        if (view === "log" || other.correlation === correlation) found.set(other.id, other);
      }
      first ??= answer.first;
      next = answer.next;
      progress.value = shareSearched(first, answer);
      place.replaceChildren(draw([...found.values()], event.id));
      section.hidden = isGuess && found.size === 1;
    }
    if (next !== null) say(gap, `The search has stopped after ${found.size} events, so older ones may be missing.`);
    return true;
  }

  // The standard projection $by_correlation_id links them, except for the first cause. Only the log has all.
  const hasLinks = await search("stream", { name: `$bc-${correlation}` });
  // Event ids are in lower case here, but other clients may write them in upper case.
  const root = correlation.toLowerCase();
  const lacksRoot = !found.has(root) && [...found.values()].some((other) => other.cause?.toLowerCase() === root);
  if (!hasLinks || lacksRoot) await search("log", { correlation });
  progress.remove();
}

/** Draw events in their order, each to the right of the one that caused it. */
function draw(events, current) {
  events.sort((one, other) => (one.created < other.created ? -1 : one.created > other.created ? 1 : Number(BigInt(one.number) - BigInt(other.number))));
  const rows = new Map(events.map((event, row) => [event.id, { event, row, depth: 0 }]));
  const marks = [];
  for (const item of rows.values()) {
    const cause = rows.get(item.event.cause?.toLowerCase());
    const y = (item.row + 0.5) * STEP;
    if (cause && cause.row < item.row) {
      item.depth = cause.depth + 1;
      const x = (cause.depth + 0.5) * INDENT;
      marks.push(make("path", { d: `M${x} ${(cause.row + 0.5) * STEP}V${y}H${(item.depth + 0.5) * INDENT}` }));
    }
    marks.push(make("circle", { cx: (item.depth + 0.5) * INDENT, cy: y, r: 5, fill: colour(item.event.type) }));
  }
  const width = (Math.max(...[...rows.values()].map((item) => item.depth)) + 1) * INDENT;
  const lines = [...rows.values()].map(({ event }) => make("li", { "aria-current": event.id === current && "true" },
    make("a", { href: address("event", { name: event.stream, number: event.number }) }, event.type),
    make("span", {}, `${event.stream} #${event.number}`), time(event.created)));
  const picture = make("svg", { width, height: rows.size * STEP, "aria-hidden": "true" }, ...marks);
  return make("div", {}, picture, make("ol", {}, ...lines));
}
