// The events of a stream, or of all.
import { follow, openInstead } from "./feed.js";
import { address, colour, filters, make, showText, time } from "./tools.js";

const UNFOLDED = "unfolded";

export function showLog(main, query, signal) {
  main.append(make("h1", {}, "All events"), linkToMetadata("$all"));
  showEvents(main, "log", query, signal, { type: "part of a type", name: "part of a stream's name" });
}

export function showStream(main, query, signal) {
  const name = query.get("name");
  // The stream $$NAME has no metadata of its own: it holds that of NAME.
  main.append(make("h1", {}, name), linkToMetadata(name?.replace(/^(\$\$)+/, "")));
  showEvents(main, "stream", query, signal, { type: "part of a type", number: "jump to number" });
}

function linkToMetadata(name) {
  return make("p", {}, make("a", { href: address("metadata", { name }) }, "Metadata and rights"));
}

function showEvents(main, view, query, signal, fields) {
  const pressed = String(UNFOLDED in localStorage);
  const button = make("button", { type: "button", "aria-pressed": pressed, onclick: unfold }, "Unfold all");
  const [form, place] = filters(view, query, signal, fields, (...given) => listEvents(view, ...given));
  form.append(button);
  main.append(form, place);

  function unfold() {
    if (UNFOLDED in localStorage) localStorage.removeItem(UNFOLDED);
    else localStorage.setItem(UNFOLDED, "");
    button.setAttribute("aria-pressed", String(UNFOLDED in localStorage));
    for (const row of place.querySelectorAll("details")) row.open = UNFOLDED in localStorage;
  }
}

function listEvents(view, place, query, signal) {
  const isLog = view === "log";
  const isFiltered = query.get("type") || (isLog && query.get("name"));
  follow(place, make("ol", { class: "rows" }), view, Object.fromEntries(query), signal, {
    read: (answer) => answer.events.map((event) => ({ key: event.at, at: event.at, element: describe(event, isLog) })),
    nothing: isFiltered ? "No event matches." : "There are no events yet.",
    explainDenial: isLog ? () => openInstead(query) : undefined,
  });
}

function describe(event, withStream) {
  const { stream, number } = event.link ?? event;
  const reason = whyParked(event);
  return make("li", {}, make("details", { open: UNFOLDED in localStorage },
    make("summary", {},
      time(event.created),
      make("a", { class: "number", href: address("event", { name: stream, number }) }, `#${number}`),
      make("span", { class: "type", "--colour": colour(event.type) }, event.type),
      withStream || event.link ? make("a", { href: address("stream", { name: event.stream }) }, event.stream) : null,
      event.resolved ? null : make("em", {}, "the event is gone"),
      reason ? make("em", {}, reason) : null),
    showContent(event)));
}

/** Return the reason that a group or a listener has given in its link to a parked event, or "". */
export function whyParked({ link }) {
  const notes = link && parse(link.metadata);
  return [notes?.error, notes?.reason].filter((text) => typeof text === "string" && text !== "").join(": ");
}

/** Return metadata and data, laid out. The metadata comes first, because the data can be long. */
export function showContent(event) {
  return make("div", { class: "content" },
    ...(event.metadata ? showBytes("Metadata", event.metadata, event.isMetadataHex, event.isJson && event.isMetadataCut) : []),
    event.isMetadataCut ? make("p", {}, "This is the beginning of the metadata; the event's own page has all.") : null,
    ...showBytes("Data", event.data || "no data", event.isDataHex, event.isJson && event.isDataCut),
    event.isDataCut ? make("p", {}, `This is the beginning of ${event.size.toLocaleString()} bytes; the event's own page has all.`) : null);
}

function showBytes(label, text, isHex, isCutJson) {
  return [
    make("h3", {}, isHex ? `${label} (hexadecimal)` : label),
    showText(text, { class: label.toLowerCase() }, isCutJson && !isHex && /^\s*[{["]/.test(text)),
  ];
}

/** Return parsed JSON, or undefined. */
function parse(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
