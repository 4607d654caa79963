// The projections of the server, one of them in full, and the notice of faults that every view has.
import { address, countEvents, facts, filters, keepShown, make, note, showText, table } from "./tools.js";

const NAMED_FAULTS = 3;
const UNITS = ["bytes", "kB", "MB", "GB", "TB"];

export function showFaults(place, signal) {
  keepShown(place, "faults", {}, { signal, seconds: 5 }, ({ faulted }) => {
    if (faulted.length === 0) return [];
    const names = faulted.slice(0, NAMED_FAULTS).flatMap((name) => [", ", link(name)]).slice(1);
    const rest = faulted.length - NAMED_FAULTS;
    return [make("p", { role: "alert" }, faulted.length === 1 ? "Faulted projection: " : "Faulted projections: ", ...names,
      ...(rest > 0 ? [" and ", make("a", { href: address("projections") }, `${rest.toLocaleString()} more`)] : []))];
  }, () => note("This page cannot tell whether a projection is faulted. ", make("a", { href: address("projections") }, "See why")));
}

export function showProjections(main, query, signal) {
  const place = make("div", { class: "projections" });
  main.append(make("h1", {}, "Projections"), place);
  keepShown(place, "projections", {}, { signal }, ({ projections }) => {
    if (projections.length === 0) return [note("This server runs no projections.")];
    return [table(["Projection", "Status", "Lag"], projections.map((one) => [
      link(one.name),
      make("div", {}, status(one), one.reason ? make("p", { class: "reason" }, one.reason) : null),
      lag(one),
    ]))];
  }, (error) => note(`Projections cannot be shown: ${error}`));
}

export function showProjection(main, query, signal) {
  const name = query.get("name") ?? "";
  const [summary, source] = ["summary", "query"].map((part) => make("div", { class: part }));
  main.append(make("h1", {}, name), summary,
    make("h2", {}, "Query"), source,
    make("h2", {}, "State"), ...filters("projection", query, signal, { partition: "partition" }, showState));

  // Three requests, because a user may be allowed one and not another, and a state may never be answered.
  keepShown(summary, "projection", { name }, { signal }, describe, (error) => note(`The status cannot be shown: ${error}`));
  keepShown(source, "query", { name }, { signal, seconds: 5 }, (answer) => {
    if (answer.standard) return [note("This projection is built into the server, and has no query in JavaScript.")];
    if (answer.query === null) return [note("The server has stored no query under this name.")];
    return [make("pre", {}, answer.query), note(answer.emit ? "It is allowed to emit events." : "It is not allowed to emit events.")];
  }, (error) => note(`The query cannot be shown: ${error}`));
}

function showState(place, query, signal) {
  const name = query.get("name") ?? "";
  const partition = query.get("partition") ?? "";
  const state = place.appendChild(make("div", { class: "state" }));
  keepShown(state, "state", { name, partition }, { signal }, (answer) => {
    if (answer.state === null) {
      return [note(partition ? "This partition has no state." : "There is no state. If the query has partitions, enter the name of one.")];
    }
    return [showText(answer.state, {}, answer.cut),
      answer.cut ? note("This is only the beginning; “trio-extreme projection state” prints all of it.") : null];
  }, (error) => note(`The state cannot be shown: ${error}`));
}

function describe(one) {
  return [
    facts({
      Status: status(one),
      Lag: lag(one),
      Position: one.position || "none",
      Mode: one.mode,
      Handled: `${countEvents(one.processed)} since it was started`,
    }),
    one.running || one.status.startsWith("Completed") ? null : note("It is not running, so its state may be old."),
    one.reason ? make("h2", {}, "Reason") : null,
    one.reason ? make("pre", { class: "reason" }, one.reason) : null,
  ];
}

function link(name) {
  return make("a", { href: address("projection", { name }) }, name);
}

function status(one) {
  return make("span", { class: one.faulted && "faulted" }, one.status);
}

function lag({ lag, running, progress }) {
  if (lag === null) return running && progress >= 0 ? `${Math.floor(progress * 10) / 10}% done` : "unknown";
  if (lag.events) return countEvents(lag.events);
  if (!lag.bytes) return "none";
  const power = Math.min(Math.floor(Math.log10(lag.bytes) / 3), UNITS.length - 1);
  return `${(lag.bytes / 1000 ** power).toLocaleString([], { maximumFractionDigits: 1 })} ${UNITS[power]} of the log`;
}
